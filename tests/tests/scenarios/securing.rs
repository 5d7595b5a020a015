//! An open cluster becomes a secure one under load, and the nodes of a secure cluster work for each other's clients.

use std::time::Duration;

use anyhow::ensure;
use busbar_client::{Client, Compression, Permission, TopicOptions};
use busbar_proto::{
    ErrorCode,
    v1::{self, groups_client::GroupsClient},
};
use busbar_tests::{
    cli::Busbar,
    process::ProcessCluster,
    secure::{Certificates, create_user},
    verify::{Published, verify},
    wait::eventually,
    wire,
    workload::{Load, LoadOptions, read_everything},
};

const LIMIT: Duration = Duration::from_secs(60);
const LOAD: LoadOptions = LoadOptions { producers: 2, burst: 1, value_bytes: 100, compression: Compression::None };
/// Acknowledgements per publisher that show progress.
const STEADY: u64 = 50;

/// Restarts one node at a time in `mode`. After each, the load goes on and all nodes respond to each other.
async fn roll(
    cluster: &mut ProcessCluster,
    certificates: &Certificates,
    mode: &str,
    (admin, topic, load): (&Client, &str, &mut Load),
) -> anyhow::Result<()> {
    for id in cluster.ids() {
        certificates.configure(cluster.node(id)?, mode)?;
        ensure!(cluster.stop(id).await?.success(), "node {id} did not stop cleanly");
        cluster.restart(id).await?;
        cluster.in_sync(admin, topic).await?;
        load.acknowledged(STEADY, LIMIT).await?;
    }
    Ok(())
}

async fn nothing_is_lost(admin: &Client, topic: &str, mut published: Vec<Published>) -> anyhow::Result<()> {
    let read = read_everything(admin, topic, &mut published).await?;
    let totals = verify(&published, &read).map_err(|error| error.context(topic.to_owned()))?;
    ensure!(totals.acknowledged == published.len() as u64, "{topic}: not every publish succeeded: {totals:?}");
    Ok(())
}

fn logged(cluster: &ProcessCluster, words: &[&str]) -> anyhow::Result<bool> {
    let logs = cluster.ids().into_iter().map(|id| Ok(cluster.node(id)?.log())).collect::<anyhow::Result<String>>()?;
    Ok(logs.lines().any(|line| words.iter().all(|word| line.contains(word))))
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs an optimised build"]
async fn two_rolling_restarts_secure_an_open_cluster_under_load() -> anyhow::Result<()> {
    let mut cluster = ProcessCluster::start(3).await?;
    let certificates = Certificates::new().await?;
    let servers = cluster.servers();
    let plain = cluster.client().await?;
    for topic in ["before", "after"] {
        plain.admin().create_topic(topic, TopicOptions { partitions: 3, ..TopicOptions::default() }).await?;
    }
    let mut plain_load = Load::start(&plain, "before", LOAD).await?;
    roll(&mut cluster, &certificates, "permissive", (&plain, "before", &mut plain_load)).await?;
    assert!(logged(&cluster, &["would_deny", "anonymous", "NO_CREDENTIALS"])?);

    // The application moves to TLS and a token. Its rule is missing, which is only logged.
    let admin = certificates.admin().connect(&servers).await?;
    let token = create_user(&admin, "shop", &[Permission::Publish("before".into())]).await?;
    let shop = certificates.token(&token).connect(&servers).await?;
    let mut load = Load::start(&shop, "after", LOAD).await?;
    load.acknowledged(STEADY, LIMIT).await?;
    assert!(logged(&cluster, &["would_deny", "shop", "PERMISSION_DENIED", "after"])?);
    admin.admin().acls().allow("shop", [Permission::Publish("after".into())]).await?;
    let published_in_plaintext = plain_load.stop().await?;
    drop(plain);

    roll(&mut cluster, &certificates, "enforced", (&admin, "after", &mut load)).await?;
    nothing_is_lost(&admin, "after", load.stop().await?).await?;
    nothing_is_lost(&admin, "before", published_in_plaintext).await?;
    let plaintext = cluster.client().await.err().map(|error| error.to_string());
    assert!(plaintext.as_ref().is_some_and(|error| error.contains("requires TLS")), "{plaintext:?}");
    let anonymous = certificates.anonymous().builder(&servers).build().await.err();
    assert_eq!(anonymous.and_then(|error| error.error_code()), Some(ErrorCode::NoCredentials));
    assert!(!logged(&cluster, &[&token])?);
    cluster.finish().await
}

/// The client port would refuse a node, which has no client's credentials.
#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs an optimised build"]
async fn every_node_of_a_secure_cluster_administers_groups_that_another_leads() -> anyhow::Result<()> {
    let cluster = ProcessCluster::start_secure(3, &[("groups.shards", "1")]).await?;
    let admin = cluster.client().await?;
    let busbar = Busbar::new(cluster.servers()).with(cluster.admin());
    admin.admin().create_topic("orders", TopicOptions::default()).await?;
    busbar.text(&["pub", "orders", "first"]).await?;
    for id in cluster.ids() {
        let group = format!("group-{id}");
        busbar.text(&["sub", "orders", "--group", &group, "--from", "earliest", "-n", "1"]).await?;
        // The client library may call any node, so these calls are raw.
        let mut groups = GroupsClient::new(cluster.admin().channel(&cluster.node(id)?.address).await?);
        let listed = groups.list_groups(v1::ListGroupsRequest::default()).await?.into_inner();
        assert_eq!(listed.groups.iter().map(|found| &found.group).collect::<Vec<_>>(), [&group]);
        let topic_id = wire::topic_id(&admin, "orders").await?;
        let entries = vec![v1::reset_group_request::Entry { topic_id, partition: 0, offset: 0 }];
        groups.reset_group(v1::ResetGroupRequest { group: group.clone(), entries, ..Default::default() }).await?;
        eventually(LIMIT, "the description has the offsets", || async {
            let request = v1::DescribeGroupRequest { group: group.clone(), direct: false };
            let partition = groups.clone().describe_group(request).await?.into_inner().partitions.remove(0);
            let offsets = (partition.committed.map(|committed| committed.offset), partition.high_watermark);
            ensure!(offsets == (Some(0), Some(1)), "{offsets:?}");
            Ok(())
        })
        .await?;
        groups.delete_group(v1::DeleteGroupRequest { group, direct: false }).await?;
    }
    assert!(!logged(&cluster, &["denial"])?);
    cluster.finish().await
}
