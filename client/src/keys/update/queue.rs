//! One client's updates of one key, and the task that runs their rounds.
//!
//! ```text
//! task:   load ──► invite 1 ──► invite 4 ──► invite 16 … ──► publish ──► verdicts
//! calls:              decide       decide       decide                      return, or queue again
//! ```
//!
//! A function may borrow from its caller, so it runs in the caller's task. The load and the publish run in a task of the
//! client, so that a caller that is dropped, or no longer polled, holds up no other.
//!
//! Invariant: the oldest call is invited first and alone. So it decides on stored records only, and no call is passed
//! over for ever because it can't share a publish.

use std::{
    collections::BTreeMap,
    sync::{
        Arc,
        atomic::{AtomicUsize, Ordering},
    },
    time::Duration,
};

use bytes::Bytes;
use parking_lot::Mutex;
use tokio::sync::{Notify, oneshot};

use super::{
    cache,
    known::{self, KnownHistory},
    pace::Pace,
    round::Round,
};
use crate::{
    error::KeyError,
    keys::{Condition, Keys, retry::Retry},
    runtime::task::Kind,
    time,
};

/// How long a round waits for the decisions of the invited calls.
const DECISION_TIME: Duration = Duration::from_millis(20);
/// The most calls that are invited at once. Those that find the round full were woken in vain.
const INVITATIONS_MAX: usize = 256;
/// A queue with a history above this size counts as in use for [`LINGER`] after its last call. A history that has
/// outgrown the cache would otherwise be loaded again after each short lull.
const LINGER_BYTES_MIN: usize = cache::BYTES_MAX / 16;
const LINGER: Duration = Duration::from_secs(1);

#[derive(Default)]
pub(super) struct KeyQueue {
    /// Apart from `state`, so that a new call does not wait for a running function.
    waiting: Mutex<Waiting>,
    pub(super) state: Mutex<State>,
    /// Notified when a call queues, or is done with its invitation.
    changed: Notify,
}

#[derive(Default)]
struct Waiting {
    /// By ticket, which is the order in which the calls began.
    calls: BTreeMap<u64, oneshot::Sender<Result<Invitation, KeyError>>>,
    next_ticket: u64,
    is_running: bool,
}

#[derive(Default)]
pub(super) struct State {
    pub(super) history: KnownHistory,
    /// The round that takes decisions now.
    pub(super) round: Option<Round>,
    pace: Pace,
}

/// Asks a call to decide. The round waits a while for it to be dropped.
pub(super) struct Invitation {
    queue: Arc<KeyQueue>,
    open_invitations: Arc<AtomicUsize>,
}

impl Drop for Invitation {
    fn drop(&mut self) {
        self.open_invitations.fetch_sub(1, Ordering::AcqRel);
        self.queue.changed.notify_one();
    }
}

impl KeyQueue {
    pub(super) fn take_ticket(&self) -> u64 {
        let mut waiting = self.waiting.lock();
        waiting.next_ticket += 1;
        waiting.next_ticket - 1
    }

    pub(super) fn is_running(&self) -> bool {
        self.waiting.lock().is_running
    }

    /// Queues a call. It gets an invitation, or the error of a load that began after the call did.
    pub(super) fn enter(
        self: &Arc<Self>,
        keys: &Keys,
        key: &Bytes,
        ticket: u64,
    ) -> oneshot::Receiver<Result<Invitation, KeyError>> {
        let (invite, invitation) = oneshot::channel();
        let mut waiting = self.waiting.lock();
        waiting.calls.insert(ticket, invite);
        let was_running = std::mem::replace(&mut waiting.is_running, true);
        drop(waiting);

        if was_running {
            self.changed.notify_one();
        } else {
            let rounds = Rounds { keys: keys.clone(), key: key.clone(), queue: self.clone(), has_ended: false };
            keys.topics.cluster.tasks.spawn(Kind::KeyCalls, rounds.run());
        }
        invitation
    }
}

/// The task of a queue. It runs while the queue has calls.
struct Rounds {
    keys: Keys,
    key: Bytes,
    queue: Arc<KeyQueue>,
    has_ended: bool,
}

impl Rounds {
    async fn run(mut self) {
        loop {
            let history_bytes = self.queue.state.lock().history.bytes();
            if history_bytes > LINGER_BYTES_MIN {
                time::timeout(LINGER, self.wait_for_call()).await.ok();
            }
            self.has_ended = self.end_if_idle();
            if self.has_ended {
                self.keys.topics.updates.note_rest((self.keys.topic.clone(), self.key.clone()), history_bytes);
                return;
            }

            let not_before = self.queue.state.lock().pace.not_before;
            if let Some(due) = not_before.filter(|due| *due > self.keys.topics.cluster.env.now()) {
                time::sleep_until(due).await;
            }
            let first_late_ticket = self.queue.waiting.lock().next_ticket;
            if let Err(error) = self.run_round(first_late_ticket).await {
                self.fail_calls(first_late_ticket, &error);
            }
        }
    }

    async fn wait_for_call(&self) {
        while self.queue.waiting.lock().calls.is_empty() {
            self.queue.changed.notified().await;
        }
    }

    fn end_if_idle(&self) -> bool {
        let mut waiting = self.queue.waiting.lock();
        while let Some(cancelled) = waiting.calls.first_entry().filter(|first| first.get().is_closed()) {
            cancelled.remove();
        }
        waiting.is_running = !waiting.calls.is_empty();
        !waiting.is_running
    }

    fn fail_calls(&self, first_late_ticket: u64, error: &KeyError) {
        let mut waiting = self.queue.waiting.lock();
        let late = waiting.calls.split_off(&first_late_ticket);
        for call in std::mem::replace(&mut waiting.calls, late).into_values() {
            call.send(Err(error.clone())).ok();
        }
    }

    /// Fails if the history can't be loaded.
    async fn run_round(&self, first_late_ticket: u64) -> Result<(), KeyError> {
        let env = &self.keys.topics.cluster.env;
        let began = env.now();
        let topic = Retry::new(&self.keys, "update a key").topic().await.map_err(KeyError::Failed)?;
        let anchor = self.queue.state.lock().history.anchor();
        let loaded = known::load(&self.keys, &self.key, anchor).await?;
        let version = {
            let mut state = self.queue.state.lock();
            state.history.extend(loaded);
            state.round = Some(Round::new(topic, self.key.clone(), first_late_ticket));
            let version = state.history.version();
            state.pace.note_loaded(version);
            version
        };

        self.collect_decisions().await;
        let Some(round) = self.take_round().filter(|round| !round.records.is_empty()) else { return Ok(()) };
        let result = self.keys.send_records(&round.records, vec![Condition::at(self.key.clone(), version)], None).await;
        match &result {
            Ok(stored) => self.queue.state.lock().pace.note_won(stored.version, began, env.now(), env.random()),
            Err(KeyError::Mismatch { .. }) => self.queue.state.lock().pace.note_lost(began, env.now(), env.random()),
            Err(_) => {}
        }
        round.finish(&result);
        Ok(())
    }

    /// Invites the waiting calls, until the round is full, all have decided, or the rest take too long.
    async fn collect_decisions(&self) {
        let env = &self.keys.topics.cluster.env;
        let open_invitations = Arc::new(AtomicUsize::new(0));
        let mut count = 1;
        let mut late_at = env.now() + DECISION_TIME;
        loop {
            // Read before the round's state, so that the state has the decisions of all who are done.
            let are_all_done = open_invitations.load(Ordering::Acquire) == 0;
            let (is_closed, is_empty) = match &self.queue.state.lock().round {
                Some(round) => (round.is_closed, round.records.is_empty()),
                None => return,
            };
            let now = env.now();
            let is_late = now >= late_at;
            // An empty round stays open, because a caller that is always slow would otherwise never decide.
            if is_closed || (is_late && !is_empty) {
                return;
            }

            if are_all_done || is_late {
                let has_invited = self.invite(count, &open_invitations);
                if has_invited {
                    count = (count * 4).min(INVITATIONS_MAX);
                    late_at = if is_empty { now + DECISION_TIME } else { late_at };
                } else if are_all_done {
                    return;
                }
            }

            let changed = self.queue.changed.notified();
            if now < late_at {
                time::timeout_at(late_at, changed).await.ok();
            } else {
                changed.await;
            }
        }
    }

    /// Invites the oldest calls. Returns whether there was one.
    fn invite(&self, count: usize, open_invitations: &Arc<AtomicUsize>) -> bool {
        let mut waiting = self.queue.waiting.lock();
        let has_calls = !waiting.calls.is_empty();
        for (_, call) in std::iter::from_fn(|| waiting.calls.pop_first()).take(count) {
            open_invitations.fetch_add(1, Ordering::AcqRel);
            call.send(Ok(Invitation { queue: self.queue.clone(), open_invitations: open_invitations.clone() })).ok();
        }
        has_calls
    }

    fn take_round(&self) -> Option<Round> {
        let mut state = self.queue.state.lock();
        state.history.forget_unstored();
        state.round.take()
    }
}

impl Drop for Rounds {
    /// If the runtime has ended, the calls learn of it from their closed channels.
    fn drop(&mut self) {
        if !self.has_ended {
            drop(self.take_round());
            let mut waiting = self.queue.waiting.lock();
            waiting.calls.clear();
            waiting.is_running = false;
        }
    }
}
