//! Copies the records that a queue has given up to their dead-letter topic.
//!
//! Invariant: a record is committed as given up before it is copied, and is done only once its copy is stored. So a
//! change of leader may store a dead letter twice, and loses none.

use std::{collections::BTreeSet, sync::Arc, time::Duration};

use busbar_delivery::{
    dead_letter::{
        HEADERS_MAX, KAFKA_WORKERS_HEADER, Metadata, TOPIC_HEADER, TOPIC_ID_HEADER, add_key, restore_original_position,
        stored_name, too_large, too_many_headers,
    },
    seal::SEAL_HEADER,
};
use busbar_machine::group::PartitionKey;
use busbar_planted::{Bug, planted};
use busbar_proto::{
    Offset, PartitionId, Reason, Refusal, TopicId,
    batch::{self, BatchBuilder, BatchOptions, Compression, ProducerState, RecordView},
    derived::DerivedTopic,
    limits, partition_of_key,
    policy::PolicyRef,
};
use bytes::Bytes;
use futures::future::join_all;

use super::{
    calls,
    leader::Leader,
    letter_target::{self, Target},
    source_of,
};
use crate::{
    admission::{
        budget::stopping,
        unpacker::{Unpacker, limit_for},
    },
    queue::GivenUp,
    service::seals::Sealer,
};

/// The dead letters in flight for one partition: at most this many, and no further one beyond these bytes.
const LETTERS_MAX: usize = 64;
const BYTES_MAX: usize = 4 << 20;
const RETRY_DELAY: Duration = Duration::from_secs(1);

/// What one round has achieved.
#[derive(Default)]
struct Round {
    stored: BTreeSet<Offset>,
    dropped: Vec<Offset>,
    erased: Vec<Offset>,
    /// The letters are for the default topic `{topic}.dlq`, which no user may have asked for. So their failure must not
    /// stall the queue.
    has_default_target: bool,
}

/// Stores some of the dead letters that are due, or drops the records if the queue keeps none. After a failure it
/// pauses.
pub(super) async fn store(leader: &Leader) {
    let mut round = Round::default();
    let result = try_store(leader, &mut round).await;
    let error = result.err().filter(|refusal| refusal.reason != Reason::StaleClaim).map(|refusal| refusal.message);
    {
        let mut state = leader.queue.state.lock();
        let Some(partition) = state.partition(&leader.handle) else { return };
        partition.backlog.finish_letters(&round.stored);
        partition.backlog.drop_letters(&round.dropped);
        partition.backlog.finish_erased_letters(&round.erased);
        if let Some(error) = error.as_ref().filter(|_| partition.dead_letter_error.is_none()) {
            let partition = leader.handle.key.partition;
            tracing::warn!(group = %leader.queue.name, topic = %leader.topic, %partition, error, "a queue can't store its dead letters; retrying");
        }

        if error.is_some() && round.has_default_target {
            // The letters still wait to be stored, but no longer hold back other records, such as those with their key.
            partition.backlog.set_letters_aside();
        }
        partition.dead_letter_error.clone_from(&error);
    }

    leader.handle.wake.notify_one();
    leader.report_dropped(round.dropped.len() as u64, "a queue dropped records that it had given up");
    if error.is_some() {
        tokio::time::sleep(RETRY_DELAY).await;
    }
}

/// Publishes one round of dead letters. `round` has what was achieved, even if the result is an error.
async fn try_store(leader: &Leader, round: &mut Round) -> Result<(), Refusal> {
    let is_dropping = leader.settings().dead_letters.is_none();
    let records_max = if is_dropping { usize::MAX } else { LETTERS_MAX };
    let (records, version, policy, worker, has_only_kafka_workers) = {
        let mut state = leader.queue.state.lock();
        let Some(partition) = state.partition(&leader.handle) else { return Ok(()) };
        let records = partition.backlog.next_letters(records_max);
        let policy = partition.gate.rules.deliveries_policy.clone();
        let has_only_kafka_workers = partition.has_had_kafka_worker && partition.native_worker.is_none();
        (records, partition.backlog.version(), policy, partition.native_worker.clone(), has_only_kafka_workers)
    };

    // Dropping is final, so catch up and read the settings again first.
    if is_dropping {
        // Another node may have confirmed a new dead-letter topic that this one's catalog lacks.
        leader.shared.authorizer.catch_up().await?;
    }

    let settings = leader.settings();
    let Some(chosen) = &settings.dead_letters else {
        round.dropped = records.iter().map(|record| record.offset).collect();
        return Ok(());
    };

    // The queue's coordinator must have committed the records as given up before they are copied.
    leader.handle.committed(version).await?;

    // Record and check the rights to copy. Without those of the topic's chooser, the default topic is used.
    letter_target::approve(leader, &settings);
    let (topic, chooser) = letter_target::choose(leader, chosen);
    round.has_default_target = topic == DerivedTopic::dead_letters_of(leader.topic.as_str());
    let target = letter_target::prepare(leader, (topic, chooser), worker.as_ref(), settings.copies_record).await?;
    let Some(claim) = leader.queue.state.lock().slot(&leader.handle).map(|slot| slot.claim.get()) else {
        return Ok(());
    };
    let source_id = source_id(leader);
    let maker = LetterMaker {
        group: leader.queue.name.as_str().to_owned(),
        topic: leader.topic.as_str().to_owned(),
        partition: leader.handle.key.partition,
        has_replays: leader.has_replays,
        target,
        source_id,
        sealer: leader.shared.node.catalog.read(|catalog| Sealer::of(catalog, source_id?)),
        claim,
        policy,
        copies_record: settings.copies_record,
        has_only_kafka_workers,
    };
    publish_letters(leader, &Arc::new(maker), &records, round).await
}

/// The id of the topic that the partition's records are from. For a replay topic, that is its origin.
fn source_id(leader: &Leader) -> Option<TopicId> {
    let id = leader.handle.key.topic;
    leader.shared.node.catalog.read(|catalog| {
        if !leader.has_replays {
            return Some(id);
        }
        // The origin may have been renamed since the partition was opened, and its replay topic with it.
        let origin = source_of(catalog.topics().by_id(id)?.name.as_str(), &leader.queue.name);
        Some(catalog.topics().by_name(origin)?.id)
    })
}

/// Whether a record is a dead letter from `target`. Only a dead letter without any id goes by the name.
fn is_from(record: &RecordView, target: &Target) -> bool {
    let has = |name: &str, value: &str| record.header_slices().any(|header| header == (name, Some(value.as_bytes())));
    if record.header(TOPIC_ID_HEADER).is_some() {
        has(TOPIC_ID_HEADER, &target.id.to_string())
    } else {
        has(TOPIC_HEADER, &target.name)
    }
}

/// Builds the dead letters of `records`, up to a round's limits, and publishes them side by side. A letter that can't
/// be built or published does not stop the others; the last such error is returned.
async fn publish_letters(
    leader: &Leader,
    maker: &Arc<LetterMaker>,
    records: &[GivenUp],
    round: &mut Round,
) -> Result<(), Refusal> {
    let node = &leader.shared.node;
    let target = &maker.target;
    let mut letters = Vec::new();
    let mut bytes = 0;
    let mut result = Ok(());
    let batches = &leader.handle.batches;
    let erasure_version = batches.erasure_version();
    for record in records.iter().take(LETTERS_MAX) {
        let Some(batch) = batches.load(&[record.offset]).await?.batches.pop() else {
            // The log no longer has the record.
            let unwanted = batches.replica.set().unwanted(maker.partition);
            if unwanted.may_touch(record.offset..record.offset.advance(1)) {
                round.erased.push(record.offset);
            } else {
                round.dropped.push(record.offset);
            }
            continue;
        };

        let now_ms = node.clock.unix_ms();
        match make_letter(&node.admission.unpacker, maker, record, batch, now_ms).await {
            Ok((partition, batch)) => {
                bytes += batch.len();
                let key = PartitionKey { topic: target.id, partition };
                letters.push(async move { (record.offset, calls::publish(&leader.shared.node, key, batch).await) });
            }
            Err(refusal) => result = Err(refusal),
        }

        if bytes >= BYTES_MAX {
            break;
        }
    }

    // The letters may have records that were erased meanwhile, so the next round makes them anew.
    if batches.erasure_version() != erasure_version {
        return result;
    }

    for (offset, published) in join_all(letters).await {
        // The planted bug is deliberate, for the simulator's self-test.
        if let Err(refusal) = published
            && !planted(Bug::LoseDeadLetter)
        {
            result = Err(Refusal::new(refusal.reason, format!("topic '{}': {}", target.name, refusal.message)));
        } else {
            round.stored.insert(offset);
        }
    }
    result
}

/// Like [`LetterMaker::letter`]. A compressed batch may take long to decompress, so it goes to a blocking thread.
async fn make_letter(
    unpacker: &Unpacker,
    maker: &Arc<LetterMaker>,
    given_up: &GivenUp,
    batch: Bytes,
    now_ms: i64,
) -> Result<(PartitionId, Bytes), Refusal> {
    let limit = limit_for(&batch);
    if limit == 0 {
        return maker.letter(given_up, batch, now_ms);
    }

    let maker = Arc::clone(maker);
    let given_up = given_up.clone();
    unpacker.run(limit, move || maker.letter(&given_up, batch, now_ms)).await.map_err(|_| stopping())?
}

/// The record in a batch that has only one or, if it can't be decoded, a record with the batch as its value. Only in
/// the second case, also returns the number of records in the batch.
fn record_of(given_up: &GivenUp, batch: Bytes) -> (RecordView, Option<u32>) {
    let decode = || batch::records(batch.clone()).ok()?.packed().next()?.ok();
    if given_up.batch_records.is_none()
        && let Some(record) = decode()
    {
        return (record, None);
    }
    let header = batch::BatchHeader::parse(&batch).ok();
    let (timestamp_ms, records) = header.map_or((0, 0), |header| (header.max_timestamp_ms, header.record_count));
    let whole = RecordView::new(given_up.offset, timestamp_ms, None, Some(batch));
    (whole, Some(records))
}

struct LetterMaker {
    group: String,
    /// For a partition of the queue's replay topic, the origin.
    topic: String,
    partition: PartitionId,
    has_replays: bool,
    target: Target,
    source_id: Option<TopicId>,
    sealer: Option<Sealer>,
    claim: u64,
    /// The policy that sets the limit on deliveries.
    policy: Option<PolicyRef>,
    copies_record: bool,
    has_only_kafka_workers: bool,
}

impl LetterMaker {
    /// The dead letter of a record, and its partition. It is never cut to fit, because it may become the last copy.
    fn letter(&self, given_up: &GivenUp, batch: Bytes, now_ms: i64) -> Result<(PartitionId, Bytes), Refusal> {
        let target = &self.target;
        let offset = given_up.offset;
        let (mut record, batch_records) = record_of(given_up, batch);
        if self.has_replays {
            restore_original_position(&mut record);
        }
        if is_from(&record, target) {
            let message = format!(
                "the record at offset {offset} is a dead letter from '{}', and would go in a cycle",
                target.name
            );
            return Err(Refusal::new(Reason::InvalidArgument, message));
        }

        if self.copies_record && record.header_slices().len() > HEADERS_MAX {
            return Err(Refusal::new(Reason::BatchTooLarge, too_many_headers(offset.get())));
        }

        let mut headers = self.headers(given_up, &record, batch_records);
        let source = self.partition;
        let mut key = record.key.clone().filter(|_| self.copies_record);
        let value = record.value.as_deref().map(|value| if self.copies_record { value } else { &[][..] });
        // If the topic takes no record without a key, make one from the record's position.
        if key.is_none() && target.needs_keys {
            add_key(&self.topic, source, record.offset, &mut key, &mut headers);
        }

        // A topic with a key index takes a record only in the partition of the key that it is stored with.
        let placed_by = if target.has_key_index { &key } else { &record.key };
        let partition = match placed_by {
            Some(key) => partition_of_key(key, target.partitions),
            None => PartitionId::new(source.get() % target.partitions),
        };

        let batch = self.encode(now_ms, key.as_deref(), value, &headers);
        let batch = batch.ok_or_else(|| Refusal::new(Reason::BatchTooLarge, too_large(offset.get(), &target.name)))?;
        Ok((partition, batch))
    }

    /// The record's own headers, and then the metadata. If the settings ask for metadata only, sizes stand for the
    /// record's parts.
    fn headers(&self, given_up: &GivenUp, record: &RecordView, batch_records: Option<u32>) -> Vec<(String, Bytes)> {
        let mut headers = Vec::new();
        if self.copies_record {
            let own = record.header_slices();
            headers.extend(
                own.map(|(name, value)| (stored_name(name), Bytes::copy_from_slice(value.unwrap_or_default()))),
            );
        } else {
            let value_bytes = record.value.as_ref().map_or(0, Bytes::len);
            let key_bytes = record.key.as_ref().map_or(0, Bytes::len);
            for (part, bytes) in
                [("value", value_bytes), ("headers", record.header_slices().bytes()), ("key", key_bytes)]
            {
                headers.push((format!("busbar-dlq-{part}-bytes"), bytes.to_string().into()));
            }
        }

        let metadata = Metadata {
            group: &self.group,
            topic: &self.topic,
            topic_id: self.source_id,
            claim: Some(self.claim),
            partition: self.partition.get(),
            offset: record.offset.get(),
            timestamp_ms: record.timestamp_ms,
            attempts: given_up.attempts,
            reason: &given_up.reason,
            policy: self.policy.as_ref().filter(|_| given_up.is_exhausted),
            batch_records,
            first_ms: given_up.first_ms,
            last_ms: given_up.last_ms,
        };

        metadata.append_to(&mut headers);
        // A dead letter without the record can't be replayed, and its seal would let a reader test guesses of the value.
        if let Some(sealer) = self.sealer.filter(|_| self.copies_record && batch_records.is_none()) {
            headers.push((SEAL_HEADER.to_owned(), sealer.seal(self.partition, record).into()));
        }
        if self.has_only_kafka_workers {
            headers.push((KAFKA_WORKERS_HEADER.to_owned(), "true".into()));
        }
        headers
    }

    /// A batch that the target takes. The original may have fitted its topic only because it was compressed.
    fn encode(
        &self,
        now_ms: i64,
        key: Option<&[u8]>,
        value: Option<&[u8]>,
        headers: &[(String, Bytes)],
    ) -> Option<Bytes> {
        let plain = BatchOptions { compression: Compression::None, max_bytes: self.target.batch_bytes };
        let compressed = BatchOptions { compression: Compression::Zstd, max_bytes: limits::RECORDS_BYTES_MAX };
        [plain, compressed].into_iter().find_map(|options| {
            let mut builder = BatchBuilder::large(options, value.map_or(0, <[u8]>::len));
            builder.push(now_ms, key, value, headers).ok()?;
            Some(builder.build(ProducerState::NONE)).filter(|batch| batch.len() <= self.target.batch_bytes)
        })
    }
}

#[cfg(test)]
mod tests {
    use busbar_proto::batch::NO_HEADERS;
    use futures::FutureExt as _;

    use super::*;
    use crate::env::Tasks;

    fn maker() -> Arc<LetterMaker> {
        let target = Target {
            name: "t.dlq".to_owned(),
            id: TopicId::from_bytes([1; 16]),
            partitions: 1,
            batch_bytes: 1 << 20,
            needs_keys: false,
            has_key_index: false,
        };
        Arc::new(LetterMaker {
            group: "q".to_owned(),
            topic: "t".to_owned(),
            partition: PartitionId::new(0),
            has_replays: false,
            target,
            source_id: None,
            sealer: None,
            claim: 1,
            policy: None,
            copies_record: true,
            has_only_kafka_workers: false,
        })
    }

    #[test]
    fn a_compressed_record_is_copied_on_a_blocking_thread() {
        let runtime =
            tokio::runtime::Builder::new_current_thread().max_blocking_threads(1).enable_time().build().unwrap();
        runtime.block_on(async {
            let tasks = Tasks::new();
            let (release, released) = std::sync::mpsc::channel::<()>();
            let only_thread = tasks.spawn_blocking(move || released.recv());

            let mut builder = BatchBuilder::new(BatchOptions { compression: Compression::Zstd, max_bytes: 1 << 20 });
            builder.push(1, None, Some(&vec![0; 100_000]), NO_HEADERS).unwrap();
            let given_up = GivenUp {
                offset: Offset::default(),
                attempts: 1,
                reason: "bad".into(),
                is_exhausted: false,
                batch_records: None,
                first_ms: 1,
                last_ms: 1,
            };
            let unpacker = Unpacker::new(tasks.clone(), limits::RECORDS_BYTES_MAX);
            let maker = maker();
            let mut making = Box::pin(make_letter(&unpacker, &maker, &given_up, builder.build(ProducerState::NONE), 2));
            assert!((&mut making).now_or_never().is_none());
            assert_eq!(unpacker.reserved_bytes(), limits::RECORDS_BYTES_MAX);

            release.send(()).unwrap();
            only_thread.await.unwrap().unwrap();
            let (_, letter) = making.await.unwrap();
            let (record, _) = record_of(&given_up, letter);
            assert_eq!(record.value.as_ref().map(Bytes::len), Some(100_000));
        });
    }
}
