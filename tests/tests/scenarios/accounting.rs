//! Who has changed what, and who uses what: audit records, counts by principal, old tokens, last reads and idle groups.

use anyhow::ensure;
use busbar_tests::{
    cli::Busbar,
    http::{HTTP_PORT, Scrape},
    process::ProcessCluster,
    wait::eventually,
};
use serde_json::{Value, json};

use crate::acls::{LIMIT, User};

async fn ok(busbar: &Busbar, line: &str) -> anyhow::Result<String> {
    busbar.text(&line.split(' ').collect::<Vec<_>>()).await
}

async fn json_of(busbar: &Busbar, line: &str) -> anyhow::Result<Value> {
    Ok(serde_json::from_str(&ok(busbar, &format!("{line} -o json")).await?)?)
}

/// One field of each entry of a list.
fn column(list: &Value, field: &str) -> Value {
    list.as_array().into_iter().flatten().map(|entry| entry[field].clone()).collect()
}

#[tokio::test(flavor = "multi_thread")]
async fn traffic_and_old_tokens_are_shown_by_principal() -> anyhow::Result<()> {
    let cluster = ProcessCluster::start_secure(1, &[]).await?;
    let admin = User::admin(&cluster, &["t"]).await?;
    let shop = admin.create(&cluster, "shop", "--publish t").await?;
    let billing = admin.create(&cluster, "billing", "--subscribe t").await?;
    admin.ok("user rotate shop --overlap 1h").await?;
    admin.ok("user rotate billing --overlap 1h").await?;
    assert_eq!(admin.json("user list").await?["users"][0]["old_token"]["clients"], json!([]));
    assert!(admin.ok("user list").await?.contains("; no use since "));

    shop.ok("pub t a b c").await?;
    billing.ok("sub t --from earliest --count 3").await?;
    billing.denied("pub t d").await?;
    admin.ok("pub t e").await?;

    eventually(LIMIT, "the principals are sampled", || async {
        let seen = column(&admin.json("top").await?["principals"], "principal");
        ensure!(seen.as_array().is_some_and(|names| names.len() == 3), "{seen}");
        Ok(())
    })
    .await?;
    assert_eq!(column(&billing.json("top").await?["principals"], "principal"), json!(["billing"]));

    let metrics = Scrape(admin.client.monitoring().diagnostics().report(1).await?.metrics);
    let of = |name: &str, principal: &str| {
        metrics.sum(&format!(r#"busbar_principal_{name}_total{{principal="{principal}",topic="t"}}"#))
    };
    assert_eq!([of("published_records", "shop"), of("read_records", "shop")], [3.0, 0.0], "{}", metrics.0);
    assert_eq!([of("published_records", "billing"), of("read_records", "billing")], [0.0, 3.0], "{}", metrics.0);
    assert_eq!(of("read_bytes", "billing"), of("published_bytes", "shop"));

    // `billing` reads without a group, so only the list of users has it.
    let users = admin.json("user list").await?;
    for user in [0, 1] {
        assert_eq!(column(&users["users"][user]["old_token"]["clients"], "protocol"), json!(["grpc"]), "{users}");
    }
    assert!(admin.ok("user list").await?.contains("an old token of shop is valid until"));
    let clients = admin.json("clients").await?;
    assert_eq!(column(&clients["clients"], "principal"), json!(["admin", "shop"]));
    let ends = json!([null, users["users"][1]["old_token"]["expires_at_ms"]]);
    assert_eq!(column(&clients["clients"], "old_token_expires_at_ms"), ends);

    admin.ok("user rotate shop").await?;
    assert_eq!(admin.json("user list").await?["users"][1]["old_token"], Value::Null);
    assert_eq!(column(&admin.json("clients").await?["clients"], "old_token_expires_at_ms"), json!([null, null]));
    cluster.finish().await
}

#[tokio::test(flavor = "multi_thread")]
async fn every_kind_of_read_counts_and_a_restart_is_admitted() -> anyhow::Result<()> {
    let mut cluster = ProcessCluster::start_with(1, &[HTTP_PORT]).await?;
    let busbar = Busbar::new(cluster.servers());
    let reads = [
        ("plain", "sub plain --from earliest --count 1"),
        ("queued", "sub queued --group q --queue --from earliest --count 1"),
        ("keyed", "key get keyed k"),
    ];
    for (topic, read) in reads {
        ok(&busbar, &format!("topic create {topic} --replicas 1 --key-index")).await?;
        ok(&busbar, &format!("pub {topic} --key k v")).await?;
        let last_read = async || {
            anyhow::Ok(
                json_of(&busbar, &format!("topic list {topic}")).await?["topics"][0]["usage"]["last_read_ms"].take(),
            )
        };
        assert_eq!(last_read().await?, Value::Null, "{topic}");

        ok(&busbar, read).await?;
        assert!(last_read().await?.is_i64(), "{topic}");
        let series = format!(r#"busbar_principal_read_records_total{{principal="anonymous",topic="{topic}"}}"#);
        assert_eq!(Scrape::of(&cluster.http_addresses()).await?.sum(&series), 1.0, "{topic}");
    }

    let before = json_of(&busbar, "topic list keyed").await?["topics"][0]["usage"].take();
    cluster.kill_all().await?;
    cluster.restart_all().await?;
    let after = json_of(&busbar, "topic list keyed").await?["topics"][0]["usage"].take();
    assert!(after["reads_known_since_ms"].as_i64() > before["last_read_ms"].as_i64(), "{before} {after}");
    assert!(ok(&busbar, "topic list keyed").await?.contains("none since "));
    cluster.finish().await
}

#[tokio::test(flavor = "multi_thread")]
async fn idle_groups_are_deleted_after_a_preview_and_changes_are_audited() -> anyhow::Result<()> {
    let cluster = ProcessCluster::start(1).await?;
    let busbar = Busbar::new(cluster.servers());
    for line in [
        "topic create t --replicas 1 --retention 1d",
        "pub t a b",
        "group reset old --topic t --to latest",
        "group reset kept --topic t --to earliest",
        "group pause kept",
        "group resume kept",
        "group delete --idle 1d --yes",
    ] {
        ok(&busbar, line).await?;
    }

    eventually(LIMIT, "both groups are idle", || async {
        let preview = ok(&busbar, "group delete --idle 1ms --dry-run").await?;
        ensure!(preview == "would delete kept, with 2 unfinished records\nwould delete old\n", "{preview}");
        Ok(())
    })
    .await?;
    let unconfirmed = busbar.run(&["group", "delete", "old", "--idle", "1ms"]).await?;
    assert!(unconfirmed.stderr.contains("add --yes"), "{unconfirmed:?}");
    ok(&busbar, "group delete --idle 1ms --match * --match !kept --yes").await?;
    assert_eq!(column(&json_of(&busbar, "group list").await?["groups"], "group"), json!(["kept"]));

    ok(&busbar, "group delete kept --topic t").await?;
    for line in [
        "topic create t.dlq --replicas 1",
        "pub t.dlq a",
        "topic delete t",
        "user create shop",
        "acl allow shop --publish orders",
        "user delete shop",
    ] {
        ok(&busbar, line).await?;
    }
    eventually(LIMIT, "the changes are audited", || async {
        let log = cluster.node(1)?.log();
        for (action, change) in [
            ("policy.apply", "version: unset -> 1; groups: unset -> "),
            ("policy.delete", "version: 1 -> unset; groups: "),
            ("group.delete", "t/0 offset: 2 -> unset"),
            ("group.delete_offsets", "t/0 offset: 0 -> unset"),
            ("topic.delete", "retention_ms: 86400000 -> unset"),
            ("topic.delete", "t/0 end offset: 2 -> unset"),
            ("topic.delete", "t.dlq/0 end offset: 1 -> unset"),
            ("user.delete", "removed: rule 1 (allow 'shop' --publish "),
        ] {
            let action = format!("action=\"{action}\"");
            ensure!(
                log.lines().filter(|line| line.contains(&action)).any(|line| line.contains(change)),
                "{change}: {log}"
            );
        }
        Ok(())
    })
    .await?;
    cluster.finish().await
}
