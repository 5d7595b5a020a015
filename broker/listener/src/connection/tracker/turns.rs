//! Messages with large batches take turns. A few of them at once would overfill a pool, and their connections would be
//! evicted before any was complete.
//!
//! The messages that have a turn take at most half of the pool together, or all belong to one connection. Smaller
//! messages never wait here.
//!
//! A *turn* is the right to hold one large message in memory. To *evict* a connection is to close it.

use std::sync::{Arc, Weak};

use parking_lot::Mutex;

use super::{EVICTION_INTERVAL, PoolKind, TrackedConnection};

/// A connection is evicted if it has had a turn for this long, and another message waits.
const TURN_MS_MAX: u64 = 30_000;

/// The right to hold one large message, until it is dropped.
#[derive(Debug)]
pub(crate) struct Turn {
    connection: u64,
    bytes: usize,
    since_ms: u64,
}

/// The turns of one pool.
#[derive(Debug, Default)]
pub(super) struct Turns {
    granted: Mutex<Vec<Weak<Turn>>>,
    /// Turns are granted in the order of this lock.
    queue: tokio::sync::Mutex<()>,
}

impl Turns {
    fn current(&self) -> Vec<Arc<Turn>> {
        let mut granted = self.granted.lock();
        granted.retain(|turn| turn.strong_count() > 0);
        granted.iter().filter_map(Weak::upgrade).collect()
    }

    /// The sizes of the messages that have a turn.
    pub(super) fn bytes(&self) -> usize {
        self.current().iter().map(|turn| turn.bytes).sum()
    }
}

impl TrackedConnection {
    /// Waits until the pool has room for a large message of `bytes`. Cancel safe.
    pub(crate) async fn take_turn(&self, kind: PoolKind, bytes: usize) -> Arc<Turn> {
        let pool = self.tracker.pool(kind);
        let _first = pool.turns.queue.lock().await;
        loop {
            let held = pool.turns.bytes();
            if held == 0 || held + bytes <= pool.limit / 2 {
                return self.grant_turn(kind, bytes);
            }
            self.evict_overdue(kind);
            tokio::time::sleep(EVICTION_INTERVAL).await;
        }
    }

    /// Like [`Self::take_turn`], for a request on an HTTP/2 stream. Cancel safe.
    ///
    /// The unread bytes of a waiting stream fill the connection's window. If another stream of that connection has a
    /// turn, that stream could never finish its message. So a stream gets a turn as soon as its connection has one.
    pub(crate) async fn take_stream_turn(&self, bytes: usize) -> Arc<Turn> {
        let has_turn = || self.tracker.unfinished.turns.current().iter().any(|turn| turn.connection == self.id);
        let joined = async {
            while !has_turn() {
                tokio::time::sleep(EVICTION_INTERVAL).await;
            }
        };
        tokio::select! {
            biased;
            turn = self.take_turn(PoolKind::Unfinished, bytes) => turn,
            () = joined => self.grant_turn(PoolKind::Unfinished, bytes),
        }
    }

    fn grant_turn(&self, kind: PoolKind, bytes: usize) -> Arc<Turn> {
        let turn = Arc::new(Turn { connection: self.id, bytes, since_ms: self.tracker.now_ms() });
        self.tracker.pool(kind).turns.granted.lock().push(Arc::downgrade(&turn));
        turn
    }

    fn evict_overdue(&self, kind: PoolKind) {
        for turn in self.tracker.pool(kind).turns.current() {
            if self.tracker.now_ms().saturating_sub(turn.since_ms) > TURN_MS_MAX
                && let Some(peer) = self.tracker.table.lock().evict(turn.connection)
            {
                tracing::warn!(%peer, "closing a connection whose large batch keeps others waiting");
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use busbar_env::clock::SystemClock;
    use futures::FutureExt as _;

    use super::*;
    use crate::connection::tracker::{ConnectionLimits, ConnectionTracker};

    #[tokio::test]
    async fn large_messages_share_half_of_a_pool_or_go_alone() {
        let tracker = ConnectionTracker::new(ConnectionLimits::new(100, 100, 100), Arc::new(SystemClock));
        let [one, other] = [(); 2].map(|()| tracker.try_admit("a test".to_owned()).unwrap());
        let take = |bytes| one.tracked().take_turn(PoolKind::Unfinished, bytes).now_or_never();
        let both = [take(20).unwrap(), take(30).unwrap()];
        assert!(take(20).is_none());
        drop(both);
        let _alone = take(90).unwrap();
        assert!(other.tracked().take_stream_turn(20).now_or_never().is_none());
        assert!(one.tracked().take_stream_turn(20).now_or_never().is_some());
    }

    #[tokio::test]
    async fn a_message_that_goes_alone_may_exceed_twice_its_pool() {
        let tracker = ConnectionTracker::new(ConnectionLimits::new(100, 100, 100), Arc::new(SystemClock));
        let connection = tracker.try_admit("a test".to_owned()).unwrap();
        let turn = connection.tracked().take_turn(PoolKind::Untaken, 250).await;
        let _message = connection.tracked().reserve(PoolKind::Untaken, 250);
        assert!(tracker.untaken.stall_timeout_ms() > 0);
        drop(turn);
        assert_eq!(tracker.untaken.stall_timeout_ms(), 0);
    }
}
