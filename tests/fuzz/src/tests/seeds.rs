//! The values whose bytes are in `seeds`. Neighbouring fields differ, so that a swap of two changes the bytes.

use busbar_delivery::{
    delayed_ranges::DelayedRange,
    queue_state::{SavedJob, SavedQueue, SavedStage},
};
use busbar_machine::{
    group::{
        Command, Committed, GroupShard, HeldClaim, Outcome, PartitionKey, TopicInfo, TopicView,
        queue::{Call, Change, LeaderStatus, QueueCommand, QueueCommit, QueueUpdate, Reply, Totals, Worker},
    },
    partition::{self, BatchKind, BatchSummary, EntryHead, IndexEnd, Location, SetHead, SetMachine},
    remote::{
        Announcement, Backup, LoggedBatch, Manifest, ObjectId, ObjectWriter, OffsetRange, Part, RemoteChange, Source,
        Upload,
    },
};
use busbar_proto::{
    ClaimId, CommitNumber, GroupName, LogIndex, LogPosition, Offset, PartitionId, ProducerEpoch, ProducerId, Sequence,
    Term, TopicId,
};
use bytes::Bytes;

use crate::SEPARATOR;

const ANNOUNCEMENT: Announcement = Announcement { epoch: 7, number: 3, take_overs: 1 };
const MANIFEST: ObjectId = ObjectId { epoch: 7, number: 3 };

pub(super) struct Seed {
    pub(super) name: &'static str,
    pub(super) input: Vec<u8>,
}

fn seed(name: &'static str, format: u8, bytes: &[u8]) -> Seed {
    Seed { name, input: [&[b'0' + format][..], bytes].concat() }
}

fn unsealed(bytes: &[u8]) -> Vec<u8> {
    bytes[..bytes.len() - size_of::<u32>()].to_vec()
}

fn at(offset: u64) -> Offset {
    Offset::new(offset)
}

fn summary(offset: u64) -> BatchSummary {
    BatchSummary {
        base_offset: at(offset),
        record_count: 4,
        producer_id: ProducerId::new(9),
        producer_epoch: ProducerEpoch::new(1),
        base_sequence: Sequence::new(offset as i32),
        max_timestamp_ms: 48,
        bytes: 61,
        digest_bytes: 1,
        key_bytes: 2,
        resumes: false,
        kind: BatchKind::Plain,
    }
}

fn entries() -> Vec<SetHead> {
    let batch = |offset| EntryHead::Batches { epoch: Term::new(1), stamped_ms: 50, batches: vec![summary(offset)] };
    let fence = EntryHead::Fence { producer: ProducerId::new(9), epoch: ProducerEpoch::new(2), stamped_ms: 51 };
    let upload = Upload { manifest: MANIFEST, start: at(1), end: at(8), local_start: at(4), latest_time_ms: 48 };
    let sections = [
        [batch(0), batch(0)],
        [batch(4), EntryHead::Trim { log_start: at(2) }],
        [EntryHead::Remote(RemoteChange::Announce(ANNOUNCEMENT)), fence],
        [EntryHead::Remote(RemoteChange::CommitBatches { upload, last_append_ms: 50 }), batch(4)],
    ];
    sections.into_iter().map(|heads| SetHead::new(4, (1..).map(PartitionId::new).zip(heads))).collect()
}

pub(super) fn shared_group() -> Vec<Seed> {
    let entries = entries();
    let heads: Vec<_> = entries.iter().map(|head| head.encode().to_vec()).collect();
    let mut machine = SetMachine::new();
    for (index, head) in (1..).zip(&heads) {
        drop(machine.apply(LogPosition::new(1, index), head).unwrap());
    }
    let slots = [None, Some(PartitionId::new(1)), Some(PartitionId::new(2))];
    let nested = slots.map(|slot| unsealed(&machine.partition(slot).encode()));
    let first = Location::of(&entries[0].sections[0], LogIndex::new(1), 20..90, 5).unwrap();
    let second = Location::of(&entries[1].sections[0], LogIndex::new(2), 30..100, 75).unwrap();
    let ends = vec![(PartitionId::new(3), IndexEnd { next_offset: at(8), bytes: 145 })];
    vec![
        seed("entries", 0, &heads.join(SEPARATOR)),
        seed("checkpoint", 1, &unsealed(&machine.encode())),
        seed("partitions", 2, &nested.join(SEPARATOR)),
        seed("index-block", 3, &unsealed(&Location::encode_block(&[first, second]))),
        seed("index-manifest", 4, &unsealed(&partition::Manifest { at: LogPosition::new(1, 2), ends }.encode())),
    ]
}

fn saved_queue() -> SavedQueue {
    let job = |attempts, stage| SavedJob { attempts, first_ms: 45, stage, ..SavedJob::default() };
    let postponed = job(2, SavedStage::Backoff { until_ms: 70, is_postponed: true });
    let leased = job(3, SavedStage::Leased { until_ms: 80, is_alone: true, deliveries_max: 5 });
    let delayed = |start| DelayedRange { start, end: start.advance(3), released_before_ms: 1, due_ms: 90, waiting: 2 };
    let mut saved =
        SavedQueue { saved_ms: 50, delayed: vec![delayed(at(20)), delayed(at(24))], ..SavedQueue::default() };
    saved.done.insert(at(18), at(30));
    saved.removed.insert(at(3), at(5));
    saved.jobs.extend([
        (at(8), job(1, SavedStage::Due)),
        (at(11), postponed.clone()),
        (at(12), postponed),
        (at(13), SavedJob { losses: 2, is_suspect: true, holder: Some(7), ..leased }),
        (at(14), job(5, SavedStage::GivenUp { reason: "bad".into() })),
    ]);
    saved
}

fn group() -> GroupName {
    GroupName::from_free_text("jobs").unwrap()
}

fn key() -> PartitionKey {
    PartitionKey { topic: TopicId::from_bytes([1; 16]), partition: PartitionId::new(2) }
}

fn update(number: u64, appends_to: Option<u64>) -> QueueUpdate {
    let commit = QueueCommit {
        group: group(),
        held: HeldClaim { key: key(), claim: ClaimId::new(1) },
        number: CommitNumber::new(number),
        committed: Some(Committed { offset: at(8), state: Bytes::from_static(b"ab"), record_time_ms: 48 }),
        totals: Totals { dead_letters: 3, dropped: 4 },
    };
    QueueUpdate { commit, appends_to: appends_to.map(CommitNumber::new), is_used: true }
}

fn commands() -> Vec<Command> {
    let known = vec![TopicInfo { id: key().topic, name: "t".parse().unwrap(), partitions: 4 }];
    let mut topics = Some(TopicView { catalog_version: 1, known, gone: Vec::new() });
    let worker = Worker { topics: ["t".parse().unwrap()].into(), session_timeout_ms: 30, ..Worker::default() };
    let changes = [
        Change::Join { group: group(), id: "a".to_owned(), worker: worker.clone() },
        Change::Join { group: group(), id: "b".to_owned(), worker },
        Change::Claim { group: group(), key: key(), start: at(7) },
        Change::Update(vec![update(1, None), update(2, Some(1))]),
        Change::Leave { group: group(), workers: vec![("a".to_owned(), 1)] },
        Change::Resume { group: group(), key: key() },
    ];
    let command = |change| Command::Queue(Box::new(QueueCommand { now_ms: 50, topics: topics.take(), change }));
    changes.into_iter().map(command).chain([Command::Announce(ANNOUNCEMENT)]).collect()
}

fn shard() -> GroupShard {
    let mut shard = GroupShard::new();
    for command in commands() {
        let outcome = shard.apply(command);
        assert!(!matches!(outcome, Outcome::Refused { .. }), "{outcome:?}");
    }
    shard
}

pub(super) fn queue() -> Vec<Seed> {
    let offset = Bytes::from_static(&[8]);
    let mut changes = SavedQueue { saved_ms: 51, ..SavedQueue::default() };
    changes.done.insert(at(12), at(13));
    let changes = changes.encode_changes([(at(20), SavedJob::default())], false);
    let log: Vec<_> = commands().iter().map(|command| command.encode().to_vec()).collect();
    let call = Call::Update { updates: vec![update(2, Some(1))], outcomes: vec![(group(), (6, 5))] };
    let status = LeaderStatus { end: at(30), oldest_ms: Some(45), leased: 1, delayed: 6, ..LeaderStatus::default() };
    vec![
        seed("state-4", 0, &[offset.clone(), saved_queue().to_state(at(8)).encode(at(8))].concat()),
        seed("state-5", 0, &[offset, saved_queue().encode(), changes].concat()),
        seed("commands", 1, &log.join(SEPARATOR)),
        seed("checkpoint", 2, &shard().encode()),
        seed("call", 3, &call.encode()),
        seed("reply", 4, &Reply::Status(vec![Some(status), None]).encode()),
    ]
}

pub(super) fn bucket() -> Vec<Seed> {
    let mut writer = ObjectWriter::new(ObjectId { epoch: 7, number: 2 });
    for (partition, offset) in [(1, 4), (2, 8)] {
        writer.seek(PartitionId::new(partition), at(offset));
        writer.push(&LoggedBatch {
            epoch: Term::new(1),
            stamped_ms: 50,
            summary: summary(offset),
            batch: vec![7_u8; 61].into(),
            digest: Bytes::from_static(b"d"),
            keys: Bytes::from_static(b"kk"),
        });
    }
    let object = writer.finish(0).unwrap();
    let bytes = object.chunks.concat();
    let (blocks, footer) = bytes.split_at(object.part.place.position as usize);
    let placeholder = Part::placeholder(ObjectId { epoch: 6, number: 1 }, object.part.extents.clone());
    let manifest = Manifest {
        id: MANIFEST,
        applied: (1, 4),
        written_ms: 60,
        erased_ms: 55,
        offsets: [(PartitionId::new(1), OffsetRange { start: at(4), end: at(8) })].into(),
        sources: vec![Source { url: "s3://b".to_owned(), path: "c".to_owned() }],
        roots: vec![placeholder, object.part.clone().seen_from(1)],
        staged: vec![object.part],
    };
    let backup = Backup { written_ms: 60, content: shard().save(|_| true).encode(), ..Backup::default() };
    let mut with_needs = backup.clone();
    with_needs.needs.raise(key(), at(30));
    vec![
        seed("manifest", 0, &unsealed(&manifest.encode())),
        seed("footer", 1, footer),
        seed("block", 2, blocks),
        seed("backup-1", 3, &unsealed(&backup.encode())),
        seed("backup-2", 3, &unsealed(&with_needs.encode())),
        seed("offsets", 4, &backup.content),
    ]
}
