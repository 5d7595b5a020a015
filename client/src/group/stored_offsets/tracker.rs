//! Follows what the application's database should have for one open partition, and whether that is in doubt.

use busbar_delivery::{mark::Mark, window::DeliveryId};
use busbar_proto::{Offset, v1};
use tokio::sync::watch;

use super::OffsetUpdate;
use crate::group::hook::PartitionClaim;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Stage {
    /// The hook or an acknowledgement has confirmed the expected offset.
    Confirmed,
    Delivered(DeliveryId),
    /// The last delivery has ended without an acknowledgement.
    Failed,
}

#[derive(Debug)]
struct Progress {
    stage: Stage,
    expected: Option<Offset>,
    mark: Mark,
}

#[derive(Debug)]
pub(in crate::group) struct Tracker {
    partition: PartitionClaim,
    /// Notifies only when a failure begins or ends, so that a healthy partition wakes no task.
    progress: watch::Sender<Progress>,
}

impl Tracker {
    pub(super) fn new(partition: PartitionClaim, stored: Option<Offset>, mark: Mark) -> Self {
        Self { partition, progress: watch::Sender::new(Progress { stage: Stage::Confirmed, expected: stored, mark }) }
    }

    /// The update for a delivery that starts now. It must not be computed later: a handler that has outlived its lease
    /// would get the `previous` that its successor has stored, and repeat the effect.
    pub(in crate::group) fn update_for(&self, offset: Offset) -> OffsetUpdate {
        OffsetUpdate {
            key: self.partition.key.clone(),
            claim: self.partition.claim,
            previous: self.progress.borrow().expected.map(|expected| expected.get().cast_signed()),
            next: offset.advance(1).get().cast_signed(),
        }
    }

    /// Marks a commit. Call it after the snapshot is taken, so that the mark covers the snapshot's acknowledgements.
    pub(in crate::group) fn mark(&self, committed: &mut v1::Committed) {
        let mark = self.progress.borrow().mark;
        mark.add_to(committed);
    }

    pub(in crate::group) fn delivered(&self, id: DeliveryId) {
        self.change(|progress| progress.stage = Stage::Delivered(id));
    }

    pub(in crate::group) fn acked(&self, offset: Offset) {
        self.change(|progress| {
            progress.stage = Stage::Confirmed;
            progress.expected = Some(offset.advance(1));
            progress.mark.acked_end = offset.advance(1);
        });
    }

    /// Whether the partition must wait for the hook. A delivery that is neither leased nor acknowledged has failed.
    pub(in crate::group) fn is_in_doubt(&self, is_leased: impl FnOnce(DeliveryId) -> bool) -> bool {
        self.change(|progress| {
            if matches!(progress.stage, Stage::Delivered(id) if !is_leased(id)) {
                progress.stage = Stage::Failed;
            }
        });
        self.progress.borrow().stage == Stage::Failed
    }

    /// Waits for the hook after a delivery that has failed.
    pub(in crate::group) async fn confirmed(&self) {
        drop(self.progress.subscribe().wait_for(|progress| progress.stage != Stage::Failed).await);
    }

    pub(super) async fn failed(&self) {
        drop(self.progress.subscribe().wait_for(|progress| progress.stage == Stage::Failed).await);
    }

    /// Ends the doubt if the database has the expected offset. Returns false if the doubt remains.
    pub(super) fn confirm(&self, stored: Option<Offset>) -> bool {
        let mut is_confirmed = true;
        self.change(|progress| {
            // A late acknowledgement may have ended the doubt meanwhile.
            if progress.stage == Stage::Failed {
                is_confirmed = stored == progress.expected;
                progress.stage = if is_confirmed { Stage::Confirmed } else { Stage::Failed };
            }
        });
        is_confirmed
    }

    fn change(&self, change: impl FnOnce(&mut Progress)) {
        self.progress.send_if_modified(|progress| {
            let had_failed = progress.stage == Stage::Failed;
            change(progress);
            had_failed != (progress.stage == Stage::Failed)
        });
    }
}
