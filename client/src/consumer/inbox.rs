//! Batches that the streams have received and the application has not read yet, in arrival order, for one reader. The
//! credit granted to brokers bounds it: a broker that exceeds its credit is cut off before its bytes get here.

use std::{
    collections::VecDeque,
    task::{Context, Poll},
};

use busbar_proto::{Offset, PartitionId, Reason, Refusal};
use futures::task::AtomicWaker;
use parking_lot::Mutex;

use crate::{
    error::ConsumeError,
    record::{AssignmentEpoch, FetchedBatch},
};

/// A batch or an error for the reader.
#[derive(Debug)]
pub(crate) enum Item {
    Batch(FetchedBatch),
    Error(PartitionId, AssignmentEpoch, ConsumeError),
}

#[derive(Debug, Default)]
pub(crate) struct Inbox {
    items: Mutex<VecDeque<Item>>,
    reader: AtomicWaker,
}

impl Inbox {
    pub(crate) fn put(&self, items: impl IntoIterator<Item = Item>) {
        self.items.lock().extend(items);
        self.reader.wake();
    }

    /// Applies [`discard`] to the inbox.
    pub(crate) fn discard(&self, partition: PartitionId, assignment_epoch: AssignmentEpoch) -> usize {
        discard(&mut self.items.lock(), partition, assignment_epoch)
    }

    /// [`first_offsets`] of the batches in the inbox.
    pub(crate) fn first_offsets(&self) -> Vec<(PartitionId, Offset)> {
        first_offsets(&self.items.lock()).collect()
    }

    /// The first error in the inbox that says that the client lacks credentials or a right.
    pub(crate) fn denial(&self) -> Option<Refusal> {
        self.items.lock().iter().find_map(|item| match item {
            Item::Error(.., ConsumeError::Refused { refusal, .. }) if refusal.denies_access() => Some(refusal.clone()),
            _ => None,
        })
    }

    /// The first error in the inbox that says that the partition's stored records are damaged.
    pub(crate) fn damage(&self, partition: PartitionId) -> Option<Refusal> {
        self.items.lock().iter().find_map(|item| match item {
            Item::Error(of, _, ConsumeError::Refused { refusal, .. }) if *of == partition => {
                (refusal.reason == Reason::StorageCorrupt).then(|| refusal.clone())
            }
            _ => None,
        })
    }

    /// Wakes the reader, so that it checks its other event sources.
    pub(crate) fn wake(&self) {
        self.reader.wake();
    }

    /// Registers the reader's waker, for a reader that polls more than this inbox.
    pub(crate) fn register(&self, cx: &Context<'_>) {
        self.reader.register(cx.waker());
    }

    /// Swaps all items into `into`, which must be empty. Pending while there are none. Cancel safe.
    pub(crate) fn poll_take(&self, into: &mut VecDeque<Item>, cx: &mut Context<'_>) -> Poll<()> {
        if self.take(into) {
            return Poll::Ready(());
        }
        self.reader.register(cx.waker());
        // Check again: an item may have arrived before the waker was registered.
        if self.take(into) { Poll::Ready(()) } else { Poll::Pending }
    }

    pub(crate) fn take(&self, into: &mut VecDeque<Item>) -> bool {
        debug_assert!(into.is_empty());
        std::mem::swap(&mut *self.items.lock(), into);
        !into.is_empty()
    }
}

/// The first wanted offset of each batch, the last batch first.
pub(crate) fn first_offsets(items: &VecDeque<Item>) -> impl Iterator<Item = (PartitionId, Offset)> {
    items.iter().rev().filter_map(|item| match item {
        Item::Batch(fetched) if fetched.batch.is_some() => Some((fetched.partition, fetched.from)),
        Item::Batch(_) | Item::Error(..) => None,
    })
}

/// Drops a partition's batches, and returns the credit that they held.
pub(crate) fn discard(items: &mut VecDeque<Item>, partition: PartitionId, assignment_epoch: AssignmentEpoch) -> usize {
    let mut bytes = 0;
    items.retain(|item| match item {
        Item::Batch(fetched) if (fetched.partition, fetched.assignment_epoch) == (partition, assignment_epoch) => {
            bytes += fetched.bytes();
            false
        }
        Item::Batch(_) | Item::Error(..) => true,
    });
    bytes
}
