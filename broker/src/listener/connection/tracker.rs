//! The connections to one listener: how many there may be, what the node holds in memory while it waits for them, and who
//! has to go when places or memory run out.
//!
//! ```text
//!   enter ──▶ a place ──▶ requests ──▶ gone
//!     └─ places are short: those that never said anything go, then those without a request, the longest first
//!   hold ──▶ messages received in part; bytes that are not taken ──▶ settled
//!     └─ three quarters are spent: whoever has kept most waiting for longest goes
//! ```
//! Nobody is sent away while there is room for all: a client that does not read is just not served. One that is sent away
//! may come back at once.
//!
//! Invariants: there are never more guests than places; what is held is given back when its `Held` is dropped.

use std::{
    collections::BTreeMap,
    sync::{
        Arc,
        atomic::{AtomicBool, AtomicU64, AtomicUsize, Ordering::Relaxed},
    },
    time::{Duration, Instant},
};

use parking_lot::Mutex;
use tokio::sync::Notify;
use tokio_util::sync::CancellationToken;

use super::{
    eviction::{Debt, slowest},
    windows::Windows,
};
use crate::{env::Clock, telemetry::LogRateLimiter};

/// Places that are kept free by sending idle guests away, at most.
const SPARE_PLACES_MAX: usize = 64;
/// Between two looks for idle guests when there were none.
const NOBODY_IDLE_MS: u64 = 100;
/// Requests of all guests together, but for the first few of each.
const REQUESTS_MAX: usize = 16_384;
const REQUESTS_EACH: usize = 8;
/// How long a new connection waits for those who make room for it.
const LEAVING_WAIT: Duration = Duration::from_millis(500);
/// Between two looks while memory is short.
const LOOK_AGAIN: Duration = Duration::from_millis(25);

/// What one listener allows.
#[derive(Clone, Copy, Debug)]
pub struct ConnectionLimits {
    /// Connections open at once.
    pub places: usize,
    /// Bytes of messages that were received in part.
    pub unfinished_bytes: usize,
    /// Bytes sent, or read to be sent, that were not taken.
    pub untaken_bytes: usize,
}

/// A guest moves once it has taken this part of what lies there for it: less is no sign that it takes the rest, too.
const MOVE_PART: usize = 8;

/// What the node waits for.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Wait {
    /// The rest of a message.
    Unfinished,
    /// That what is sent is taken.
    Untaken,
}

/// Memory held for all guests for one kind of waiting.
#[derive(Debug)]
struct Pile {
    limit: usize,
    bytes: AtomicUsize,
    /// How long a guest may keep the node waiting while memory gets short, and once the limit is passed.
    patience_ms: [u64; 2],
    evicted: LogRateLimiter,
}

/// One guest's part of it.
#[derive(Debug, Default)]
struct Share {
    bytes: AtomicUsize,
    /// Settled since it moved last.
    settled: AtomicUsize,
    /// When it moved last, or when it began: see [`MOVE_PART`].
    moved_ms: AtomicU64,
}

/// See the module.
pub(crate) struct ConnectionTracker {
    places: usize,
    clock: Arc<dyn Clock>,
    began: Instant,
    door: Mutex<Door>,
    windows: Mutex<Windows>,
    requests: AtomicUsize,
    unfinished: Pile,
    untaken: Pile,
    /// A place is free again.
    left: Notify,
    /// Something was taken while the limit was passed.
    room: Notify,
    /// Three quarters of a pile are spent.
    crowded: Notify,
}

/// All places are taken.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Full {
    /// So many of them by guests who were sent away.
    leaving: usize,
}

#[derive(Default)]
struct Door {
    inside: BTreeMap<u64, Arc<TrackedConnection>>,
    next: u64,
    /// Sent away, and still there.
    leaving: usize,
    /// Not worth looking for idle guests before.
    look_at_ms: u64,
}

/// A connection, as long as anything of it is there.
pub(crate) struct TrackedConnection {
    tracker: Arc<ConnectionTracker>,
    number: u64,
    peer: String,
    leave: CancellationToken,
    requests: AtomicUsize,
    /// It has sent a whole message.
    is_heard: AtomicBool,
    /// It was sent away with its first one.
    is_refused: AtomicBool,
    /// When it came, or its last request ended.
    quiet_since_ms: AtomicU64,
    unfinished: Share,
    untaken: Share,
}

/// A guest's place, free again when dropped.
pub(crate) struct Place {
    tracked: Arc<TrackedConnection>,
}

/// A request of a guest, until dropped.
pub(crate) struct Visit(Arc<TrackedConnection>);

/// Bytes that the node holds for a guest, until dropped.
pub(crate) struct Held {
    tracked: Arc<TrackedConnection>,
    wait: Wait,
    bytes: usize,
}

impl Pile {
    fn new(limit: usize, patience_ms: [u64; 2]) -> Self {
        Self { limit, bytes: AtomicUsize::new(0), patience_ms, evicted: LogRateLimiter::default() }
    }

    fn comfortable(&self) -> usize {
        self.limit / 4 * 3
    }

    fn excess(&self) -> usize {
        self.bytes.load(Relaxed).saturating_sub(self.comfortable())
    }

    fn is_full(&self) -> bool {
        self.bytes.load(Relaxed) >= self.limit
    }

    /// How long a guest may keep it waiting now.
    fn patience_ms(&self) -> u64 {
        match self.bytes.load(Relaxed) / self.limit.max(1) {
            0 => self.patience_ms[0],
            1 => self.patience_ms[1],
            _ => 0,
        }
    }
}

impl ConnectionTracker {
    pub(crate) fn new(caps: ConnectionLimits, clock: Arc<dyn Clock>) -> Arc<Self> {
        let ConnectionLimits { places, unfinished_bytes, untaken_bytes } = caps;
        Arc::new(Self {
            places,
            began: clock.now(),
            clock,
            door: Mutex::default(),
            windows: Mutex::default(),
            requests: AtomicUsize::new(0),
            // A busy machine takes its time to read a message: that is nobody's fault.
            unfinished: Pile::new(unfinished_bytes, [5_000, 5_000]),
            untaken: Pile::new(untaken_bytes, [2_000, 250]),
            left: Notify::new(),
            room: Notify::new(),
            crowded: Notify::new(),
        })
    }

    pub(crate) fn clock(&self) -> &dyn Clock {
        &*self.clock
    }

    fn now_ms(&self) -> u64 {
        let passed = self.clock.now().saturating_duration_since(self.began);
        u64::try_from(passed.as_millis()).unwrap_or(u64::MAX)
    }

    fn pile(&self, wait: Wait) -> &Pile {
        match wait {
            Wait::Unfinished => &self.unfinished,
            Wait::Untaken => &self.untaken,
        }
    }

    /// Lets a connection in; `None` when all places are taken by connections at work. Those who were sent away for it may take
    /// a moment to be gone: it waits for them. Cancel safe.
    pub(crate) async fn admit(self: &Arc<Self>, peer: &str) -> Option<Place> {
        let admitted = async {
            loop {
                match self.enter(peer.to_owned()) {
                    Ok(place) => return Some(place),
                    Err(Full { leaving: 0 }) => return None,
                    // Whoever has left since has left a permit.
                    Err(_) => self.left.notified().await,
                }
            }
        };
        tokio::time::timeout(LEAVING_WAIT, admitted).await.ok().flatten()
    }

    /// The same without waiting.
    pub(crate) fn enter(self: &Arc<Self>, peer: String) -> Result<Place, Full> {
        let now = self.now_ms();
        let spare = (self.places / 16).min(SPARE_PLACES_MAX);
        let mut door = self.door.lock();
        if door.inside.len() - door.leaving + spare >= self.places && now >= door.look_at_ms {
            door.send_idle_away(spare.max(1), now);
        }
        if door.inside.len() >= self.places {
            return Err(Full { leaving: door.leaving });
        }
        let number = door.next;
        door.next += 1;
        let tracked = Arc::new(TrackedConnection {
            tracker: self.clone(),
            number,
            peer,
            leave: CancellationToken::new(),
            requests: AtomicUsize::new(0),
            is_heard: AtomicBool::new(false),
            is_refused: AtomicBool::new(false),
            quiet_since_ms: AtomicU64::new(now),
            unfinished: Share::default(),
            untaken: Share::default(),
        });
        door.inside.insert(number, tracked.clone());
        Ok(Place { tracked })
    }

    /// Sends guests away who keep the node waiting while memory is short. Runs for as long as the listener.
    pub(crate) async fn keep_room(self: Arc<Self>) {
        loop {
            self.crowded.notified().await;
            while self.unfinished.excess() + self.untaken.excess() > 0 {
                self.send_slow_away(Wait::Unfinished);
                self.send_slow_away(Wait::Untaken);
                tokio::time::sleep(LOOK_AGAIN).await;
            }
        }
    }

    fn send_slow_away(&self, wait: Wait) {
        let (pile, now) = (self.pile(wait), self.now_ms());
        let excess = pile.excess();
        if excess == 0 {
            return;
        }
        let mut door = self.door.lock();
        // Those who were sent away before are looked at, too: what they hold is as good as free.
        let debts = door.inside.iter().map(|(&number, tracked)| {
            let share = tracked.share(wait);
            let age_ms = now.saturating_sub(share.moved_ms.load(Relaxed));
            Debt { number, bytes: share.bytes.load(Relaxed), age_ms }
        });
        for number in slowest(debts.collect(), pile.patience_ms(), excess) {
            let Some(peer) = door.send_away(number) else { continue };
            if let Some(times) = pile.evicted.note(self.clock.now()) {
                let limit = pile.limit;
                tracing::warn!(%peer, times, ?wait, limit, "closing connections that keep this node waiting: memory is short");
            }
        }
    }
}

impl Door {
    fn send_idle_away(&mut self, count: usize, now_ms: u64) {
        let is_idle = |tracked: &TrackedConnection| tracked.is_idle() || !tracked.is_heard();
        let stay = self.inside.iter().filter(|(_, tracked)| !tracked.leave.is_cancelled() && is_idle(tracked));
        let by_use = |(&number, tracked): (&u64, &Arc<TrackedConnection>)| {
            (tracked.is_heard(), tracked.quiet_since_ms.load(Relaxed), number)
        };
        let mut idle: Vec<(bool, u64, u64)> = stay.map(by_use).collect();
        if idle.is_empty() {
            self.look_at_ms = now_ms + NOBODY_IDLE_MS;
        }
        idle.sort_unstable();
        idle.truncate(count);
        for (_, _, number) in idle {
            self.send_away(number);
        }
    }

    /// Who that was, if it is there and was not sent away before.
    fn send_away(&mut self, number: u64) -> Option<String> {
        let tracked = self.inside.get(&number).filter(|tracked| !tracked.leave.is_cancelled())?;
        tracked.leave.cancel();
        self.leaving += 1;
        Some(tracked.peer.clone())
    }
}

impl Place {
    pub(crate) fn tracked(&self) -> &Arc<TrackedConnection> {
        &self.tracked
    }
}

impl Drop for Place {
    fn drop(&mut self) {
        let TrackedConnection { tracker, number, leave, .. } = &*self.tracked;
        tracker.windows.lock().leave(*number);
        let mut door = tracker.door.lock();
        door.inside.remove(number);
        door.leaving -= usize::from(leave.is_cancelled());
        drop(door);
        tracker.left.notify_one();
    }
}

impl TrackedConnection {
    fn share(&self, wait: Wait) -> &Share {
        match wait {
            Wait::Unfinished => &self.unfinished,
            Wait::Untaken => &self.untaken,
        }
    }

    /// Bytes that it may have on its way before anybody reads them, from now on: asked for once, as it begins.
    pub(crate) fn grant_window(&self) -> u32 {
        let window = self.tracker.windows.lock().grant(self.number, self.tracker.now_ms());
        u32::try_from(window).unwrap_or(u32::MAX)
    }

    /// Resolves once it has to go. Cancel safe.
    pub(crate) async fn evicted(&self) {
        self.leave.cancelled().await;
    }

    /// Whether it has no request under way.
    pub(crate) fn is_idle(&self) -> bool {
        self.requests.load(Relaxed) == 0
    }

    /// A request begins; `None` when there are too many of all guests, and some of this one.
    pub(crate) fn visit(self: &Arc<Self>) -> Option<Visit> {
        let own = self.requests.fetch_add(1, Relaxed);
        let all = self.tracker.requests.fetch_add(1, Relaxed);
        let visit = Visit(self.clone());
        (all < REQUESTS_MAX || own < REQUESTS_EACH).then_some(visit)
    }

    /// Whether it has ever sent a whole message.
    pub(crate) fn is_heard(&self) -> bool {
        self.is_heard.load(Relaxed)
    }

    /// Whether it would answer to a farewell, now that it has to go, and nobody waits for what it holds.
    pub(crate) fn may_say_farewell(&self) -> bool {
        self.is_heard() && (self.is_idle() || self.is_refused())
    }

    /// Whether it was sent away with its first message: nothing that it sends is dealt with.
    pub(crate) fn is_refused(&self) -> bool {
        self.is_refused.load(Relaxed)
    }

    /// It has sent a whole message.
    pub(crate) fn record_activity(&self) {
        if self.is_heard() || self.is_heard.swap(true, Relaxed) {
            return;
        }
        if !self.tracker.windows.lock().hear(self.number) {
            tracing::debug!(peer = self.peer, "closing a connection whose window was granted when there was more room");
            self.is_refused.store(true, Relaxed);
            self.tracker.door.lock().send_away(self.number);
        }
    }

    /// The node holds so many bytes more while it waits for this guest.
    pub(crate) fn hold(self: &Arc<Self>, wait: Wait, bytes: usize) -> Held {
        let mut held = Held { tracked: self.clone(), wait, bytes: 0 };
        held.grow(bytes);
        held
    }

    /// Waits until the node may read more for its guests. Cancel safe.
    pub(crate) async fn room(&self) {
        let ConnectionTracker { untaken, room, .. } = &*self.tracker;
        if !untaken.is_full() {
            return;
        }
        while untaken.is_full() {
            let freed = room.notified();
            tokio::pin!(freed);
            freed.as_mut().enable();
            if untaken.is_full() {
                freed.await;
            }
        }
        // One is woken at a time, and there may be room for more.
        room.notify_one();
    }
}

impl Drop for Visit {
    fn drop(&mut self) {
        let tracked = &self.0;
        tracked.tracker.requests.fetch_sub(1, Relaxed);
        if tracked.requests.fetch_sub(1, Relaxed) == 1 {
            tracked.quiet_since_ms.store(tracked.tracker.now_ms(), Relaxed);
        }
    }
}

impl Held {
    /// More came to it.
    pub(crate) fn grow(&mut self, bytes: usize) {
        let Self { tracked, wait, .. } = self;
        let (share, pile) = (tracked.share(*wait), tracked.tracker.pile(*wait));
        if share.bytes.fetch_add(bytes, Relaxed) == 0 {
            share.moved_ms.store(tracked.tracker.now_ms(), Relaxed);
        }
        let before = pile.bytes.fetch_add(bytes, Relaxed);
        if before <= pile.comfortable() && before + bytes > pile.comfortable() {
            tracked.tracker.crowded.notify_one();
        }
        self.bytes += bytes;
    }

    /// What was waited for has come; nothing is held any more.
    pub(crate) fn settle(&mut self) {
        let Self { tracked, wait, bytes } = self;
        if *bytes == 0 {
            return;
        }
        let (share, pile) = (tracked.share(*wait), tracked.tracker.pile(*wait));
        let held = share.bytes.fetch_sub(*bytes, Relaxed);
        let settled = share.settled.fetch_add(*bytes, Relaxed) + *bytes;
        // Whoever takes answers may leave all else lying.
        if *wait == Wait::Unfinished || settled >= held / MOVE_PART {
            share.settled.store(0, Relaxed);
            share.moved_ms.store(tracked.tracker.now_ms(), Relaxed);
        }
        let before = pile.bytes.fetch_sub(*bytes, Relaxed);
        if before >= pile.limit && before - *bytes < pile.limit {
            tracked.tracker.room.notify_one();
        }
        *bytes = 0;
    }
}

impl Drop for Held {
    fn drop(&mut self) {
        self.settle();
    }
}

#[cfg(test)]
#[path = "guests_tests.rs"]
mod tests;
