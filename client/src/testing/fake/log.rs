//! One partition's log, with the broker's rules for producer sequences and transactions.

use std::collections::{BTreeMap, BTreeSet};

use busbar_delivery::{progress::Progress, times::Times};
use busbar_proto::{
    Offset, ProducerEpoch, ProducerId, Reason, Refusal, Sequence,
    batch::{self, BatchHeader, marker, stamp},
    once::{DERIVED_ID_MIN, EarlierBatch, Match, Once},
    v1::{self, publish_response::Acknowledged},
};
use bytes::{Bytes, BytesMut};

/// Each transaction has its own epoch.
pub(super) type TransactionKey = (ProducerId, ProducerEpoch);

#[derive(Default)]
pub(crate) struct Log {
    pub(crate) start: u64,
    pub(crate) batches: Vec<(BatchHeader, Bytes)>,
    /// The first offsets of the batches that subscriptions pass, as after compaction.
    pub(crate) compacted: BTreeSet<u64>,
    /// A test that raises this count makes an erasure of the batches in `compacted`.
    pub(crate) erasure_count: u64,
    /// Only reported to clients.
    pub(crate) tombstone_horizon: Option<v1::TombstoneHorizon>,
    /// By producer id: the next sequence, and the offset of each stored (sequence, count).
    pub(crate) producers: BTreeMap<i64, Producer>,
    /// Whether the partition has so many active producers that it may evict one.
    pub(crate) may_evict_producers: bool,
    /// How often older epochs of a producer were fenced.
    pub(crate) fences: usize,
    /// The first offset of each open transaction.
    open: BTreeMap<TransactionKey, u64>,
    aborted: BTreeSet<TransactionKey>,
}

#[derive(Default)]
pub(crate) struct Producer {
    epoch: i16,
    /// Batches of epochs below this one are refused.
    fence: i16,
    next: Sequence,
    /// The base offset of each batch of this epoch, by its first sequence and record count.
    stored: BTreeMap<(i32, u32), u64>,
    /// The epoch, sequence and offset of the last stored record.
    last: Option<(i16, i32, u64)>,
}

impl Log {
    pub(crate) fn end(&self) -> u64 {
        self.batches.last().map_or(0, |(header, _)| header.next_offset().get())
    }

    /// The offset up to which readers may read: the first one of an open transaction, or else the end.
    pub(super) fn stable_end(&self) -> u64 {
        self.open.values().copied().min().unwrap_or_else(|| self.end())
    }

    /// Whether readers must not get this stored batch.
    pub(super) fn is_aborted(&self, header: &BatchHeader) -> bool {
        self.aborted.contains(&(header.producer_id, header.producer_epoch))
    }

    pub(super) fn is_erased(&self, offset: u64) -> bool {
        self.erasure_count > 0
            && self.batch_at(offset).is_some_and(|(header, _)| self.compacted.contains(&header.base_offset.get()))
    }

    /// Stores the marker of a transaction, if it has written here.
    pub(super) fn end_transaction(&mut self, key: TransactionKey, commits: bool, time_ms: i64) {
        if self.open.remove(&key).is_none() {
            return;
        }
        if !commits {
            self.aborted.insert(key);
        }
        self.push_built(&marker(key.0, key.1, commits, time_ms));
    }

    /// Stores a batch that the broker has built itself.
    pub(crate) fn push_built(&mut self, batch: &[u8]) {
        let header = BatchHeader::parse(batch).expect("a batch that was just built is valid");
        self.push(&header, batch);
    }

    fn push(&mut self, header: &BatchHeader, batch: &[u8]) {
        let base_offset = Offset::new(self.end());
        let mut stored = BytesMut::from(batch);
        stamp(&mut stored, base_offset, 1);
        self.batches.push((BatchHeader { base_offset, ..*header }, stored.freeze()));
    }

    /// Returns the offset of the first record at or after this time. A batch that can't be read counts as one record.
    pub(crate) fn first_record_at(&self, time_ms: i64) -> Option<u64> {
        let is_candidate = |header: &BatchHeader| header.max_timestamp_ms >= time_ms && !header.attributes.is_control();
        self.batches.iter().filter(|(header, _)| is_candidate(header)).find_map(|(header, batch)| {
            let Ok(records) = batch::records(batch.clone()) else { return Some(header.base_offset.get()) };
            let matches = records.packed().flatten().filter(|record| record.timestamp_ms >= time_ms);
            matches.map(|record| record.offset.get()).find(|offset| *offset >= self.start)
        })
    }

    /// Counts the records that a commit has not finished, and whose delivery time has not come. Timers that are
    /// replaced or cancelled don't count.
    pub(super) fn count_delayed(&self, committed: &v1::Committed, has_timers: bool, now_ms: i64) -> u64 {
        let offset = Offset::new(committed.offset);
        let start = offset.max(Offset::new(self.start));
        let progress = Progress::of(offset, &committed.state);

        let batches = self.batches.iter().filter(|(header, _)| header.next_offset() > start);
        let records = batches.flat_map(|(_, batch)| batch::records(batch.clone())).flatten().map_while(Result::ok);
        let mut records: Vec<_> = records.collect();
        if has_timers {
            records = BTreeMap::from_iter(records.into_iter().map(|it| (it.key.clone(), it))).into_values().collect();
        }
        let delayed = records.iter().filter(|record| {
            let (times, _) = Times::read(|name| record.header(name).map(|value| &value[..]));
            let due_ms = times.waits_until();
            record.offset >= start && due_ms > Some(now_ms) && !progress.is_finished(record.offset, due_ms)
        });
        delayed.count() as u64
    }

    /// Returns the offset of the first batch with a record at or after this time.
    pub(crate) fn at_time(&self, time_ms: i64) -> Option<u64> {
        let found = self.batches.iter().find(|(header, _)| header.max_timestamp_ms >= time_ms);
        found.map(|(header, _)| header.base_offset.get().max(self.start))
    }

    /// Fences a producer's older epochs. Returns the epoch, sequence and offset of its last record.
    pub(crate) fn fence(&mut self, id: i64, epoch: i16) -> Result<Option<(i16, i32, u64)>, Refusal> {
        let producer = self.producers.entry(id).or_default();
        if producer.fence.max(producer.epoch) > epoch {
            return Err(Refusal::new(Reason::ProducerFenced, "a newer epoch was here first"));
        }
        producer.fence = epoch;
        self.fences += 1;
        Ok(producer.last)
    }

    /// Whether the batch is stored.
    pub(crate) fn holds(&self, header: &BatchHeader) -> bool {
        let key = (header.base_sequence.get(), header.record_count);
        let producer = self.producers.get(&header.producer_id.get());
        producer.is_some_and(|known| known.epoch == header.producer_epoch.get() && known.stored.contains_key(&key))
    }

    /// Stores a verified batch. Returns its base offset and whether it was a duplicate.
    pub(crate) fn append(&mut self, header: &BatchHeader, batch: &[u8]) -> Result<(u64, bool), Refusal> {
        let base = self.end();
        if header.is_idempotent() {
            let producer = self.producers.entry(header.producer_id.get()).or_default();
            let epoch = header.producer_epoch.get();
            if epoch < producer.epoch.max(producer.fence) {
                return Err(Refusal::new(Reason::ProducerFenced, format!("epoch {} has started", producer.epoch)));
            }

            if epoch > producer.epoch {
                // A new epoch starts again at sequence 0.
                producer.epoch = epoch;
                producer.next = Sequence::default();
                producer.stored.clear();
            }

            let key = (header.base_sequence.get(), header.record_count);
            if let Some(&offset) = producer.stored.get(&key) {
                return Ok((offset, true));
            }

            if header.base_sequence != producer.next {
                let text = format!("sequence {} does not follow {}", header.base_sequence, producer.next);
                return Err(Refusal::new(Reason::SequenceGap, text));
            }

            producer.next = producer.next.advance(header.record_count);
            producer.stored.insert(key, base);
            let last_index = header.record_count - 1;
            let last_sequence = header.base_sequence.advance(last_index);
            producer.last = Some((epoch, last_sequence.get(), base + u64::from(last_index)));
        }

        if header.is_idempotent() && header.attributes.is_transactional() {
            self.open.entry((header.producer_id, header.producer_epoch)).or_insert(base);
        }

        self.push(header, batch);
        Ok((base, false))
    }

    /// The offset of the batch that has used the idempotency key.
    pub(super) fn find_once(&self, once: &Once) -> Option<(Offset, Match)> {
        let last_batch = |id: ProducerId| {
            let (&(sequence, record_count), &offset) = self.producers.get(&id.get())?.stored.last_key_value()?;
            Some(EarlierBatch {
                base_sequence: Sequence::new(sequence),
                record_count,
                base_offset: Offset::new(offset),
            })
        };
        once.find(last_batch)
    }

    /// Stores a verified batch unless its idempotency key is used. The topic has grown `growths` times.
    pub(super) fn append_once(
        &mut self,
        once: &Once,
        growths: usize,
        header: &BatchHeader,
        batch: &[u8],
    ) -> Result<Acknowledged, Refusal> {
        if let Some((base_offset, found)) = self.find_once(once) {
            return Ok(found.acknowledge(base_offset.get(), true));
        }

        once.check_growths(growths)?;
        let Some(state) = once.producer() else {
            let mut derived = self.producers.range(DERIVED_ID_MIN.get()..);
            let has_older_ids = derived.any(|(_, known)| known.epoch < once.epoch().get());
            return Ok(Match::Absent { has_older_ids }.acknowledge(0, true));
        };

        let base = self.end();
        let stored = BTreeMap::from([((state.sequence.get(), header.record_count), base)]);
        self.producers.insert(state.id.get(), Producer { epoch: state.epoch.get(), stored, ..Producer::default() });
        self.push(header, batch);
        Ok(Match::Equal.acknowledge(base, false))
    }

    /// Returns the first batch that contains `offset` or a later one.
    pub(crate) fn batch_at(&self, offset: u64) -> Option<(BatchHeader, Bytes)> {
        self.batches.get(self.batches.partition_point(|(header, _)| header.next_offset().get() <= offset)).cloned()
    }
}
