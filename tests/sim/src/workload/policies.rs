//! An operator who applies, changes and deletes a policy for as long as records are sent, whatever else fails.
//!
//! Every policy allows progress, except for faults, which expire. So the cluster must also heal under any of them.
//!
//! The targets of splits and shadows have the same invariants and final read. No record is on the other side of a split,
//! or stored after a certain failure. An injected duplicate directly follows its record. A shadow has at most one copy.

use serde_json::{Map, Value, json};

use super::{SHADOW, SPLIT, TOPIC, Workload};
use crate::rng::SimRng;

pub(super) const NAME: &str = "simulated";
/// The delay between two changes.
const PAUSE_MS: std::ops::Range<u64> = 200..4_000;
const DELETE_PERCENT: u64 = 20;
/// The probability of each section.
const SECTION_PERCENT: u64 = 55;

pub(super) async fn run(workload: Workload) {
    let mut rng = workload.rng();
    let policies = workload.client().await.admin().policies();
    let changing = async {
        loop {
            drop(workload.open.subscribe().wait_for(|is_open| *is_open).await);
            let (what, changed) = if rng.percent(DELETE_PERCENT) {
                ("deleted", policies.delete(NAME).await)
            } else {
                ("applied", policies.apply(draw(&mut rng, workload.load.has_kafka).to_string()).await)
            };
            match changed {
                Ok(_) => workload.progress.count_policy(what, 1),
                Err(error) => {
                    assert!(error.reason() != Some(busbar_proto::Reason::InvalidArgument), "{error}");
                    tracing::debug!(%error, "the policy is not changed");
                }
            }
            tokio::time::sleep(rng.ms(PAUSE_MS)).await;
        }
    };
    workload.stop.run_until_cancelled(changing).await;
}

/// A policy with random sections, and at least one.
fn draw(rng: &mut SimRng, has_kafka: bool) -> Value {
    let mut ms = |range| format!("{}ms", rng.within(range));
    let delivery = ms(100..8_000);
    let backoff = ms(1..100);
    let backoff_max = ms(100..2_000);
    let open_for = ms(20..2_000);
    let delay = ms(1..1_500);
    let expires_after = ms(500..8_000);
    let mut percent = || *rng.pick(&[1, 10, 30, 50, 100]);
    let mut fault = json!({
        "delay": delay,
        "delay_percent": percent(),
        "abort_percent": percent(),
        "duplicate_percent": percent(),
        "expires_after": expires_after,
    });
    if has_kafka {
        fault["lost_response_percent"] = json!(percent());
        if percent() >= 30 {
            // The checker would take a member's second delivery for an anomaly.
            fault["applies_to"] = json!("both");
            fault["duplicate_percent"] = json!(0);
        }
    }
    let sections = [
        ("timeouts", json!({"delivery": delivery})),
        ("retries", json!({"backoff": backoff, "backoff_max": backoff_max, "budget_percent": percent()})),
        ("split", json!([{"topic": SPLIT.name, "percent": percent()}])),
        ("shadow", json!({"topic": SHADOW.name, "percent": percent()})),
        ("fault", fault),
        ("breaker", json!({"failures": rng.within(1..8), "open_for": open_for})),
        ("rate_limit", json!({"publish_records_per_second": rng.within(10..100)})),
    ];
    let certain = rng.within(0..sections.len() as u64);
    let chosen = sections.into_iter().zip(0..).filter(|(_, at)| *at == certain || rng.percent(SECTION_PERCENT));
    let mut policy: Map<_, _> = chosen.map(|((key, section), _)| (key.to_owned(), section)).collect();
    policy.insert("name".to_owned(), json!(NAME));
    // With the prefix, the sections also apply to the targets.
    policy.insert("topics".to_owned(), json!([if rng.percent(50) { TOPIC.to_owned() } else { format!("{TOPIC}*") }]));
    Value::Object(policy)
}
