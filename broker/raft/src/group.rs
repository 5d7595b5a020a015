//! Starts a Raft group with its state machine on this node, and reads its applied state and its log. The rest of the
//! broker uses consensus only through [`Group`] and its [`GroupHandle`].

use std::{
    io,
    ops::Deref,
    sync::{Arc, atomic::AtomicU64},
    time::Duration,
};

use busbar_env::{StateStore, Tasks};
use busbar_planted::{Bug, planted};
use busbar_proto::{GroupId, LogIndex, NodeId};
use busbar_storage::{Entry, GroupLog, ReadError, ReadMode, ReaderState};
use bytes::Bytes;
use futures::future::BoxFuture;
use openraft::Raft;

use super::{
    adapter::{
        applied_machine::{AppliedMachine, Applier},
        convert,
        executor::Executor,
        log_store::LogStore,
        read_retry::ReadRetry,
        state_machine::{StateMachine, StateMachineParts},
    },
    control::{ControlParts, RaftControl},
    core_handle::CoreHandle,
    handle::GroupHandle,
    leadership::LeadershipWatch,
    machine::Machine,
    network::{Links, client::NetworkFactory},
    recovery::{fatal::FailureReason, rollback::catch_up},
    registry::Registry,
    types::{GroupError, RaftTiming},
    workarounds,
};

/// How long the start of a group waits for the end of its log to become durable.
const DURABLE_TIMEOUT: Duration = Duration::from_secs(5);

/// The dependencies and settings of a group.
pub struct GroupOptions {
    pub id: GroupId,
    /// This node.
    pub node: NodeId,
    pub log: GroupLog,
    /// The store for the group's checkpoints.
    pub store: Arc<dyn StateStore>,
    /// The links to the group's peers.
    pub links: Arc<Links>,
    /// The registry in which the peer server finds the group.
    pub registry: Arc<Registry>,
    /// Election timing.
    pub timing: RaftTiming,
    /// The owner of the group's background tasks.
    pub tasks: Tasks,
    /// Acknowledge from memory instead of after the fsync.
    pub lazy: bool,
}

/// One entry with records, as stored.
#[derive(Clone, Debug)]
pub struct StoredEntry {
    pub index: LogIndex,
    /// The entry's summary.
    pub head: Bytes,
    /// The entry's records.
    pub body: Bytes,
    /// Where the body is in the payload of the local log's entry, if that is known.
    pub body_start: Option<usize>,
}

/// A Raft group on this node with the state machine `M`. It derefs to [`GroupHandle`] for operations that do not need
/// the machine.
pub struct Group<M> {
    handle: GroupHandle,
    machine: Arc<AppliedMachine<M>>,
}

impl<M> Deref for Group<M> {
    type Target = GroupHandle;

    fn deref(&self) -> &GroupHandle {
        &self.handle
    }
}

impl<M: Machine> Group<M> {
    /// Opens the group's log and state and starts its Raft core. Not cancel safe.
    pub async fn start(options: GroupOptions, machine: M) -> Result<Self, GroupError> {
        let machine = Arc::new(AppliedMachine::new(machine));
        let handle = start_core(options, machine.clone(), M::is_tombstone_horizon).await?;
        Ok(Self { handle, machine })
    }

    pub fn machine(&self) -> &Arc<AppliedMachine<M>> {
        &self.machine
    }

    /// Reads the applied entries with records, starting at `from`, up to `max_bytes` but at least one entry. Also
    /// returns the index at which to continue. Cancel safe.
    pub async fn read_records(
        &self,
        from: LogIndex,
        max_bytes: usize,
    ) -> Result<(Vec<StoredEntry>, LogIndex), ReadError> {
        self.read_records_to(from, self.machine.applied().at.index.next(), max_bytes).await
    }

    /// Like [`Group::read_records`], but stops before `end`. All entries before `end` must be applied.
    pub async fn read_records_to(
        &self,
        from: LogIndex,
        end: LogIndex,
        max_bytes: usize,
    ) -> Result<(Vec<StoredEntry>, LogIndex), ReadError> {
        let entries = self.log().read(from.get(), self.read_end(end), max_bytes, ReadMode::Full).await?;
        Ok(with_records(from, entries))
    }

    /// Like [`Group::read_records_to`], for a consumer. See [`GroupLog::read_in_order`].
    pub async fn read_records_in_order(
        &self,
        from: LogIndex,
        end: LogIndex,
        max_bytes: usize,
        reader: &mut ReaderState,
    ) -> Result<(Vec<StoredEntry>, LogIndex), ReadError> {
        let entries = self.log().read_in_order(from.get()..self.read_end(end), max_bytes, reader).await?;
        Ok(with_records(from, entries))
    }

    fn read_end(&self, end: LogIndex) -> u64 {
        // A deliberate bug for the simulator's self-test.
        if planted(Bug::ReadUncommitted) {
            return end.get().max(self.log().state().last.map_or(0, |last| last.index + 1));
        }
        end.get()
    }

    /// The summary of the entry at `index`. `None` for openraft's blank and membership entries. Cancel safe.
    pub async fn head_at(&self, index: LogIndex) -> Result<Option<Bytes>, ReadError> {
        let entries = self.log().read(index.get(), index.get() + 1, 0, ReadMode::HeadOnly).await?;
        Ok(entries.into_iter().find(|entry| convert::is_normal(entry.kind)).map(|entry| entry.payload))
    }

    /// The mark of the last applied entry. For a partition, this is the high watermark.
    pub fn mark(&self) -> u64 {
        self.machine.mark()
    }
}

/// Starts and registers the group's core. This function is neither generic nor an `async fn`, or each crate that starts
/// a group would compile openraft's core.
fn start_core(
    options: GroupOptions,
    applier: Arc<dyn Applier>,
    is_horizon: fn(&[u8]) -> bool,
) -> BoxFuture<'static, Result<GroupHandle, GroupError>> {
    Box::pin(async move {
        let GroupOptions { id, node, log, store, links, registry, timing, tasks, lazy } = options;
        let failed = |message: String| GroupError { group: id, message };
        wait_until_durable(&log).await.map_err(|error| failed(error.to_string()))?;

        // A replica may lack entries that it has acknowledged: if an earlier log of the group was removed here, which
        // leaves a tombstone, or if the node was restored from an older copy. Such a replica must not campaign yet.
        let replica_tombstone = log.replica_tombstone();
        let rollback = links.rollback().clone();
        let is_in_doubt = catch_up::prepare(&rollback, id, &log);
        let may_campaign = replica_tombstone.is_none() && !is_in_doubt;
        let config = timing.to_config(format!("group-{id}"), may_campaign);
        let config = config.map_err(|error| failed(error.to_string()))?;

        // The state machine and the log store share the count of records, which entries without records inherit.
        let mark_floor = Arc::new(AtomicU64::new(0));
        let parts =
            StateMachineParts { group: id, store: store.clone(), log: log.clone(), tasks, applier: applier.clone() };
        let machine = StateMachine::open(parts, mark_floor.clone()).await.map_err(|error| failed(error.to_string()))?;

        let read_retry = ReadRetry::disabled();
        let log_store = LogStore::new(log.clone(), mark_floor, lazy, read_retry.clone());
        let checkpoints = machine.checkpoints();
        let exited = machine.exited();

        let executor = Executor::default();
        let flush_gate = log_store.flush_gate.clone();
        let mut network = NetworkFactory::new(id, links, Some(checkpoints.clone()));
        network.flush_gate = flush_gate.clone();
        network.ends = log_store.ends.clone();
        let followers = network.followers.clone();

        let raft = executor.scope(Raft::new(node.get(), config, network, log_store, machine)).await;
        let raft = raft.map_err(|fatal| failed(fatal.to_string()))?;
        read_retry.enable();
        workarounds::wait_for_metrics(&raft).await.map_err(failed)?;

        if lazy {
            // A group that acknowledges from memory stores no commit index, so the log must be told again which entries
            // may leave the journal. The follower of an idle leader would otherwise keep them there permanently.
            let applied = applier.applied_index().get();
            if applied > 0 {
                log.allow_retire_to(applied);
            }
        }

        let core = CoreHandle::new(raft.clone(), executor, exited);
        let conflicts = registry.conflicts().clone();
        let parts = ControlParts { core, log: log.clone(), lazy, replica_tombstone, rollback, conflicts, is_horizon };
        let control = Arc::new(RaftControl::new(parts));
        registry.insert(id, control.clone());

        let leadership = LeadershipWatch::new(node, &control.core);
        Ok(GroupHandle {
            id,
            node,
            raft,
            leadership,
            control,
            followers,
            flush_gate,
            applier,
            checkpoints,
            log,
            store,
            registry,
            read_retry,
            failure: FailureReason::default(),
        })
    })
}

/// Waits until the whole log is durable. openraft assumes that it is, and the leader would rely on that. But when a
/// failed core is restarted, its last writes may not have reached the disk yet.
async fn wait_until_durable(log: &GroupLog) -> io::Result<()> {
    let Some(last) = log.state().last else { return Ok(()) };
    let durable = tokio::time::timeout(DURABLE_TIMEOUT, log.wait_durable(last.index)).await;
    let timed_out =
        || io::Error::new(io::ErrorKind::TimedOut, "the end of the log is not durable yet: is the disk full?");
    durable.unwrap_or_else(|_| Err(timed_out()))
}

/// The entries with records among those that were read from `from`, and the index at which to continue.
fn with_records(from: LogIndex, entries: Vec<Entry>) -> (Vec<StoredEntry>, LogIndex) {
    let next = entries.last().map_or(from, |last| LogIndex::new(last.index).next());
    let records = entries.into_iter().filter_map(|entry| {
        let mut body = entry.payload;
        let is_normal = convert::is_normal(entry.kind) && entry.head_len as usize <= body.len();
        is_normal.then(|| {
            let head = body.split_to(entry.head_len as usize);
            StoredEntry { index: LogIndex::new(entry.index), body_start: Some(head.len()), head, body }
        })
    });
    (records.collect(), next)
}
