//! An empty list in an administrative request never stands for "all".

use std::collections::BTreeSet;

use anyhow::ensure;
use busbar_tests::{http::HTTP_PORT, process::ProcessCluster};
use serde_json::{Value, json};

use super::{Api, create_topic, make_dead_letters};

const RESET: &str = "POST /v1/groups/billing/reset";
const REPLAY: &str = "POST /v1/dead-letters/orders.dlq/replay";
const DISCARD: &str = "POST /v1/dead-letters/orders.dlq/discard";

/// An operation and one of its lists, the request, and the other members of its body.
const ROWS: &[(&str, &str, &str, &str)] = &[
    ("add_rules", "permissions", "POST /v1/acls", r#"{"effect":"allow","principal":"a"}"#),
    ("change_queue_settings", "reset", "PATCH /v1/groups/q/settings", "{}"),
    ("change_topic_configs", "reset", "PATCH /v1/topics/orders/configs", "{}"),
    ("discard_dead_letters", "before", DISCARD, "{}"),
    ("discard_dead_letters", "letters", DISCARD, "{}"),
    ("replay_dead_letters", "before", REPLAY, "{}"),
    ("replay_dead_letters", "letters", REPLAY, "{}"),
    ("reset_group", "confirmed", RESET, r#"{"to":"earliest","force":true}"#),
    ("reset_group", "to_offsets", RESET, r#"{"force":true}"#),
    ("reset_group", "topics", RESET, r#"{"to":"earliest","force":true}"#),
];

/// Each operation and key of a JSON body whose value is a list.
fn lists(document: &Value) -> BTreeSet<(&str, &str)> {
    let paths = document["paths"].as_object().into_iter().flatten();
    let mut found = BTreeSet::new();
    for operation in paths.filter_map(|(_, path)| path.as_object()).flat_map(|path| path.values()) {
        let name = operation["requestBody"]["content"]["application/json"]["schema"]["$ref"].as_str();
        let Some(body) = name.and_then(|name| document.pointer(&name[1..])) else { continue };
        // These operations move records, and administer nothing.
        if operation["tags"][0] == "records" || operation["tags"][0] == "keys" {
            continue;
        }

        let properties = body["properties"].as_object().into_iter().flatten();
        for (key, _) in properties.filter(|(_, property)| property.get("items").is_some()) {
            found.insert((operation["operationId"].as_str().unwrap_or_default(), key.as_str()));
        }
    }
    found
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs curl"]
async fn an_empty_list_is_refused_or_changes_nothing() -> anyhow::Result<()> {
    let cluster = ProcessCluster::start_with(1, &[HTTP_PORT, ("groups.shards", "1")]).await?;
    let api = Api::new(&cluster, 1, cluster.admin())?;
    let document = api.get("/openapi.json").await?;
    assert_eq!(lists(&document), ROWS.iter().map(|row| (row.0, row.1)).collect::<BTreeSet<_>>());

    let client = cluster.client().await?;
    create_topic(&client, "orders", 1).await?;
    make_dead_letters(&client, &["a"]).await?;
    api.expect(200, r#"PATCH /v1/topics/orders/configs {"set":{"segment.ms":"1000"}}"#).await?;
    api.expect(200, r#"PATCH /v1/groups/q/settings {"set":{"busbar.key.order":"true"}}"#).await?;
    let state = async || {
        let settings = client.admin().export_settings().await?.file;
        let waiting = api.expect(200, &format!(r#"{REPLAY} {{"dry_run":true}}"#)).await?["replayed"].take();
        let lag = api.get("/v1/groups/billing").await?["lag"].take();
        anyhow::Ok((settings, waiting, lag))
    };
    let before = state().await?;
    assert_eq!(before.1, 1);

    for (_, list, request, others) in ROWS {
        let mut body: Value = serde_json::from_str(others)?;
        body[*list] = json!([]);
        let (status, response) = api.send(&format!("{request} {body}")).await?;
        ensure!(status < 500, "{request} {body}: {response}");
        assert_eq!(state().await?, before, "{request} {body}");
    }
    cluster.finish().await
}
