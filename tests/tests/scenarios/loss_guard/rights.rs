//! The guard protects all groups, and names only those that the caller may see.

use anyhow::ensure;
use busbar_client::Permission;
use busbar_tests::{cli::Busbar, process::ProcessCluster, secure::create_user};

#[tokio::test(flavor = "multi_thread")]
async fn a_hidden_group_is_protected_but_not_named() -> anyhow::Result<()> {
    let cluster = ProcessCluster::start_secure(1, &[("groups.shards", "1")]).await?;
    let admin = Busbar::new(cluster.servers()).with(cluster.admin());
    let run = async |busbar: &Busbar, line: &str| busbar.run(&Vec::from_iter(line.split(' '))).await;
    for line in [
        "topic create t --replicas 1",
        "pub t --key a one two",
        "group reset own --topic t --to earliest",
        "group reset secret --topic t --to earliest",
    ] {
        run(&admin, line).await?.success()?;
    }
    let rights = [Permission::Manage("t".into()), Permission::Group("own".into())];
    let token = create_user(&cluster.client().await?, "owner", &rights).await?;
    let owner = Busbar::new(cluster.servers()).with(cluster.certificates()?.token(&token));

    for (line, code, others) in [
        ("topic set t --partitions 2", 1, "a group that you may not see"),
        ("topic set t --retention 1h", 1, "a group that you may not see"),
        ("topic trim t --before end --dry-run", 0, "groups that are not named here"),
    ] {
        let ran = run(&owner, line).await?;
        ensure!(ran.code == Some(code), "another exit code: {ran:?}");
        ensure!(ran.stderr.contains("group own has not finished 2"), "the visible group is missing: {ran:?}");
        ensure!(ran.stderr.contains(others), "the hidden group is missing: {ran:?}");
        ensure!(!format!("{ran:?}").contains("secret"), "the hidden group is named: {ran:?}");
    }

    run(&admin, "group delete own").await?.success()?;
    assert_eq!(run(&owner, "topic set t --partitions 2").await?.code, Some(1));
    cluster.finish().await
}
