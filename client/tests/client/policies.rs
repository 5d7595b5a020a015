//! How a client gets its policies and keeps them current.

use busbar_client::{Client, ErrorCode, RunningPolicies};
use serde_json::{Value, json};

use crate::{fake::Cluster, soon};

fn policy(name: &str, delivery: &str) -> Value {
    json!({"name": name, "timeouts": {"delivery": delivery}})
}

/// `name@version` of each policy.
fn ids(running: &RunningPolicies) -> Vec<String> {
    running.current().policies().iter().map(|active| format!("{}@{}", active.id.name, active.id.version)).collect()
}

async fn open(client: &Client) -> RunningPolicies {
    soon("the policies", client.policies()).await.expect("the policies")
}

async fn wait_for(running: &mut RunningPolicies, expected: &[&str]) {
    while ids(running) != expected {
        soon("a change", running.changed()).await;
    }
}

/// The node that serves the only stream.
async fn serving_node(cluster: &Cluster) -> u64 {
    let only = cluster.shared.until(|state| match Vec::from_iter(state.policies.streams.values())[..] {
        [(node, _)] => Some(*node),
        _ => None,
    });
    soon("one stream", only).await
}

#[tokio::test(start_paused = true)]
async fn one_stream_serves_a_client_while_it_has_users() {
    let (cluster, client) = Cluster::with_topic(1).await;
    cluster.set_policies([policy("a", "1m")]).await;
    assert_eq!(cluster.edit_all(|state| state.policies.requests), 0, "an idle client has no stream");

    let users = (client.producer("t").build().await.unwrap(), client.consumer("t").build().await.unwrap());
    let reported = cluster.shared.until(|state| {
        let (_, report) = state.policies.streams.values().next()?;
        (report.topics == ["t"]).then(|| report.running.clone())
    });
    assert_eq!(soon("a report", reported).await[0].name, "a");
    assert_eq!(cluster.edit_all(|state| state.policies.requests), 1);

    drop(users);
    soon("the stream ends", cluster.shared.until(|state| state.policies.streams.is_empty().then_some(()))).await;
    cluster.set_policies([policy("a", "2m")]).await;
    assert_eq!(ids(&open(&client).await), ["a@2"], "a new user does not start with the old policies");
}

#[tokio::test(start_paused = true)]
async fn unknown_fields_are_ignored_and_only_an_unreadable_document_is_skipped() {
    let (cluster, client) = Cluster::with_topic(1).await;
    cluster.edit_all(|state| state.policies.principal = Some("shop".to_owned()));
    let running = open(&client).await;
    let newer = json!({"name": "a", "hedging": {"after": "1s"}, "timeouts": {"delivery": "1s", "connect": "1s"}});
    cluster.set_policies([newer, policy("b", "1 fortnight"), policy("c", "1m")]).await;
    assert_eq!((ids(&running), &*running.principal()), (vec!["a@1".to_owned(), "c@1".to_owned()], "shop"));
    let skipped = cluster.edit_all(|state| state.policies.streams.values().next().unwrap().1.skipped.clone());
    assert_eq!(skipped.iter().map(|id| &*id.name).collect::<Vec<_>>(), ["b"]);
}

#[tokio::test(start_paused = true)]
async fn a_client_leaves_a_node_that_is_frozen_or_cut_off() {
    let (cluster, client) = Cluster::with_topic(1).await;
    let mut running = open(&client).await;
    let frozen = serving_node(&cluster).await;
    cluster.freeze(frozen, true);
    // The fake would wait for a report through the frozen node.
    cluster.edit_all(|state| state.policies.streams.clear());
    cluster.set_policies([policy("a", "1m")]).await;
    wait_for(&mut running, &["a@1"]).await;

    cluster.freeze(frozen, false);
    cluster.edit_all(|state| state.policies.cut_off = Some(3 - frozen));
    cluster.set_policies([policy("a", "2m")]).await;
    wait_for(&mut running, &["a@2"]).await;
}

#[tokio::test(start_paused = true)]
async fn policies_outlast_an_outage_and_a_node_with_older_ones() {
    let (cluster, client) = Cluster::with_topic(1).await;
    cluster.set_policies([policy("a", "1m")]).await;
    let mut running = open(&client).await;
    cluster.kill(1);
    cluster.kill(2);
    let requests = cluster.edit_all(|state| {
        state.policies.revision = 0;
        state.policies.in_force = Vec::new();
        state.policies.requests
    });
    cluster.restart(1);
    soon("two more streams", cluster.shared.until(|state| (state.policies.requests > requests + 1).then_some(())))
        .await;
    assert_eq!(ids(&running), ["a@1"]);

    cluster.edit_all(|state| state.policies.revision = 1);
    cluster.set_policies([policy("b", "1m")]).await;
    wait_for(&mut running, &["b@1"]).await;
}

#[tokio::test(start_paused = true)]
async fn refused_credentials_are_reported_and_not_retried_in_a_loop() {
    let (cluster, client) = Cluster::with_topic(1).await;
    let refusal = ErrorCode::BadCredentials.refusal("the token is wrong");
    cluster.edit_all(|state| state.policies.refuse_with = Some(refusal.to_status()));
    let error = soon("the refusal", client.producer("t").build()).await.unwrap_err();
    assert!(error.to_string().contains("BAD_CREDENTIALS"), "{error}");
    assert_eq!(cluster.edit_all(|state| state.policies.requests), 1);

    cluster.edit_all(|state| state.policies.refuse_with = None);
    soon("the producer", client.producer("t").build()).await.unwrap();
}
