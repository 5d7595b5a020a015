//! Share sessions. A member has one on each node that it fetches from, and the member's leases on that node end with
//! the session.
//!
//! Invariant: the connection that opened a session ends it, unless another connection has replaced it.
//!
//! A queue with key order ends the leases early only if the member `has_stopped`, that is, has closed the session
//! itself. Otherwise two members could process one key at once.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering},
    },
};

use busbar_broker::service::{Broker, queues::Worker};
use busbar_kafka::ErrorCode;
use busbar_machine::group::PartitionKey;
use busbar_proto::{GroupName, limits};
use parking_lot::Mutex;
use tokio::sync::{OwnedSemaphorePermit, watch};

use super::Failure;

/// The epochs of the requests that open and close a session.
pub(super) const INITIAL_EPOCH: i32 = 0;
pub(super) const FINAL_EPOCH: i32 = -1;
/// A client has one session. A proxy may carry several.
const SESSIONS_PER_CONNECTION_MAX: usize = 16;

/// The group and the member.
type Key = (GroupName, Arc<str>);

struct Session {
    connection: u64,
    worker: Worker,
    next_epoch: i32,
    partitions: BTreeSet<PartitionKey>,
    /// The session and each of its partitions count as a subscription.
    permit: OwnedSemaphorePermit,
    /// Dropping this sender ends a request that waits for records.
    ended: watch::Sender<()>,
}

/// The sessions of a node.
#[derive(Default)]
pub(in crate::kafka) struct Sessions {
    open: Mutex<BTreeMap<Key, Session>>,
    next_connection: AtomicU64,
}

/// What a request changes about the partitions of its session.
#[derive(Default)]
pub(super) struct Update {
    pub(super) added: Vec<PartitionKey>,
    pub(super) forgotten: Vec<PartitionKey>,
}

/// A session as one request finds it.
pub(super) struct Current {
    pub(super) partitions: Vec<PartitionKey>,
    /// A channel that closes when the session ends.
    pub(super) ended: watch::Receiver<()>,
}

/// One connection's access to the sessions. Dropping this value ends the sessions that the connection has opened.
pub(in crate::kafka) struct ConnectionSessions {
    all: Arc<Sessions>,
    broker: Arc<Broker>,
    connection: u64,
    opened: BTreeSet<Key>,
}

impl ConnectionSessions {
    pub(in crate::kafka) fn new(all: Arc<Sessions>, broker: Arc<Broker>) -> Self {
        Self { connection: all.next_connection.fetch_add(1, Ordering::Relaxed), all, broker, opened: BTreeSet::new() }
    }

    /// Opens a session, or checks a request's epoch and counts it. A refused request changes nothing.
    pub(super) fn begin(&mut self, worker: &Worker, epoch: i32, update: Update) -> Result<Current, Failure> {
        if epoch == INITIAL_EPOCH {
            return self.open_session(worker, update);
        }

        let key = key(worker);
        let mut open = self.all.open.lock();
        let session = open.get_mut(&key).ok_or_else(not_found)?;
        if epoch == FINAL_EPOCH {
            // The last request fetches nothing. The caller closes the session after the acknowledgements.
            return Ok(Current { partitions: Vec::new(), ended: session.ended.subscribe() });
        }
        if epoch != session.next_epoch {
            let message = format!("the share session is at epoch {}", session.next_epoch);
            return Err(Failure::new(ErrorCode::INVALID_SHARE_SESSION_EPOCH, message));
        }
        session.advance(&self.broker, update)
    }

    /// Opens a session on this connection. It replaces any session that the member has on this node.
    fn open_session(&mut self, worker: &Worker, update: Update) -> Result<Current, Failure> {
        let key = key(worker);
        let all = self.all.clone();
        let mut open = all.open.lock();

        // Sessions that have ended, or that another connection has replaced, do not count against the limit.
        self.opened.retain(|key| open.get(key).is_some_and(|session| session.connection == self.connection));
        if self.opened.len() >= SESSIONS_PER_CONNECTION_MAX && !self.opened.contains(&key) {
            return Err(limit_reached(format!("a connection may have {SESSIONS_PER_CONNECTION_MAX} share sessions")));
        }

        let mut session = Session {
            connection: self.connection,
            worker: worker.clone(),
            next_epoch: INITIAL_EPOCH,
            partitions: BTreeSet::new(),
            permit: self.broker.fetch.admit_many(1).map_err(|refusal| limit_reached(refusal.message))?,
            ended: watch::Sender::new(()),
        };
        let current = session.advance(&self.broker, update)?;

        if let Some(replaced) = open.insert(key.clone(), session) {
            let has_stopped = false;
            self.broker.queues.end_session(&replaced.worker, has_stopped);
        }
        self.opened.insert(key);
        Ok(current)
    }

    /// Ends a session at its member's request.
    pub(super) fn close(&self, worker: &Worker, current: &Current) {
        let mut open = self.all.open.lock();
        // A closed channel means that the session was replaced or ended meanwhile.
        if current.ended.has_changed().is_ok() {
            open.remove(&key(worker));
            let has_stopped = true;
            self.broker.queues.end_session(worker, has_stopped);
        }
    }

    /// Ends the sessions that this connection has opened. Their members may still be at work.
    pub(in crate::kafka) fn abandon(&mut self) {
        for key in std::mem::take(&mut self.opened) {
            let mut open = self.all.open.lock();
            if open.get(&key).is_some_and(|session| session.connection == self.connection)
                && let Some(session) = open.remove(&key)
            {
                let has_stopped = false;
                self.broker.queues.end_session(&session.worker, has_stopped);
            }
        }
    }
}

impl Drop for ConnectionSessions {
    fn drop(&mut self) {
        self.abandon();
    }
}

impl Session {
    /// Applies a request's changes to the partitions, keeping a permit for each, and moves to the next epoch.
    fn advance(&mut self, broker: &Broker, Update { added, forgotten }: Update) -> Result<Current, Failure> {
        let new: BTreeSet<PartitionKey> = added.into_iter().filter(|key| !self.partitions.contains(key)).collect();
        if self.partitions.len() + new.len() > limits::GROUP_PARTITIONS_MAX {
            return Err(limit_reached(format!("a share session may have {} partitions", limits::GROUP_PARTITIONS_MAX)));
        }

        let permit = broker.fetch.admit_many(new.len()).map_err(|refusal| limit_reached(refusal.message))?;
        self.permit.merge(permit);
        self.partitions.extend(new);

        let mut removed = 0;
        for key in &forgotten {
            if self.partitions.remove(key) {
                removed += 1;
            }
        }
        drop(self.permit.split(removed));

        self.next_epoch = self.next_epoch.checked_add(1).unwrap_or(1);
        Ok(Current { partitions: self.partitions.iter().copied().collect(), ended: self.ended.subscribe() })
    }
}

fn key(worker: &Worker) -> Key {
    (worker.group.clone(), worker.id.clone())
}

pub(super) fn not_found() -> Failure {
    Failure::new(ErrorCode::SHARE_SESSION_NOT_FOUND, "the member has no share session on this node")
}

fn limit_reached(message: String) -> Failure {
    Failure::new(ErrorCode::SHARE_SESSION_LIMIT_REACHED, message)
}
