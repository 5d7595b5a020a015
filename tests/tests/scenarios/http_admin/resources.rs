//! Topics, groups, dead letters and policies on an open cluster.

use anyhow::ensure;
use busbar_tests::{cli::Busbar, http::HTTP_PORT, process::ProcessCluster, wait::eventually};
use serde_json::json;

use super::{Api, LIMIT, column, create_topic, make_dead_letters};

async fn start() -> anyhow::Result<(ProcessCluster, Api)> {
    let cluster = ProcessCluster::start_with(1, &[HTTP_PORT]).await?;
    let api = Api::new(&cluster, 1, cluster.admin())?;
    Ok((cluster, api))
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs curl"]
async fn topics_are_created_paged_changed_described_and_deleted() -> anyhow::Result<()> {
    let (cluster, api) = start().await?;
    for name in ["b", "a", "c"] {
        let request = format!(r#"POST /v1/topics {{"name":"{name}","replicas":1,"retention_ms":60000}}"#);
        assert_eq!(api.expect(201, &request).await?["name"], name);
    }
    assert_eq!(api.pages("/v1/topics?limit=2", "topics", "name").await?, [json!(["a", "b"]), json!(["c"])]);
    assert_eq!(api.get("/v1/topics?contains=B").await?["total"], 1);
    eventually(LIMIT, "the command has the same keys", || async {
        let printed = Busbar::new(cluster.servers()).run(&["topic", "list", "-o", "json"]).await?.json()?;
        ensure!(api.get("/v1/topics?usage=true").await?["topics"] == printed["topics"], "{printed}");
        Ok(())
    })
    .await?;

    let grow = || api.expect(200, r#"PATCH /v1/topics/a {"partitions":11}"#);
    assert_eq!(eventually(LIMIT, "the topic grows", grow).await?["retention_ms"], 60_000);
    let changed = api.expect(200, r#"PATCH /v1/topics/a {"retention_ms":null,"max_batch_bytes":2048}"#).await?;
    assert_eq!((&changed["retention_ms"], &changed["max_batch_bytes"]), (&json!(null), &json!(2048)));
    assert_eq!(api.get("/v1/topics/a").await?, changed);
    let partitions = api.pages("/v1/topics/a/partitions?limit=9", "partitions", "partition").await?;
    assert_eq!(partitions, [json!([0, 1, 2, 3, 4, 5, 6, 7, 8]), json!([9, 10])]);

    api.expect(201, r#"POST /v1/topics {"name":"s","replicas":1,"partitions":2,"raft_groups":1}"#).await?;
    let shared = api.get("/v1/topics/s/partitions").await?["partitions"].take();
    assert!(shared[0]["raft_group"].is_u64(), "{shared}");
    assert!(shared[0]["raft_group"] == shared[1]["raft_group"], "{shared}");

    let document = api.get("/asyncapi.json").await?;
    assert_eq!(document["channels"]["a"]["bindings"]["kafka"]["partitions"], 11);
    for reference in document.to_string().split(r##""$ref":"#"##).skip(1).filter_map(|rest| rest.split('"').next()) {
        assert!(document.pointer(reference).is_some(), "{reference}");
    }

    assert_eq!(api.expect(200, "DELETE /v1/topics/c").await?["deleted"], "c");
    assert_eq!(api.get("/v1/deleted-topics").await?["topics"][0]["in_trash"], true);
    let undeleted = api.expect(200, r#"POST /v1/deleted-topics/c/undelete {"new_name":"c2"}"#).await?;
    assert_eq!(undeleted["topics"], json!(["c2"]));
    api.expect(200, "DELETE /v1/topics/c2?purge=true").await?;
    api.expect(404, "DELETE /v1/deleted-topics/c2").await?;
    for (status, reason, request) in [
        (409, "TOPIC_EXISTS", r#"POST /v1/topics {"name":"a","replicas":1}"#),
        (400, "INVALID_NAME", r#"POST /v1/topics {"name":"a b","replicas":1}"#),
        (400, "INVALID_ARGUMENT", r#"POST /v1/topics {"name":"d","partitions":0}"#),
        (400, "INVALID_ARGUMENT", r#"PATCH /v1/topics/a {"replicas":2}"#),
        (400, "INVALID_ARGUMENT", r#"PATCH /v1/topics/a {"partitions":12,"max_batch_bytes":5}"#),
        (400, "INVALID_ARGUMENT", "GET /v1/topics?limit=1001"),
        (404, "UNKNOWN_TOPIC", "GET /v1/topics/c"),
    ] {
        assert_eq!(api.expect(status, request).await?["reason"], reason, "{request}");
    }
    assert_eq!(api.get("/v1/topics/a").await?, changed, "a refused change has no effect");
    cluster.finish().await
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs curl"]
async fn selected_dead_letters_are_replayed_once_and_a_group_is_reset() -> anyhow::Result<()> {
    let (cluster, api) = start().await?;
    let client = cluster.client().await?;
    create_topic(&client, "orders", 1).await?;
    make_dead_letters(&client, &["a", "b", "c"]).await?;

    assert_eq!(api.get("/v1/dead-letters").await?["topics"][0]["groups"][0]["letters"], 3);
    let path = "/v1/dead-letters/orders.dlq";
    assert_eq!(api.pages(&format!("{path}?limit=2"), "letters", "value").await?, [json!(["a", "b"]), json!(["c"])]);
    let first = api.get(path).await?["letters"][0].take();
    assert_eq!(first["headers"], json!([{"name": "trace", "value": "7"}]));
    assert_eq!(first["metadata"]["reason"], "no such customer");
    let why = api.get("/v1/topics/orders/partitions/0/records/1/why").await?;
    assert_eq!((&why["record"], &why["groups"][0]["state"]), (&json!("stored"), &json!("dead_letter")));

    let selected = r#""republish":true,"letters":[{"partition":0,"offset":0},{"partition":0,"offset":2}]"#;
    let dry_run = format!(r#"{selected},"dry_run":true"#);
    for (options, replayed) in [(r#""letters":[]"#, 0), (&dry_run, 2), (selected, 2), (selected, 0)] {
        assert_eq!(api.expect(200, &format!("POST {path}/replay {{{options}}}")).await?["replayed"], replayed);
    }
    assert_eq!(column(&api.get(&format!("{path}?waiting=true")).await?["letters"], "value"), json!(["b"]));
    assert_eq!(api.get(&format!("{path}?reason=timeout")).await?["letters"], json!([]));
    for (options, discarded) in [(r#""reason":"timeout""#, 0), (r#""dry_run":true"#, 1), (r#""reason":"such""#, 1)] {
        assert_eq!(api.expect(200, &format!("POST {path}/discard {{{options}}}")).await?["discarded"], discarded);
    }
    assert_eq!(column(&api.get(path).await?["letters"], "discarded"), json!([false, true, false]));

    assert_eq!(column(&api.get("/v1/groups").await?["groups"], "group"), json!(["billing"]));
    let lag = async || anyhow::Ok(api.get("/v1/groups/billing").await?["lag"].take());
    assert_eq!(lag().await?, 2, "the two that were replayed");
    let planned = api.expect(200, r#"POST /v1/groups/billing/reset {"to":"earliest","dry_run":true}"#).await?;
    assert_eq!(planned["offsets"], json!([{"topic": "orders", "partition": 0, "offset": 0}]));
    api.expect(409, r#"POST /v1/groups/billing/reset {"to":"6"}"#).await?;
    api.expect(400, r#"POST /v1/groups/billing/reset {"to":"noon"}"#).await?;
    assert_eq!(lag().await?, 2);
    eventually(LIMIT, "the member has left", || api.expect(200, r#"POST /v1/groups/billing/reset {"to":"1"}"#)).await?;
    assert_eq!(lag().await?, 4);
    api.expect(200, "DELETE /v1/groups/billing").await?;
    assert_eq!(api.expect(404, "GET /v1/groups/billing").await?["reason"], "UNKNOWN_GROUP");
    cluster.finish().await
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs curl"]
async fn a_policy_is_validated_applied_explained_and_rolled_back() -> anyhow::Result<()> {
    let (cluster, api) = start().await?;
    create_topic(&cluster.client().await?, "orders", 1).await?;
    let apply = |delivery: &str, dry_run: bool, expected: u64| {
        let text = format!("name: p\ntopics: [orders]\ntimeouts: {{delivery: {delivery}}}\n");
        format!("POST /v1/policies {}", json!({"text": text, "dry_run": dry_run, "expected_version": expected}))
    };
    let first = apply("10s", false, 0);
    eventually(LIMIT, "the cluster takes policies", || api.expect(200, &first)).await?;
    let invalid = api.expect(400, &apply("soon", true, 1)).await?;
    ensure!(invalid["detail"].as_str().is_some_and(|detail| detail.contains("line 3")), "{invalid}");
    let diff = api.expect(200, &apply("20s", true, 1)).await?["changes"][0]["diff"].take();
    assert_eq!(diff, json!([{"key": "timeouts.delivery", "before": "10s", "after": "20s"}]));
    assert_eq!(api.expect(200, &apply("20s", false, 1)).await?["changes"][0]["version"], 2);
    assert_eq!(api.expect(409, &apply("30s", false, 1)).await?["code"], "VERSION_CONFLICT");

    assert_eq!(api.get("/v1/topics/orders/policies").await?["values"][0]["value"], "20s");
    assert_eq!(api.get("/v1/policies/p?version=1").await?["document"]["timeouts"]["delivery"], "10s");
    assert_eq!(api.expect(200, "POST /v1/policies/p/rollback").await?["changes"][0]["rollback_of"], 1);
    assert_eq!(api.pages("/v1/policies/p/history?limit=2", "versions", "version").await?, [json!([1, 2]), json!([3])]);
    assert_eq!(api.get("/v1/policy-status").await?["revision"], 3);
    assert_eq!(api.get("/v1/policy-schema").await?["title"], "Busbar policy");
    api.expect(200, "DELETE /v1/policies/p?dry_run=true").await?;
    assert_eq!(column(&api.get("/v1/policies").await?["policies"], "version"), json!([3]));
    api.expect(200, "DELETE /v1/policies/p?expected_version=3").await?;
    api.expect(404, "GET /v1/policies/p").await?;
    cluster.finish().await
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs curl"]
async fn topic_configs_are_the_same_through_the_api_and_the_command() -> anyhow::Result<()> {
    let (cluster, api) = start().await?;
    let busbar = Busbar::new(cluster.servers());
    let create = r#"POST /v1/topics {"name":"a","replicas":1,"retention_ms":5,"configs":{"segment.ms":"9"}}"#;
    assert_eq!(api.expect(201, create).await?["retention_ms"], 5);
    api.expect(400, r#"PATCH /v1/topics/a/configs {"set":{"retention.bytes":"1","unknown":"1"}}"#).await?;
    let change = r#"PATCH /v1/topics/a/configs {"set":{"min.compaction.lag.ms":"7"},"reset":["retention.ms"]}"#;
    assert_eq!(api.expect(200, change).await?, api.get("/v1/topics/a/configs").await?);
    let want = json!({"configs": [
        {"name": "min.compaction.lag.ms", "value": "7", "is_default": false, "ignored": false},
        {"name": "segment.ms", "value": "9", "is_default": false, "ignored": true},
    ]});
    assert_eq!(busbar.run(&["topic", "config", "a", "-o", "json"]).await?.json()?, want);

    busbar.text(&["topic", "create", "b", "--replicas=1", "--retention=1h", "--set", "segment.ms=9"]).await?;
    let change = ["topic", "config", "b", "--set=min.compaction.lag.ms=7", "--reset=retention.ms", "-o", "json"];
    assert_eq!(busbar.run(&change).await?.json()?, want);
    cluster.finish().await
}
