//! The command and the HTTP API say when an action discards or overwrites records.

use busbar_client::{Cleanup, PullOptions, Record, Retention, Settle, TopicOptions};
use busbar_tests::{
    cli::Busbar,
    http::{HTTP_PORT, Scrape},
    process::ProcessCluster,
    wait::eventually,
};

use super::{Api, LIMIT};

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs curl"]
async fn a_long_delay_is_refused_and_a_replay_and_a_reset_warn() -> anyhow::Result<()> {
    let cluster = ProcessCluster::start_with(1, &[HTTP_PORT]).await?;
    let api = Api::new(&cluster, 1, cluster.admin())?;
    let client = cluster.client().await?;
    let busbar = Busbar::new(cluster.servers());
    let run = async |line: &str| busbar.run(&Vec::from_iter(line.split(' '))).await?.success();
    // The single node expects no peers, so the topic gets one replica instead of three.
    let options =
        TopicOptions { cleanup: Cleanup::Both, retention_ms: Retention::Limit(7_200_000), ..TopicOptions::default() };
    client.ensure_topic("t", options).await?;

    for key in ["a", "b", "c"] {
        assert_eq!(run(&format!("pub t --key {key} --deliver-after 1h job -o json")).await?.stderr, "");
    }
    for (flags, cause) in [("3h", "beyond the topic's retention"), ("1h --ttl 3s", "expires before it is due")] {
        let refused = run(&format!("pub t --key x job --deliver-after {flags}")).await.err();
        assert!(refused.is_some_and(|error| format!("{error:#}").contains(cause)), "{flags}");
    }
    for time in ["Busbar-Deliver-At: 99999999999999", "Busbar-Expires-At: 9000000000"] {
        api.0.post("/v1/topics/t/records", &["Busbar-Key: x", time], "job").await?.problem(400, "INVALID_ARGUMENT")?;
    }
    let expiry = r#"{"name":"busbar-expires-at","value":"9000000000"}"#;
    let list = format!(r#"[{{"key":"x","value":"job"}},{{"key":"x","value":"job","headers":[{expiry}]}}]"#);
    assert_eq!(api.expect(400, &format!("POST /v1/topics/t/batch {list}")).await?["side_effects"], "none");

    let producer = client.producer("t").build().await?;
    producer.send(Record::new("bad").key("d")).await?.await?;
    let queue = client.queue("q");
    queue.use_default_dead_letters(&["t"]).await?;
    let mut pull = PullOptions::default();
    pull.wait = LIMIT;
    let job = queue.pull(&["t"], pull).await?.remove(0);
    queue.settle(vec![(job.receipt, Settle::Reject { reason: "bad".to_owned() })]).await.remove(0)?;

    // Only the three scheduled jobs count, once the dead letter is stored.
    eventually(LIMIT, "the rejected job is done", || async {
        let planned = api.expect(200, r#"POST /v1/groups/q/reset {"to":"latest","dry_run":true}"#).await?;
        anyhow::ensure!(planned["skipped"] == 3, "{planned}");
        Ok(())
    })
    .await?;

    let planned = api.expect(200, r#"POST /v1/dead-letters/t.dlq/replay {"republish":true,"dry_run":true}"#).await?;
    assert_eq!(planned["compacted"], 1);
    let rewound = api.expect(200, r#"POST /v1/groups/q/reset {"to":"0s","force":true}"#).await?;
    assert_eq!(rewound["skipped"], 0);
    for (line, key, count, warning) in [
        ("group reset q --force --to latest", "skipped", 3, "warning: the reset skips up to 3 "),
        ("dlq replay t.dlq --republish", "compacted", 1, "warning: topic t is compacted"),
    ] {
        for flags in ["-o json --dry-run", "-o json"] {
            let output = run(&format!("{line} {flags}")).await?;
            assert_eq!(output.json()?[key], count, "{line} {flags}");
            assert_eq!(output.stderr.matches(warning).count(), 1, "{output:?}");
        }
    }
    assert_eq!(run("group reset q --force --to earliest").await?.stderr, "");

    let metrics = Scrape::of(&cluster.http_addresses()).await?;
    assert_eq!(metrics.values("busbar_reset_skipped_records_total"), [3.0]);

    cluster.finish().await
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs curl"]
async fn a_pull_with_the_previous_filter_says_why_it_gets_nothing() -> anyhow::Result<()> {
    let cluster = ProcessCluster::start_with(1, &[HTTP_PORT, ("groups.shards", "1")]).await?;
    let api = Api::new(&cluster, 1, cluster.admin())?;
    cluster.client().await?.ensure_topic("t", TopicOptions::default()).await?;

    let pull = r#"POST /v1/groups/g/pull {"topics":["t"],"wait_ms":0}"#;
    assert!(api.expect(200, pull).await?["warning"].is_null());
    let changed = api.expect(200, r#"PUT /v1/groups/g/filter {"filter":"exists(a)"}"#).await?;
    assert_eq!(changed["filter"], "exists(a)");

    eventually(LIMIT, "the pull names the filter", || async {
        let pulled = api.expect(200, pull).await?;
        anyhow::ensure!(pulled["warning"].as_str().is_some_and(|text| text.contains("filter")), "{pulled}");
        Ok(())
    })
    .await?;
    cluster.finish().await
}
