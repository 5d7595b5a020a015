//! Tests a replica on a real Raft core and a real log engine, with in-memory files. The log makes progress only inside
//! [`World::driven`].

/// Makes two tests of each case, one for each layout. A case takes the number of partitions in the group.
macro_rules! test_both_layouts {
    ($($case:ident),+ $(,)?) => {
        $(mod $case {
            #[tokio::test]
            async fn own() {
                super::$case(1).await;
            }

            #[tokio::test]
            async fn shared() {
                super::$case(2).await;
            }
        })+
    };
}

mod compaction;
mod conditions;
mod due_index;
mod erasure;
mod isolation;
mod key_expiry;
mod key_index;
mod log;
mod markers;
mod pipelining;
mod read_paths;
mod records;
mod shared;
mod timestamps;

use std::{
    path::{Path, PathBuf},
    sync::Arc,
    time::Duration,
};

use busbar_machine::{
    catalog::{FeatureLevel, TopicConfig},
    partition::{self, BatchSummary, EntryHead, SetMachine},
};
use busbar_proto::{
    GroupId, LogIndex, NodeId, Offset, PartitionId, ProducerEpoch, ProducerId, Reason, TopicId,
    batch::{self, BatchBuilder, BatchOptions, NO_HEADERS, ProducerState},
};
use busbar_storage::{
    LogEngine, LogOptions, Threading,
    sim::{SimVfs, entries::entries},
};
use bytes::Bytes;
use tokio::sync::{Semaphore, oneshot};

use super::{
    BatchOpener, Claims, InflightLimiter, PartitionSet, PublishBatch, PublishResult, Replica, SetOptions, Stored,
    log::entry,
};
use crate::{
    admission::disk_space::DiskSpace,
    env::{SystemClock, Tasks, Tcp, bucket::NoBuckets, state::MemoryState},
    raft::{
        Applied, Group, GroupOptions, Proposal, RaftTiming, Registry,
        network::{AddressBook, Identity, Links},
    },
    remote::RemoteStore,
};

const SMALL_CACHE_BYTES: usize = 16 << 10;
const NODE: NodeId = NodeId::new(1);

/// No producer has a name.
struct NoClaims;

impl Claims for NoClaims {
    fn replaced_by(&self, _: ProducerId, _: ProducerEpoch) -> Option<ProducerEpoch> {
        None
    }
}

struct World {
    files: SimVfs,
    engine: LogEngine,
    state: Arc<MemoryState>,
    keys: key_index::Stores,
    tasks: Tasks,
    replica: Arc<Replica>,
}

impl World {
    /// Starts a single replica and waits until it is the leader.
    async fn start(config: TopicConfig) -> Self {
        Self::with_journal(config, 64 << 10).await
    }

    /// Like [`Self::start`], with the replica as the first of this many partitions in its group.
    async fn among(partitions: u32) -> Self {
        Self::with_partitions(TopicConfig::default(), 64 << 10, partitions).await
    }

    /// Like [`Self::start`], with the given journal file size.
    async fn with_journal(config: TopicConfig, file_bytes: u64) -> Self {
        Self::with_partitions(config, file_bytes, 1).await
    }

    /// Like [`Self::with_journal`], with the replica as the first of this many partitions in its group.
    async fn with_partitions(config: TopicConfig, file_bytes: u64, partitions: u32) -> Self {
        // The tests of shared groups must reach the files.
        let tail_cache_bytes = if partitions > 1 { SMALL_CACHE_BYTES } else { LogOptions::default().tail_cache_bytes };
        Self::with_cache(config, file_bytes, partitions, tail_cache_bytes).await
    }

    /// Like [`Self::among`], but entries soon leave the tail cache in either layout.
    async fn with_small_cache(partitions: u32) -> Self {
        Self::with_cache(TopicConfig::default(), 64 << 10, partitions, SMALL_CACHE_BYTES).await
    }

    async fn with_cache(config: TopicConfig, file_bytes: u64, partitions: u32, tail_cache_bytes: usize) -> Self {
        let small = LogOptions { file_bytes, files_max: 4, segment_bytes: 64 << 10, ..LogOptions::default() };
        let options = LogOptions { threading: Threading::Manual, tail_cache_bytes, ..small };
        // Small batches take the paths of large ones too.
        let options = LogOptions { pinned_bytes_min: 1, direct_io: true, direct_run_bytes: 1, ..options };
        let files = SimVfs::new();
        let (engine, _) = LogEngine::open(Arc::new(files.clone()), Path::new("/log"), options).unwrap();
        let tasks = Tasks::new();
        let state = Arc::new(MemoryState::default());
        let keys = key_index::Stores::new(&tasks);
        let replica = Self::open(&engine, &state, &keys, &tasks, config, partitions).await;
        let world = Self { files, engine, state, keys, tasks, replica };
        world.driven(world.replica.group().initialize([NODE])).await.unwrap();
        world.driven(world.wait_until_leader()).await;
        world
    }

    async fn open(
        engine: &LogEngine,
        state: &Arc<MemoryState>,
        keys: &key_index::Stores,
        tasks: &Tasks,
        config: TopicConfig,
        partitions: u32,
    ) -> Arc<Replica> {
        let identity = Arc::new(Identity::new("test".into(), String::new(), NODE));
        let addresses = Arc::new(AddressBook::default());
        let deadline = Duration::from_secs(1);
        let options = GroupOptions {
            id: GroupId::new(7),
            node: NODE,
            log: engine.group(busbar_storage::GroupId(7)).unwrap(),
            store: state.clone(),
            links: Arc::new(Links::new(identity, addresses, Arc::new(Tcp), tasks.child(), deadline)),
            registry: Arc::new(Registry::default()),
            timing: RaftTiming { heartbeat_ms: 20, election_min_ms: 100, election_max_ms: 200 },
            tasks: tasks.child(),
            lazy: false,
        };
        let set = PartitionSet::start(SetOptions {
            topic: TopicId::from_bytes([1; 16]),
            topic_partitions: partitions,
            partitions: (0..partitions).map(PartitionId::new).collect(),
            group: Group::start(options, SetMachine::new()).await.unwrap(),
            config,
            remote_dir: RemoteStore::new(
                Arc::new(NoBuckets),
                &Default::default(),
                Arc::new(SystemClock),
                tasks.child(),
            )
            .root(""),
            config_changed: false,
            has_quota: false,
            store: state.clone(),
            key_store: keys.store.clone(),
            disk: Arc::new(DiskSpace::new(engine.clone(), Arc::new(SystemClock))),
            clock: Arc::new(SystemClock),
            claims: Arc::new(NoClaims),
            level: Arc::new(|| FeatureLevel::LATEST),
            tasks: tasks.child(),
            node_budget: Arc::new(Semaphore::new(8 << 20)),
            node_budget_bytes: 8 << 20,
            inflight: InflightLimiter::default(),
            opener: BatchOpener::new(crate::admission::unpacker::Unpacker::new(
                tasks.child(),
                crate::config::Config::default().budgets().opened,
            )),
            metrics: crate::telemetry::Metrics::new(Arc::new(SystemClock)).partition(TopicId::from_bytes([1; 16])),
            budget_bytes: 1 << 20,
        });
        set.replicas().remove(0)
    }

    /// Starts the replica again, which then leads in a new term.
    async fn restart(&mut self) {
        let set = self.replica.set();
        self.driven(set.stop(false)).await;
        let opened =
            Self::open(&self.engine, &self.state, &self.keys, &self.tasks, set.config(), set.partitions().len() as u32);
        self.replica = self.driven(opened).await;
        self.driven(self.wait_until_leader()).await;
    }

    async fn wait_until_leader(&self) {
        let group = self.replica.group();
        let mut leadership = group.watch_leadership();
        while !leadership.current().is_self {
            assert!(leadership.changed().await);
        }
        let mut applied = group.machine().watch();
        let term = leadership.current().term;
        assert!(applied.wait_for(|state| state.at.term == term).await.is_ok());
    }

    /// Awaits `future` while driving the log engine.
    async fn driven<T>(&self, future: impl Future<Output = T>) -> T {
        tokio::pin!(future);
        loop {
            tokio::select! {
                biased;
                done = &mut future => return done,
                () = tokio::task::yield_now() => self.engine.drive(),
            }
        }
    }

    /// Publishes one record.
    async fn publish(&self, value: &[u8]) -> oneshot::Receiver<PublishResult> {
        self.publish_batch(batch_of(value)).await
    }

    async fn publish_batch(&self, batch: Bytes) -> oneshot::Receiver<PublishResult> {
        Self::publish_to(&self.replica, batch).await
    }

    async fn publish_to(replica: &Replica, batch: Bytes) -> oneshot::Receiver<PublishResult> {
        let (respond, response) = oneshot::channel();
        let digest = Bytes::new();
        let keys = Bytes::new();
        let request = PublishBatch {
            scan: None,
            batch: batch.into(),
            digest,
            keys,
            deadline_unix_ms: None,
            blocks_other_partitions: false,
            precondition: None,
            transaction: None,
        };
        replica.publish(request, Box::new(move |result| drop(respond.send(result)))).await;
        response
    }

    /// Stores one record with the given timestamp.
    async fn store(&self, time_ms: i64, value: &[u8]) -> Stored {
        self.driven(async { self.publish_batch(batch_at(time_ms, value)).await.await }).await.unwrap().unwrap()
    }

    /// Proposes an entry that is rejected at apply, as if the leader's earlier entries had failed. Returns its index.
    async fn propose_rejected(&self, batch: Bytes) -> u64 {
        self.propose_rejected_at(Offset::new(900), batch).await
    }

    /// Like [`Self::propose_rejected`], with the offset that the batch claims.
    async fn propose_rejected_at(&self, offset: Offset, batch: Bytes) -> u64 {
        let group = self.replica.group();
        let set_size = self.replica.set().partitions().len() as u32;
        let header = batch::verify(&batch, batch.len()).unwrap();
        let batches = vec![BatchSummary::of(&header, offset)];
        let head = EntryHead::Batches { epoch: group.leadership().term, stamped_ms: 0, batches };
        let mut batch = batch.to_vec();
        batch::stamp(&mut batch, offset, 0);
        let entry =
            entry::assemble(set_size, vec![(self.replica.slot(), head)], |_, out| out.extend_from_slice(&batch));
        let mark = group.mark().max(offset.get()) + 1;
        let time_ms = header.max_timestamp_ms;
        let proposal = Proposal { mark, time_ms, head_len: entry.head_len, payload: entry.bytes };
        let applied = self.driven(group.propose(proposal)).await.unwrap();
        let Applied::Partition(applied) = applied else { panic!("{applied:?}") };
        assert!(matches!(applied.sections[..], [partition::Applied::Rejected(_)]), "{applied:?}");
        group.machine().applied().at.index.get()
    }

    /// The first entry that retention keeps.
    async fn first_needed(&self) -> Option<LogIndex> {
        self.replica.log().first_needed(self.replica.group().machine().applied().at.index).await.unwrap()
    }

    /// Stores records with the given timestamp until `count` segments are sealed.
    async fn fill_segments(&self, time_ms: i64, count: usize) {
        let log = self.replica.group().log();
        while log.oldest_segments().iter().filter(|segment| segment.sealed).count() < count {
            self.store(time_ms, &[7; 8 << 10]).await;
        }
    }

    async fn stop(self) {
        self.driven(self.replica.set().stop(false)).await;
        self.tasks.shutdown(Duration::from_secs(5)).await;
        self.engine.close();
    }
}

fn batch_of(value: &[u8]) -> Bytes {
    batch_at(1_000, value)
}

fn batch_at(time_ms: i64, value: &[u8]) -> Bytes {
    let mut builder = BatchBuilder::new(BatchOptions::default());
    builder.push(time_ms, None, Some(value), NO_HEADERS).unwrap();
    builder.build(ProducerState::NONE)
}

/// Otherwise the producer would wait until its own timeout.
#[tokio::test]
async fn a_publish_in_flight_gets_a_response_when_its_replica_is_cancelled() {
    let world = World::start(TopicConfig::default()).await;
    let log = world.replica.group().log().clone();
    let before = log.state().last;
    let response = world.publish(b"x").await;
    while log.state().last == before {
        tokio::task::yield_now().await;
    }
    world.tasks.cancel();
    let refusal = response.await.expect("a response").unwrap_err();
    assert_eq!(refusal.reason, Reason::OutcomeUnknown, "the entry is in the log but not durable");
    world.stop().await;
}

/// Otherwise each would block its stream for seconds, including the publishes to other partitions.
#[tokio::test]
async fn publishes_to_a_stalled_partition_are_refused_without_a_wait() {
    let world = World::with_journal(TopicConfig::default(), 4 << 20).await;
    let mut in_flight = Vec::new();
    let refusal = loop {
        let mut response = world.publish(&[7; 8 << 10]).await;
        match response.try_recv() {
            Ok(result) => break result.unwrap_err(),
            Err(_) => in_flight.push(response),
        }
    };
    assert_eq!(refusal.reason, Reason::Overloaded, "{refusal}");
    assert!(refusal.retry_after.is_some());
    let more = async {
        for _ in 0..100 {
            assert_eq!(world.publish(&[7; 8 << 10]).await.await.unwrap().unwrap_err().reason, Reason::Overloaded);
        }
    };
    // On paused time only waits count, however slow the machine is.
    tokio::time::pause();
    tokio::time::timeout(Duration::from_secs(4), more).await.expect("none of them waits");
    tokio::time::resume();

    for response in in_flight {
        assert!(world.driven(response).await.unwrap().is_ok(), "admitted publishes are stored");
    }
    let response = world.driven(world.publish(b"x")).await;
    assert!(world.driven(response).await.unwrap().is_ok(), "the budget is free again");
    world.stop().await;
}

/// Models a lost quorum. Waiting publishes would hold node budget that other partitions need until the quorum is back.
#[tokio::test]
async fn waiting_publishes_fail_when_the_partition_stalls() {
    let world = World::start(TopicConfig::default()).await;
    let first = world.publish(b"x").await;
    let first = tokio::time::timeout(Duration::from_secs(60), first).await.expect("a response");
    assert_eq!(first.unwrap().unwrap_err().reason, Reason::OutcomeUnknown, "it may yet be stored");
    let second = world.publish(b"y").await.await.unwrap().unwrap_err();
    assert!(second.reason.is_retryable(), "{second}");
    assert!(second.reason.has_no_side_effects(), "{second}");

    let stored = async {
        loop {
            if let Ok(stored) = world.publish(b"z").await.await.unwrap() {
                return stored;
            }
        }
    };
    assert_eq!(world.driven(stored).await.base_offset, Offset::new(1), "after the first publish");
    world.stop().await;
}

/// These records are stored below the mark that the rejected entry left in the log.
#[tokio::test]
async fn retention_keeps_records_stored_after_a_rejected_entry() {
    let world = World::start(TopicConfig { retention_bytes: Some(1), ..TopicConfig::default() }).await;
    let group = world.replica.group();
    let rejected = world.propose_rejected(batch_of(b"x")).await;

    let segment = loop {
        let stored = world.driven(async { world.publish(&[7; 8 << 10]).await.await }).await.unwrap().unwrap();
        assert!(stored.base_offset < Offset::new(900), "no segment was sealed");
        if let Some(first) = group.log().oldest_segments().first().filter(|first| first.sealed) {
            break *first;
        }
    };
    // Each later entry holds one record.
    let want = Offset::new(segment.last_index - rejected);
    assert_eq!(world.replica.log().start_by_size(1).await, Some(want));
    // The segment can be purged although its marks are above the log start.
    world.driven(world.replica.trim(want)).await.unwrap();
    assert_eq!(world.first_needed().await, Some(LogIndex::new(segment.last_index + 1)));
    world.stop().await;
}

/// Such damage can't be repaired, because retention has removed the other copies.
#[tokio::test]
async fn damage_below_the_log_start_blocks_nothing() {
    let world = World::start(TopicConfig::default()).await;
    world.fill_segments(1_000, 2).await;
    let is_first =
        |path: &PathBuf| path.extension().is_some_and(|kind| kind == "log") && path.starts_with("/log/groups");
    let segment = world.files.paths().into_iter().find(is_first).expect("segments are sealed");
    let stored = entries(&segment, &world.files.content(&segment).unwrap());
    // Destroy the entry's header, so that it is unknown whether it holds the requested record.
    let hole = &stored[4];
    world.files.damage(&segment, hole.payload.start - 40, vec![0xFF; 20]);
    let hole = LogIndex::new(hole.index);
    let first_behind = world.replica.log().first_offset_from(hole.next()).await.unwrap();

    let below = Offset::new(first_behind.get() - 1);
    let read = world.replica.reader(below).unwrap().next(1).await;
    assert_eq!(read.unwrap_err().reason, Reason::StorageCorrupt, "the record was in the damaged entry");
    for behind in 0..2 {
        let start = Offset::new(first_behind.get() + behind);
        world.driven(world.replica.trim(start)).await.unwrap();
        let first = world.first_needed().await;
        assert_eq!(first, Some(LogIndex::new(hole.get() + 1 + behind)));
        let runs = world.replica.reader(start).unwrap().next(1).await.unwrap();
        assert_eq!(runs[0].first_offset, start);
    }
    world.stop().await;
}
