//! Limits the bytes of large responses that their clients have not read yet.
//!
//! A response's size is known only when it exists. So a response may take any amount while the budget is not spent,
//! and later responses wait or are refused until there is room again. A charge travels with its bytes, and ends when
//! the connection has sent them. So that the records of many responses are not all in memory before the first is
//! charged, only a few responses read theirs at a time.

use std::{
    convert::Infallible,
    sync::{
        Arc,
        atomic::{AtomicUsize, Ordering::SeqCst},
    },
    time::Duration,
};

use axum::{
    body::Body,
    http::header::CONTENT_TYPE,
    response::{IntoResponse as _, Response},
};
use busbar_client::{History, Reason, Refusal, internal::DecompressionBudget};
use bytes::Bytes;
use futures::{StreamExt as _, stream};
use serde::Serialize;
use tokio::sync::{Mutex, Notify, Semaphore};

use crate::json::{self, WHOLE_BYTES_MAX};

/// A response or a streamed record up to this size is not counted. The limit on connections bounds their sum.
pub(crate) const SMALL_BYTES: usize = 32 << 10;

/// What a page of records is expected to take while it is read and encoded.
const PAGE_BYTES: usize = 2 << 20;
/// How long a page waits for its turn. It stays below the timeouts of most proxies.
const TURN_TIMEOUT: Duration = Duration::from_secs(20);

/// Cheap to clone.
#[derive(Clone)]
pub(crate) struct ResponseBudget(Arc<Shared>);

struct Shared {
    limit: usize,
    used: AtomicUsize,
    freed: Notify,
    /// Waiters get room in the order of this lock.
    queue: Mutex<()>,
    /// One permit for each page that is being read.
    page_turns: Arc<Semaphore>,
    /// Half as many, for the reads that keep their turn while they wait for a leader.
    long_turns: Semaphore,
    batches: DecompressionBudget,
}

/// A share of the budget, until it is dropped.
pub(crate) struct Charge {
    budget: ResponseBudget,
    bytes: usize,
}

struct Charged {
    data: Bytes,
    _charge: Charge,
}

impl ResponseBudget {
    pub(crate) fn new(limit: usize) -> Self {
        let (used, freed, queue) = Default::default();
        let turns = (limit / PAGE_BYTES).max(1);
        let page_turns = Arc::new(Semaphore::new(turns));
        let long_turns = Semaphore::new(turns.div_ceil(2));
        Self(Arc::new(Shared {
            limit,
            used,
            freed,
            queue,
            page_turns,
            long_turns,
            batches: DecompressionBudget::new(limit),
        }))
    }

    /// The budget for decompressing the batches from which the responses take their records.
    pub(crate) fn batches(&self) -> &DecompressionBudget {
        &self.0.batches
    }

    /// Makes each page of `history` wait for a turn. Read it within [`Self::batches`].
    pub(crate) fn in_turns(&self, history: History) -> History {
        history.in_turns(Arc::clone(&self.0.page_turns), TURN_TIMEOUT)
    }

    /// Waits for a turn, and runs `read`, which fetches stored records of unknown size. Its batches are decompressed
    /// within [`Self::batches`]. Such reads leave half of the turns to others, because they may wait for a leader.
    pub(crate) async fn read_page<T>(&self, read: impl Future<Output = T>) -> Result<T, Refusal> {
        let turns = async {
            let long_turn = self.0.long_turns.acquire().await;
            (long_turn, self.0.page_turns.acquire().await)
        };
        let _turns = tokio::time::timeout(TURN_TIMEOUT, turns).await.map_err(|_| {
            let message = "this node is reading as many pages of records as its memory allows";
            Refusal::new(Reason::Overloaded, message).retry_after(Duration::from_secs(1))
        })?;
        Ok(self.batches().scope(read).await)
    }

    /// The response with a document that has records, and so may be too large to hold.
    ///
    /// A complete body is not charged here, because the `admission` middleware charges all large ones. A streamed body
    /// has no known size, and counts as `WHOLE_BYTES_MAX`.
    pub(crate) fn respond(&self, document: impl Serialize + Send + 'static) -> Response {
        let body = match json::encode(&document, WHOLE_BYTES_MAX) {
            Some(mut whole) => {
                whole.push(b'\n');
                Body::from(whole)
            }
            None => {
                let pieces = json::stream(document, self.charge(WHOLE_BYTES_MAX));
                Body::from_stream(pieces.chain(stream::iter([Bytes::from_static(b"\n")])).map(Ok::<_, Infallible>))
            }
        };
        ([(CONTENT_TYPE, "application/json")], body).into_response()
    }

    pub(crate) fn has_room(&self) -> bool {
        self.0.used.load(SeqCst) < self.0.limit
    }

    pub(crate) fn require_room(&self) -> Result<(), Refusal> {
        if self.has_room() { Ok(()) } else { Err(self.refusal()) }
    }

    /// Counts `bytes`, also if there is no room.
    pub(crate) fn charge(&self, bytes: usize) -> Charge {
        self.0.used.fetch_add(bytes, SeqCst);
        Charge { budget: self.clone(), bytes }
    }

    /// Waits up to `patience` for room, and counts `bytes`. Cancel safe.
    pub(crate) async fn reserve(&self, bytes: usize, patience: Duration) -> Result<Charge, Refusal> {
        let reserved = async {
            let _front = self.0.queue.lock().await;
            while !self.has_room() {
                self.0.freed.notified().await;
            }
            self.charge(bytes)
        };
        tokio::time::timeout(patience, reserved).await.map_err(|_| self.refusal())
    }

    fn refusal(&self) -> Refusal {
        let limit = self.0.limit >> 20;
        let message = format!("this node holds its limit of {limit} MiB of responses that clients have not read yet");
        Refusal::new(Reason::Overloaded, message).retry_after(Duration::from_secs(1))
    }
}

impl Charge {
    /// The same bytes, which count until their last copy is dropped.
    pub(crate) fn attach(self, data: Bytes) -> Bytes {
        Bytes::from_owner(Charged { data, _charge: self })
    }
}

impl Drop for Charge {
    fn drop(&mut self) {
        self.budget.0.used.fetch_sub(self.bytes, SeqCst);
        self.budget.0.freed.notify_one();
    }
}

impl AsRef<[u8]> for Charged {
    fn as_ref(&self) -> &[u8] {
        &self.data
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn reads_that_may_wait_long_take_half_of_the_turns() {
        let budget = ResponseBudget::new(6 * PAGE_BYTES);
        let started = AtomicUsize::new(0);
        let read = || async {
            started.fetch_add(1, SeqCst);
            tokio::time::sleep(2 * TURN_TIMEOUT).await;
        };
        let pages = futures::future::join_all((0..10).map(|_| budget.read_page(read()))).await;
        let refused = pages.iter().filter_map(|page| page.as_ref().err()).map(|refusal| refusal.reason);
        assert_eq!(refused.collect::<Vec<_>>(), [Reason::Overloaded; 7]);
        assert_eq!(started.load(SeqCst), 3);
        assert!(budget.read_page(read()).await.is_ok());
    }

    #[tokio::test(start_paused = true)]
    async fn bytes_count_until_their_last_part_is_dropped_and_waiters_take_turns() {
        let budget = ResponseBudget::new(10);
        let patience = Duration::from_secs(1);
        let unwritten = budget.reserve(50, patience).await.unwrap().attach("abc".into()).slice(2..);
        assert_eq!(budget.reserve(1, patience).await.err().map(|it| it.reason), Some(Reason::Overloaded));
        let (first, second, ()) =
            tokio::join!(biased; budget.reserve(10, patience), budget.reserve(1, patience), async { drop(unwritten) });
        assert!(first.is_ok());
        assert!(second.is_err());
        drop(first);
        assert!(budget.has_room());
    }
}
