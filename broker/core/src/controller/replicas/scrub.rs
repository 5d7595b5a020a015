//! Scrubbing: reads every segment and both stores periodically, to find damage while another replica still has an intact copy.

use std::{
    sync::Arc,
    time::{Duration, Instant},
};

use busbar_storage::{GroupLog, ReadError};

use super::repair::open_logs;
use crate::{
    cluster::LocalNode,
    env::{StateError, StateStore, state::all_keys},
};

/// Bytes verified in one step.
const STEP_BYTES: u64 = 4 << 20;

/// Delay before the first pass, because a starting node is busy.
const STARTUP_DELAY: Duration = Duration::from_secs(60);

/// What one pass over all segments found.
#[derive(Debug, Default)]
struct PassStats {
    bytes: u64,
    repaired: u64,
    missing: u64,
}

#[derive(Clone, Copy, Debug)]
enum Store {
    State,
    KeyIndexes,
}

/// Verifies all segments on this node at a limited rate and repairs the damage that it finds.
pub(crate) struct Scrubber {
    node: Arc<LocalNode>,
}

impl Scrubber {
    pub(crate) fn new(node: Arc<LocalNode>) -> Self {
        Self { node }
    }

    pub(crate) async fn run(self) {
        let config = &self.node.config.scrub;
        let interval = Duration::from_millis(config.every_ms.get());
        if interval.is_zero() {
            return;
        }

        tokio::time::sleep(interval.min(STARTUP_DELAY)).await;
        loop {
            let started = self.node.clock.now();
            let mut pass = PassStats::default();
            for store in [Store::State, Store::KeyIndexes] {
                if let Err(error) = self.scrub_store(store).await {
                    tracing::warn!(%error, ?store, "scrubbing did not finish");
                }
            }
            for (group, log) in open_logs(&self.node) {
                if let Err(error) = self.scrub(&log, &mut pass).await {
                    tracing::warn!(%error, "{}: scrubbing did not finish", self.node.display_name(group));
                }
            }

            let PassStats { bytes, repaired, missing } = pass;
            let took = self.node.clock.now().saturating_duration_since(started);
            tracing::info!(bytes, repaired, missing, ?took, "scrub finished");
            tokio::time::sleep(interval.saturating_sub(took)).await;
        }
    }

    /// Verifies one log's segments at the configured rate.
    async fn scrub(&self, log: &GroupLog, pass: &mut PassStats) -> Result<(), ReadError> {
        let mut at = None;
        loop {
            let started = self.node.clock.now();
            let scrubbed = log.scrub(at, STEP_BYTES).await?;
            pass.bytes += scrubbed.bytes;
            for index in scrubbed.damaged {
                match log.repair(index).await {
                    Ok(repaired) => {
                        pass.repaired += repaired.entries;
                        pass.missing += repaired.missing.iter().map(|missing| missing.end - missing.start).sum::<u64>();
                    }
                    // A failed repair must not stop the rest of the scan.
                    Err(error) => tracing::debug!(index, %error, "repair failed"),
                }
            }

            self.pace(scrubbed.bytes, started).await;
            at = match scrubbed.next {
                None => return Ok(()),
                next => next,
            };
        }
    }

    /// Reads all rows of a store at the configured rate. A store that meets damage has itself rebuilt.
    async fn scrub_store(&self, store: Store) -> Result<(), StateError> {
        let mut from = Vec::new();
        loop {
            let started = self.node.clock.now();
            let next = match store {
                Store::State => {
                    let state = self.node.store.clone();
                    let read = self.node.tasks.spawn_blocking(move || read_rows(&*state, from));
                    read.await.unwrap_or(Ok(None))
                }
                Store::KeyIndexes => self.node.key_store.read(move |index| read_rows(index, from)).await,
            };
            let Some(next) = next? else { return Ok(()) };
            from = next;
            self.pace(STEP_BYTES, started).await;
        }
    }

    /// Waits for the rest of the time that a step of `bytes` may take.
    async fn pace(&self, bytes: u64, started: Instant) {
        let due = bytes as f64 / self.node.config.scrub.bytes_per_second.get() as f64;
        let took = self.node.clock.now().saturating_duration_since(started);
        tokio::time::sleep(Duration::from_secs_f64(due).saturating_sub(took)).await;
    }
}

/// Reads one step of rows. Returns the key at which the next step starts, if there is one.
fn read_rows(store: &dyn StateStore, from: Vec<u8>) -> Result<Option<Vec<u8>>, StateError> {
    let mut bytes = 0;
    let mut next = None;
    store.visit(from..=all_keys().into_inner().1, &mut |key, value| {
        bytes += (key.len() + value.len()) as u64;
        next = (bytes >= STEP_BYTES).then(|| [key, &[0]].concat());
        next.is_none()
    })?;
    Ok(next)
}
