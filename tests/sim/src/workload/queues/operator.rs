//! An operator who changes the queue's policy, and stops all its workers, while jobs are sent.

use std::sync::atomic::Ordering::Relaxed;

use serde_json::{Value, json};

use super::{JOBS, QueueLoad, Workload};
use crate::rng::SimRng;

pub(super) const POLICY: &str = "of-queue";
const PAUSE_MS: std::ops::Range<u64> = 500..5_000;
/// The share of the steps that stop the workers, if the run has idle periods. They start again after the faults.
const STOP_PERCENT: u64 = 25;

pub(super) async fn run(workload: Workload, load: QueueLoad) {
    let mut rng = workload.rng();
    let policies = workload.client().await.admin().policies();
    loop {
        tokio::time::sleep(rng.ms(PAUSE_MS)).await;
        drop(workload.open.subscribe().wait_for(|is_open| *is_open).await);
        if load.has_idle_periods && rng.percent(STOP_PERCENT) {
            workload.queue.lock().is_idle = true;
        }
        if !load.has_policy {
            continue;
        }
        // The final check waits for this change, and then deletes the policy.
        workload.in_flight.fetch_add(1, Relaxed);
        match policies.apply(draw(&mut rng).to_string()).await {
            Ok(_) => workload.queue.lock().count("policies"),
            Err(error) => assert!(error.reason() != Some(busbar_proto::Reason::InvalidArgument), "{error}"),
        }
        workload.in_flight.fetch_sub(1, Relaxed);
    }
}

/// A policy that changes neither the lease nor the limit on deliveries, and repeats no job.
fn draw(rng: &mut SimRng) -> Value {
    let time = format!("{}ms", rng.within(20..800));
    let percent = *rng.pick(&[10, 50, 100]);
    let fault = json!({"applies_to": "delivery", "delay": time, "abort_percent": percent, "expires_after": "3s"});
    let sections = [
        ("breaker", json!({"failures": rng.within(1..4), "open_for": time})),
        ("redelivery", json!({"backoff": time, "backoff_max": "1s", "budget_percent": percent})),
        ("rate_limit", json!({"consume_records_per_second": rng.within(2..30)})),
        ("fault", fault),
    ];
    let mut policy = json!({"name": POLICY, "topics": [JOBS.name]});
    for _ in 0..2 {
        let (name, section) = rng.pick(&sections).clone();
        policy[name] = section;
    }
    policy
}
