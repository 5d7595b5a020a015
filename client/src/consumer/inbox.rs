//! Batches that the streams have received and the application has not read yet, in arrival order, for one reader. The
//! credit granted to brokers bounds it: a broker that exceeds its credit is cut off before its bytes get here.

use std::{
    collections::VecDeque,
    sync::atomic::{AtomicU64, Ordering},
    task::{Context, Poll},
};

use busbar_proto::{Offset, PartitionId};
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
    /// Records that retention removed before they were fetched.
    missed: AtomicU64,
}

impl Inbox {
    pub(crate) fn put(&self, items: impl IntoIterator<Item = Item>) {
        self.items.lock().extend(items);
        self.reader.wake();
    }

    /// Counts records that retention removed before they were fetched.
    pub(crate) fn add_missed(&self, records: u64) {
        self.missed.fetch_add(records, Ordering::Relaxed);
    }

    /// The total of [`Self::add_missed`].
    pub(crate) fn missed(&self) -> u64 {
        self.missed.load(Ordering::Relaxed)
    }

    /// [`first_offsets`] of the batches in the inbox.
    pub(crate) fn first_offsets(&self) -> Vec<(PartitionId, Offset)> {
        first_offsets(&self.items.lock()).collect()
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
