//! Takes erased records out of a partition's window. A member learns only that the topic has a new erasure, and then
//! asks the leader which of the window's records are gone. The others keep their places and their delivery counts.
//!
//! Invariants: from the news until the last response, the partition starts no delivery and stores no dead letter. Only
//! a response finishes a record, and a failed request is repeated until the partition closes.

use std::{
    collections::BTreeSet,
    sync::{
        Arc,
        atomic::{AtomicU32, Ordering::Relaxed},
    },
};

use busbar_delivery::window::{Clock, Window};
use busbar_proto::{Offset, limits::FIND_ERASED_OFFSETS_MAX, ops::FindErasedRequest};
use tokio::sync::oneshot;

use super::{AssignedPartition, reader::BufferedRecord};
use crate::{
    cluster::watch::TopicWatch,
    consumer::{Core, ReportedErasures},
    error::ClientError,
    keys::Leader,
    resilience::RETRY_BACKOFF,
    runtime::task::Kind,
};

/// Failures are reported from this many in a row on. A change of the leader causes fewer.
const FAILURES_REPORTED_MIN: u32 = 4;

/// The checks of one partition.
#[derive(Debug, Default)]
pub(super) struct ErasureChecks {
    /// [`ReportedErasures::changes`] when the last check began.
    checked_changes: u64,
    changes_after_opening: u64,
    outdated: Option<Outdated>,
    running: Option<Running>,
    /// The erased records that the application still holds.
    leased: BTreeSet<Offset>,
}

#[derive(Debug)]
struct Running {
    erased: oneshot::Receiver<Vec<Offset>>,
    /// The requests that have failed in a row.
    failures: Arc<AtomicU32>,
}

/// What the reader must fetch again, because it may have erased records that are not in the window yet.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Outdated {
    DuePage,
    DuePageAndBatches,
}

impl ErasureChecks {
    pub(super) fn is_running(&self) -> bool {
        self.running.is_some()
    }

    pub(super) fn is_failing(&self) -> bool {
        self.running.as_ref().is_some_and(|running| running.failures.load(Relaxed) >= FAILURES_REPORTED_MIN)
    }

    /// Whether a record of the window is erased, or waits for a check.
    pub(super) fn suspects(&self, offset: Offset, reported: &ReportedErasures) -> bool {
        reported.changes() != self.checked_changes || self.is_running() || self.leased.contains(&offset)
    }

    /// What the reader must drop before it reads on. A check covers only the records that are in the window.
    pub(super) fn take_outdated(&mut self) -> Option<Outdated> {
        self.outdated.take()
    }

    /// Starts a check if one is due, and finishes the records that are known to be erased. Returns whether the window
    /// may deliver. The response wakes the consumer.
    pub(super) fn advance(
        &mut self,
        owned: &AssignedPartition,
        core: &Core,
        window: &mut Window<BufferedRecord>,
        clock: &Clock,
    ) -> bool {
        let changes = owned.erasures.changes();
        if changes == 0 {
            return true;
        }

        if std::mem::replace(&mut self.checked_changes, changes) != changes {
            let after_opening = owned.erasures.changes_after_opening();
            let has_fetched = std::mem::replace(&mut self.changes_after_opening, after_opening) != after_opening;
            let outdated = if has_fetched { Outdated::DuePageAndBatches } else { Outdated::DuePage };
            self.outdated = self.outdated.max(Some(outdated));

            let offsets: Vec<u64> = window.offsets().map(Offset::get).collect();
            self.running = (!offsets.is_empty()).then(|| start(owned, core, offsets));
        }
        if let Some(erased) = self.running.as_mut().and_then(|running| running.erased.try_recv().ok()) {
            self.running = None;
            self.leased.extend(erased);
        }

        self.leased.retain(|offset| !window.finish_erased(*offset, clock));
        !self.is_running()
    }
}

fn start(owned: &AssignedPartition, core: &Core, offsets: Vec<u64>) -> Running {
    let leader = Leader::new(core.cluster.clone(), core.topic.clone(), owned.claim.partition);
    let mut request = FindErasedRequest::default();
    request.topic_id = leader.topic_id();
    request.partition = owned.claim.partition.get();
    request.erasure_count = owned.erasures.count();

    let failures = Arc::new(AtomicU32::new(0));
    let search = Search { leader, topic: core.topic.clone(), request, failures: failures.clone() };
    let (mut sender, erased) = oneshot::channel();
    let inbox = core.inbox.clone();
    // The receiver is dropped with the partition, or for a newer check.
    core.tasks.spawn(Kind::ErasureCheck, async move {
        let erased = tokio::select! {
            biased;
            () = sender.closed() => return,
            erased = search.run(&offsets) => erased,
        };
        drop(sender.send(erased));
        inbox.wake();
    });
    Running { erased, failures }
}

struct Search {
    leader: Leader,
    topic: Arc<TopicWatch>,
    request: FindErasedRequest,
    failures: Arc<AtomicU32>,
}

impl Search {
    /// The erased records among `unchecked`.
    async fn run(mut self, mut unchecked: &[u64]) -> Vec<Offset> {
        let mut erased = Vec::new();
        while !unchecked.is_empty() {
            self.request.offsets = unchecked.iter().copied().take(FIND_ERASED_OFFSETS_MAX).collect();
            let error = match self.leader.send(&self.request).await {
                Ok(response) if (1..=self.request.offsets.len()).contains(&(response.checked as usize)) => {
                    self.failures.store(0, Relaxed);
                    erased.extend(response.erased.into_iter().map(Offset::new));
                    unchecked = &unchecked[response.checked as usize..];
                    continue;
                }
                Ok(_) => ClientError::Protocol("a broker has checked other offsets than were asked for".to_owned()),
                Err(error) => error,
            };

            let earlier = self.failures.fetch_add(1, Relaxed);
            let failures = earlier.saturating_add(1);
            if failures >= FAILURES_REPORTED_MIN && failures.is_power_of_two() {
                let topic = &self.topic.name;
                let partition = self.request.partition;
                tracing::warn!(%topic, partition, %error, "records are late: their leader can't tell which are erased");
            }
            self.topic.request_refresh();
            crate::time::sleep(RETRY_BACKOFF.after(earlier).delay()).await;
        }
        erased
    }
}
