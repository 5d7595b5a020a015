//! What the feeds have received and the application has not read yet: batches in the order of arrival, one
//! reader. Not bounded by itself: the credit granted to brokers bounds it, and a broker that exceeds its credit
//! is cut off before its bytes get here.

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

/// What the reader gets.
#[derive(Debug)]
pub(crate) enum Item {
    Batch(FetchedBatch),
    Fault(PartitionId, AssignmentEpoch, ConsumeError),
}

#[derive(Debug, Default)]
pub(crate) struct Inbox {
    items: Mutex<VecDeque<Item>>,
    reader: AtomicWaker,
    /// Records that retention removed before they could come.
    missed: AtomicU64,
}

impl Inbox {
    pub(crate) fn put(&self, items: impl IntoIterator<Item = Item>) {
        self.items.lock().extend(items);
        self.reader.wake();
    }

    /// So many records will never come: retention has removed them.
    pub(crate) fn add_missed(&self, records: u64) {
        self.missed.fetch_add(records, Ordering::Relaxed);
    }

    /// How many will never come.
    pub(crate) fn missed(&self) -> u64 {
        self.missed.load(Ordering::Relaxed)
    }

    /// As [`beginnings`], of what is here.
    pub(crate) fn first_offsets(&self) -> Vec<(PartitionId, Offset)> {
        first_offsets(&self.items.lock()).collect()
    }

    /// Makes the reader look again, at whatever it looks at besides.
    pub(crate) fn wake(&self) {
        self.reader.wake();
    }

    /// Whom to wake from now on: for a reader that looks at more than this inbox.
    pub(crate) fn register(&self, cx: &Context<'_>) {
        self.reader.register(cx.waker());
    }

    /// Swaps everything there is into `into`, which is empty; waits while there is nothing. Cancel safe.
    pub(crate) fn poll_take(&self, into: &mut VecDeque<Item>, cx: &mut Context<'_>) -> Poll<()> {
        if self.take(into) {
            return Poll::Ready(());
        }
        self.reader.register(cx.waker());
        // Put between the look above and the registration: looked for again.
        if self.take(into) { Poll::Ready(()) } else { Poll::Pending }
    }

    pub(crate) fn take(&self, into: &mut VecDeque<Item>) -> bool {
        debug_assert!(into.is_empty());
        std::mem::swap(&mut *self.items.lock(), into);
        !into.is_empty()
    }
}

/// The first offset that counts of each batch, the last batch first.
pub(crate) fn first_offsets(items: &VecDeque<Item>) -> impl Iterator<Item = (PartitionId, Offset)> {
    items.iter().rev().filter_map(|item| match item {
        Item::Batch(fetched) if fetched.batch.is_some() => Some((fetched.partition, fetched.from)),
        Item::Batch(_) | Item::Fault(..) => None,
    })
}
