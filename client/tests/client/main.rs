//! Tests of the client against a fake cluster over loopback, with single faults and with many at once. No acknowledged
//! record is lost, duplicated or reordered, and every failure is reported accurately.

mod broker_outage;
mod chaos;
mod connecting;
mod consumer;
mod credentials;
mod dead_letters;
mod deadlines;
mod delivery;
mod fake;
mod group_chaos;
mod group_policies;
mod group_reading;
mod group_records;
mod group_renewal;
mod group_times;
mod groups;
mod growth;
mod named_producers;
mod outbox;
mod outbox_examples;
mod outbox_restore;
mod parked;
mod policies;
mod postgres;
mod producer;
mod producer_policies;
mod readme;
mod requests;
mod resilience;
mod responders;
mod send_slots;
#[cfg(feature = "opentelemetry")]
mod telemetry;

use std::{future::Future, time::Duration};

/// Awaits a future, and panics with `what` if it hangs.
async fn soon<T>(what: &str, doing: impl Future<Output = T>) -> T {
    match tokio::time::timeout(Duration::from_secs(20), doing).await {
        Ok(done) => done,
        Err(_) => panic!("{what}: not done within 20 s"),
    }
}
