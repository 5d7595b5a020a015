//! Detects a rollback: this node's data directory was restored from an older copy, such as a backup or the snapshot of
//! a virtual machine. Its replicas have then forgotten votes and acknowledgements on which their groups rely. See
//! docs/internals/decisions/0029.
//!
//! A replica is *in doubt* while it may lack a vote or an entry that it has acknowledged.
//!
//! There are two detectors, and either one puts every replica of the node in doubt:
//! * A peer remembers a higher counter of this node than the node has stored ([`state`]). The peer says so in the
//!   handshake, before any vote can cross the connection.
//! * A leader names an entry that this replica has acknowledged and no longer has ([`catch_up`]).
//!
//! ```text
//!   Surveying ── the other voters tell their terms and log ends ──▶ CatchingUp ── the log is that long ──▶ Current
//!   (no votes, no acknowledgements)                 (no campaigns, no votes for shorter logs)
//! ```

pub(crate) mod catch_up;
mod file;
pub(crate) mod missed_tombstones;
mod state;

use std::{
    path::Path,
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
    },
    time::Duration,
};

use busbar_peer as wire;
use busbar_proto::{GroupId, NodeId};
use busbar_storage::{LogEngine, vfs::Vfs};
use parking_lot::Mutex;
use tokio::sync::Notify;

pub use self::state::Phase;
use self::{
    file::CounterFiles,
    state::{Received, State},
};
use busbar_env::Tasks;

use crate::network::Links;

/// How often the counters advance while the log is written. A peer can miss a rollback by less than this time.
const ADVANCE_INTERVAL: Duration = Duration::from_secs(1);

/// What a node knows about rollbacks of its data directory.
#[derive(Debug, Default)]
pub struct Rollback {
    state: Mutex<State>,
    /// Whether any replica is in doubt. Appends check this without the lock.
    is_active: AtomicBool,
    must_save: Notify,
    activated: Notify,
}

impl Rollback {
    /// Reads the stored state from the log's directory, and starts the task that keeps it current. Call it before
    /// the first handshake.
    pub fn start(links: &Arc<Links>, files: Arc<dyn Vfs>, dir: &Path, engine: &LogEngine, tasks: &Tasks) {
        let (counter_files, stored) = CounterFiles::open(files, dir);
        let rollback = links.rollback().clone();
        rollback.update(|state| *state = State::new(stored));
        if rollback.is_active() {
            tracing::warn!("this node was restored from an older copy, and some replicas have not caught up yet");
        }
        tasks.spawn_until_done(rollback.keep_saved(counter_files, engine.clone(), links.clone(), tasks.clone()));
    }

    /// The counters to send to `peer`.
    pub(crate) fn counters_for(&self, peer: NodeId) -> Option<wire::Counters> {
        Some(self.state.lock().counters_for(peer))
    }

    /// Handles the counters in the hello of a peer that was accepted.
    pub(crate) fn receive_hello(&self, hello: &wire::Hello) {
        let peer = NodeId::new(hello.node);
        self.state.lock().record_connection(peer);
        self.receive(peer, hello.counters);
    }

    /// Handles the counters in a heartbeat.
    pub fn receive(&self, peer: NodeId, counters: Option<wire::Counters>) {
        let Some(counters) = counters else { return };
        match self.update(|state| state.receive(peer, counters)) {
            Received::Nothing => {}
            Received::MustSave => self.must_save.notify_one(),
            Received::Rollback => self.announce(peer, "remembers a later state of this node"),
        }
    }

    fn announce(&self, peer: NodeId, evidence: &str) {
        tracing::warn!(
            "this node's data went back to an older state, as after a restore from a backup or a snapshot: node {peer} \
             {evidence}. Its replicas do not vote until they have caught up"
        );
        self.must_save.notify_one();
    }

    /// Whether any replica is in doubt.
    pub fn is_active(&self) -> bool {
        self.is_active.load(Ordering::Acquire)
    }

    /// Waits until a replica is in doubt. For one waiter. Cancel safe.
    pub async fn wait_active(&self) {
        while !self.is_active() {
            self.activated.notified().await;
        }
    }

    pub fn phase(&self, group: GroupId) -> Phase {
        if self.is_active() { self.state.lock().phase(group) } else { Phase::Current }
    }

    /// Whether a peer was restored while this node was down.
    pub(crate) fn has_restored_peer(&self) -> bool {
        self.state.lock().has_restored_peer
    }

    /// A number that grows with each detected rollback and each [`Rollback::end_doubt`]. A conclusion about a replica
    /// holds only within one epoch.
    pub fn epoch(&self) -> u64 {
        self.state.lock().epoch()
    }

    /// Whether every group is in doubt, because the node does not know yet which ones existed before the rollback.
    pub fn doubts_all_groups(&self) -> bool {
        self.state.lock().doubts_all_groups()
    }

    /// Limits the doubt to the groups in `local`, and to later replicas of groups up to `newest`.
    ///
    /// Called once the catalog is current, and so tells which groups exist. Otherwise one replica that can't catch up
    /// would put all others in doubt again after each restart.
    pub fn limit_to(&self, epoch: u64, newest: GroupId, local: impl IntoIterator<Item = GroupId>) {
        self.update(|state| state.limit_to(epoch, newest, local));
    }

    /// Lets all replicas vote with the logs that they have.
    pub fn end_doubt(&self) {
        self.update(State::end_doubt);
        self.must_save.notify_one();
    }

    /// Forgets the groups that are no longer on this node.
    pub fn retain(&self, is_local: impl Fn(GroupId) -> bool) {
        self.update(|state| state.retain(is_local));
    }

    fn update<T>(&self, change: impl FnOnce(&mut State) -> T) -> T {
        let mut state = self.state.lock();
        let result = change(&mut state);
        let is_active = state.is_active();
        let was_active = self.is_active.swap(is_active, Ordering::AcqRel);
        if is_active && !was_active {
            self.activated.notify_one();
        }
        result
    }

    /// Advances and saves the counters until the node stops. After a failed write the peers keep getting the last
    /// saved values, so a full disk only delays detection.
    async fn keep_saved(self: Arc<Self>, files: CounterFiles, engine: LogEngine, links: Arc<Links>, tasks: Tasks) {
        let files = Arc::new(Mutex::new(files));
        let mut ticker = tokio::time::interval(ADVANCE_INTERVAL);
        ticker.set_missed_tick_behavior(tokio::time::MissedTickBehavior::Delay);
        let mut frames = 0;
        let mut has_failed = false;

        loop {
            let is_last = tokio::select! {
                biased;
                () = tasks.cancelled() => true,
                _ = ticker.tick() => {
                    let written = engine.stats().frames;
                    let previous = std::mem::replace(&mut frames, written);
                    if previous != written {
                        self.state.lock().record_log_write();
                    }
                    false
                }
                () = self.must_save.notified(), if !has_failed => false,
            };

            let changed = self.state.lock().prepare_save();
            if let Some(stored) = changed {
                let files = files.clone();
                let copy = stored.clone();
                let saved = tasks.spawn_blocking(move || files.lock().save(&copy)).await;
                let saved = saved.unwrap_or_else(|error| Err(std::io::Error::other(error)));
                match &saved {
                    Ok(()) => {
                        self.state.lock().record_saved(stored);
                        // A heartbeat carries the saved counters. A peer detects only a rollback to before a value that
                        // it has received, so the new values go out at once.
                        links.send_heartbeat(wire::Beat::default());
                    }
                    Err(error) if !has_failed => tracing::warn!(%error, "can't save the rollback counters; retrying"),
                    Err(_) => {}
                }
                has_failed = saved.is_err();
            }

            if is_last {
                return;
            }
        }
    }
}
