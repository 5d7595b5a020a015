//! Keeps a solo delivery apart from the suspects of a member's other partitions.
//!
//! A crash during a solo delivery counts against the record. A suspect from another partition could cause that crash.
//! So the member has one read-write lock, the solo slot: suspects share it, and a solo delivery holds it exclusively.
//!
//! A partition's window knows whether a suspect or a solo delivery is running or comes next.

use std::sync::Arc;

use busbar_delivery::window::{SlotUse, Window};
use busbar_proto::{Offset, PartitionId};
use tokio::sync::{OwnedRwLockReadGuard, OwnedRwLockWriteGuard, RwLock};

/// A member's solo slot. Nobody waits on the lock: a partition tries again when it is next polled.
pub(in crate::group) type SoloSlot = Arc<RwLock<()>>;

#[derive(Debug)]
enum Hold {
    Shared { _guard: OwnedRwLockReadGuard<()> },
    Exclusive { _guard: OwnedRwLockWriteGuard<()> },
}

/// One partition's use of the slot. Dropping it frees the slot.
#[derive(Debug)]
pub(in crate::group) struct SoloAccess {
    slot: SoloSlot,
    hold: Option<Hold>,
    group: String,
    topic: Arc<str>,
    partition: PartitionId,
    /// Solo deliveries since the partition last delivered concurrently.
    deliveries: u64,
}

impl SoloAccess {
    pub(in crate::group) fn new(slot: SoloSlot, group: String, topic: Arc<str>, partition: PartitionId) -> Self {
        Self { slot, hold: None, group, topic, partition, deliveries: 0 }
    }

    fn held(&self) -> Option<SlotUse> {
        self.hold.as_ref().map(|hold| match hold {
            Hold::Shared { .. } => SlotUse::Shared,
            Hold::Exclusive { .. } => SlotUse::Exclusive,
        })
    }

    /// Takes the slot as the window needs it, if the other partitions allow that. Returns how the slot is held.
    pub(in crate::group) fn acquire<R>(&mut self, window: &Window<R>) -> Option<SlotUse> {
        self.release_unused(window);

        if self.hold.is_none() {
            self.hold = match window.slot_use()? {
                SlotUse::Shared => self.slot.clone().try_read_owned().ok().map(|guard| Hold::Shared { _guard: guard }),
                SlotUse::Exclusive => {
                    self.slot.clone().try_write_owned().ok().map(|guard| Hold::Exclusive { _guard: guard })
                }
            };
        }
        self.held()
    }

    /// Frees the slot if the window no longer needs it in the way that it is held.
    pub(super) fn release_unused<R>(&mut self, window: &Window<R>) {
        if self.hold.is_some() && self.held() != window.slot_use() {
            self.hold = None;
        }

        if self.deliveries > 0 && !window.is_in_solo_mode() {
            let deliveries = std::mem::take(&mut self.deliveries);
            let Self { group, topic, partition, .. } = &*self;
            tracing::info!(%group, %topic, %partition, deliveries, "records are no longer delivered one at a time");
        }
    }

    /// Frees the slot of a paused partition, whose waiting suspects would otherwise hold up other topics.
    pub(in crate::group) fn pause<R>(&mut self, window: &Window<R>) {
        if self.held() == Some(SlotUse::Shared) && !window.has_suspects_in_flight() {
            self.hold = None;
        }
    }

    /// Whether the window waits for another partition's solo delivery.
    pub(super) fn waits_for_other<R>(&self, window: &Window<R>) -> bool {
        self.hold.is_none() && window.slot_use().is_some() && self.slot.try_read().is_err()
    }

    /// Notes a solo delivery, and logs the first of a series.
    pub(in crate::group) fn delivered(&mut self, offset: Offset) {
        self.deliveries += 1;
        if self.deliveries == 1 {
            let Self { group, topic, partition, .. } = &*self;
            tracing::warn!(
                %group,
                %topic,
                %partition,
                from_offset = %offset,
                "members crashed twice on the same records; delivering them one at a time to find a poison record"
            );
        }
    }
}

/// Logs the record that the solo deliveries have found.
pub(in crate::group) fn log_poison(topic: &str, partition: PartitionId, offset: Offset) {
    tracing::warn!(%topic, %partition, %offset, "giving up a poison record, whose deliveries ended in crashes");
}
