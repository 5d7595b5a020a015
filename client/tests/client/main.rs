//! Tests of the client against a fake cluster, with single faults and with many at once. No acknowledged record is lost,
//! duplicated or reordered, and every failure is reported accurately.
//!
//! Time is paused: it advances only when every task waits, so a busy machine changes no result and a wait costs nothing.
//! A loop that never sleeps stops the clock. Only tests of real sockets run on real time.

#[cfg(feature = "testing")]
mod background_start;
mod batch_workers;
#[cfg(feature = "testing")]
mod blocking;
mod broker_outage;
#[cfg(feature = "testing")]
mod broker_suite;
mod catching_up;
mod chaos;
mod connecting;
mod consumer;
mod credentials;
mod data_loss;
mod dead_letters;
mod deadlines;
mod delivery;
mod erasures;
mod everyday;
mod fake;
mod group_chaos;
mod group_crashes;
mod group_policies;
mod group_reading;
mod group_records;
mod group_renewal;
mod group_timers;
mod group_times;
mod groups;
mod growth;
#[cfg(all(feature = "serde", feature = "testing"))]
mod guide;
#[cfg(feature = "testing")]
mod handler_outage;
#[cfg(feature = "testing")]
mod handler_unavailable;
#[cfg(all(feature = "serde", feature = "testing"))]
mod handlers;
mod health;
mod key_contention;
mod key_expiry;
#[cfg(feature = "testing")]
mod key_locks;
mod key_topics;
#[cfg(feature = "testing")]
mod key_updates;
mod key_watches;
mod keyless_dedup;
mod keys;
mod lingers;
mod logged;
mod multi_topic;
mod named_producers;
mod outbox;
mod outbox_restore;
mod parked;
mod pipelining;
mod policies;
#[cfg(feature = "testing")]
mod priorities;
mod producer;
mod producer_policies;
mod proxy;
mod publish_once;
mod queue_commits;
mod queue_outage;
mod queue_timers;
mod racks;
mod readme;
mod removed_records;
mod requests;
mod resilience;
mod responders;
mod send_slots;
mod shared_credit;
mod shared_topic;
mod shares;
mod slow_link;
mod starting;
#[cfg(unix)]
mod stop_signal;
mod stored_offsets;
#[cfg(feature = "opentelemetry")]
mod telemetry;
#[cfg(feature = "testing")]
mod test_broker;
#[cfg(feature = "testing")]
mod test_broker_time;
mod topic_patterns;
#[cfg(feature = "testing")]
mod tower_services;
mod transactions;
mod trims;
mod workers;

use std::{future::Future, time::Duration};

/// Awaits a future on paused time, and panics with `what` if it hangs.
async fn soon<T>(what: &str, doing: impl Future<Output = T>) -> T {
    within(Duration::from_secs(20), what, doing).await
}

/// As [`soon`], on real time. The limit leaves room for a machine that stalls.
async fn in_real_time<T>(what: &str, doing: impl Future<Output = T>) -> T {
    within(Duration::from_secs(300), what, doing).await
}

async fn within<T>(limit: Duration, what: &str, doing: impl Future<Output = T>) -> T {
    tokio::time::timeout(limit, doing).await.unwrap_or_else(|_| panic!("{what}: not done within {limit:?}"))
}

/// Waits on paused time for a condition, and panics with `what` if it never holds.
async fn until(what: &str, holds: impl FnMut() -> bool) {
    soon(what, condition(holds)).await;
}

async fn condition(mut holds: impl FnMut() -> bool) {
    while !holds() {
        tokio::time::sleep(Duration::from_millis(1)).await;
    }
}
