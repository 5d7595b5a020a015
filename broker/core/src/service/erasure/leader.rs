//! The steps of an erasure that a partition's leader takes: it reads records, and writes tombstones.
//!
//! | topic | by key | by offset |
//! |---|---|---|
//! | compacted | a tombstone wherever a partition count has placed the key | the key's older records go too |
//! | key index | a tombstone | a tombstone, if the record is its key's last |
//!
//! Without an index, no tombstone follows an erased offset, because it could delete a newer value.
//!
//! Invariants:
//! - An older value of a key never becomes its last one.
//! - An erased key loses exactly the records before its tombstone.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
    time::Duration,
};

use busbar_delivery::{dead_letter::REPLAYED_HEADER, ranges::Ranges};
use busbar_machine::{
    catalog::Topic,
    partition::{
        erasure::{KeyTag, Salt},
        records::RawRecord,
    },
};
use busbar_macros::boxed;
use busbar_peer::{
    ErasureKey, ErasureRange, PrepareErasureRequest, PrepareErasureResponse, prepare_erasure_request::Step,
};
use busbar_proto::{
    Offset, PartitionId, Reason, Refusal,
    compaction::KeyHash,
    limits::{ERASE_KEY_BYTES_MAX, ERASE_KEYED_RECORDS_MAX, ERASE_RANGES_MAX},
    partition_of_key,
};
use bytes::Bytes;
use futures::{StreamExt as _, future::try_join_all, stream};

use super::{
    calls::{CONFIRM_TIMEOUT, Selection, merge, ranges_of, selection_of},
    copies::Originals,
    invalid,
    scan::Scan,
    topic_id,
};
use crate::{
    cluster::{LocalNode, LocalReplica},
    env::clock::{deadline_after, timer_now},
    partition::{Replica, reader::Isolation, sequencer::no_leader},
    service::keys::confirm_leadership,
};

/// How long one call reads. The caller asks again for the rest.
const READ_TIME: Duration = Duration::from_secs(2);
/// The partitions that are prepared at once.
const PARTITIONS_AT_ONCE: usize = 16;
/// If no key matters, a longer range is read only at its ends, and counts one record for each offset.
const COUNTED_OFFSETS_MAX: u64 = 10_000;
/// The rows that one query of a key index returns.
const HISTORY_PAGE: usize = 4_096;
const ALL_OFFSETS_END: Offset = Offset::new(u64::MAX);

/// Takes the request's step in the partitions that it names, all of which this node must lead.
#[boxed]
pub(in crate::service) async fn respond(
    node: &Arc<LocalNode>,
    request: PrepareErasureRequest,
) -> Result<PrepareErasureResponse, Refusal> {
    if request.step() == Step::Confirm {
        let hidden = tokio::time::timeout(CONFIRM_TIMEOUT, node.erasures.wait_hidden(request.version)).await;
        hidden.map_err(|_| Refusal::new(Reason::Overloaded, "this node does not hide the records yet"))?;
        return Ok(PrepareErasureResponse::default());
    }

    let id = topic_id(&request.topic_id)?;
    let topic = node.catalog.read(|catalog| catalog.topics().stored_by_id(id).cloned()).ok_or_else(no_leader)?;
    let salt = Salt::from_slice(&request.salt).ok_or_else(|| invalid("a salt has 16 bytes"))?;
    let replicas = led_replicas(node, &topic, &request.partitions).await?;
    let keys = keys_by_partition(&topic, &request.keys);
    let offsets = selection_of(&request.ranges);
    let job = Job { tagger: Tagger { salt, partitions: topic.partition_count() }, keys, offsets, request };

    match job.request.step() {
        Step::Search | Step::FindKeys | Step::FindOriginals => job.read(&replicas).await,
        Step::MatchKeys => job.match_keys(&replicas).await,
        Step::Prepare => {
            let mut preparations = Vec::new();
            for replica in &replicas {
                preparations.push(job.prepare(replica));
            }
            let mut responses = stream::iter(preparations).buffer_unordered(PARTITIONS_AT_ONCE).boxed();
            let mut all = PrepareErasureResponse::default();
            while let Some(response) = responses.next().await {
                merge(&mut all, response?);
            }
            Ok(all)
        }
        Step::Confirm | Step::Unspecified => Err(invalid("the step of the erasure is unknown")),
    }
}

/// The replicas, also in the trash, once each has all records that were acknowledged before the call.
async fn led_replicas(node: &LocalNode, topic: &Topic, partitions: &[u32]) -> Result<Vec<Arc<Replica>>, Refusal> {
    let mut replicas = Vec::new();
    for &partition in partitions {
        let set = topic.partitions.get(partition as usize).and_then(|group| node.replicas.get(*group));
        let replica = set.and_then(LocalReplica::into_set).and_then(|set| set.replica(PartitionId::new(partition)));
        replicas.push(replica.ok_or_else(no_leader)?);
    }

    let mut groups = BTreeSet::new();
    let mut confirmations = Vec::new();
    for replica in &replicas {
        if groups.insert(replica.group_id()) {
            confirmations.push(confirm_leadership(replica));
        }
    }
    try_join_all(confirmations).await?;
    Ok(replicas)
}

/// Each key is in every partition that it has had as the topic grew.
fn keys_by_partition(topic: &Topic, keys: &[Bytes]) -> BTreeMap<u32, Vec<Bytes>> {
    let mut placed = BTreeMap::<u32, BTreeSet<Bytes>>::new();
    for count in topic.partition_counts() {
        for key in keys {
            placed.entry(partition_of_key(key, count).get()).or_default().insert(key.clone());
        }
    }
    placed.into_iter().map(|(partition, keys)| (partition, keys.into_iter().collect())).collect()
}

#[derive(Clone, Copy)]
struct Tagger {
    salt: Salt,
    /// The number of the topic's partitions.
    partitions: u32,
}

impl Tagger {
    fn tag(self, key: &[u8]) -> KeyTag {
        KeyTag::of(self.salt, KeyHash::of(key))
    }

    /// Stands for the key's records below an offset.
    fn key_below(self, partition: u32, key: &[u8], below: Offset) -> ErasureKey {
        let tag = Bytes::copy_from_slice(self.tag(key).as_bytes());
        let is_home = partition_of_key(key, self.partitions).get() == partition;
        ErasureKey { partition, tag, below: below.get(), is_home, ..ErasureKey::default() }
    }

    /// Stands for the record, and its key's records before it.
    fn key_of(self, partition: u32, record: &RawRecord<'_>) -> Option<ErasureKey> {
        let key = self.key_below(partition, record.key?, record.offset.advance(1));
        Some(ErasureKey { timestamp_ms: record.timestamp_ms, is_tombstone: record.is_tombstone, ..key })
    }
}

/// A record that is erased by its offset.
struct Erased {
    offset: Offset,
    is_replay: bool,
    /// Set if the record has a key, and the topic has compaction or a key index.
    key: Option<(Bytes, ErasureKey)>,
}

/// One call.
struct Job {
    request: PrepareErasureRequest,
    tagger: Tagger,
    keys: BTreeMap<u32, Vec<Bytes>>,
    offsets: Selection,
}

impl Job {
    /// Looks for copies or for keys, until the time is over. The response's bounds say what was read.
    async fn read(&self, replicas: &[Arc<Replica>]) -> Result<PrepareErasureResponse, Refusal> {
        let deadline = deadline_after(READ_TIME);
        let tagger = self.tagger;
        let step = self.request.step();
        let is_search = step != Step::FindKeys;
        let without_keys = self.request.without_keys;
        let originals = Arc::new(Originals::new(&self.request.sources));
        let tags = self.tags();
        // A dead letter of an aborted transaction still has the original's bytes.
        let isolation = if is_search { Isolation::Uncommitted } else { Isolation::Committed };

        let mut response = PrepareErasureResponse::default();
        let mut copies = Selection::new();
        for replica in replicas {
            let partition = replica.partition().get();
            let Some((start, end)) = self.offsets.get(&partition).and_then(|ranges| ranges.iter().next()) else {
                continue;
            };
            if !is_search && replica.config().key_index {
                merge(&mut response, self.count_in_index(replica).await?);
                response.bounds.push(ErasureRange { partition, start: start.get(), end: end.get() });
                continue;
            }

            let originals = originals.clone();
            let tags = tags.clone();
            let select = move |record: &RawRecord<'_>| {
                let has_key = || record.key.is_some_and(|key| tags.contains(&tagger.tag(key)));
                let position = (partition, record.offset);
                if step == Step::FindOriginals {
                    originals.keyed_original(record.headers()).map(|original| (original, None))
                } else if is_search {
                    let is_copy = originals.has_copy(partition, record.headers());
                    (is_copy && (tags.is_empty() || has_key() != without_keys)).then_some((position, None))
                } else {
                    has_key().then(|| (position, tagger.key_of(partition, record)))
                }
            };

            let mut scan = Scan::new(replica, start..end, isolation)?;
            let mut last_of_keys = BTreeMap::new();
            let mut is_over = false;
            while !is_over && let Some(found) = scan.next(select.clone()).await? {
                response.records += found.len() as u64;
                for ((partition, offset), key) in found {
                    match key {
                        Some(key) => drop(last_of_keys.insert(key.tag.clone(), key)),
                        None => copies.entry(partition).or_default().insert(offset, offset.advance(1)),
                    }
                }
                let ranges: usize = copies.values().map(Ranges::count).sum();
                is_over = timer_now() >= deadline || ranges > ERASE_RANGES_MAX;
            }

            response.keys.extend(last_of_keys.into_values());
            response.bounds.push(ErasureRange {
                partition,
                start: start.get(),
                end: scan.position().unwrap_or(end).get(),
            });
            if is_over {
                break;
            }
        }
        response.found = ranges_of(&copies);
        Ok(response)
    }

    fn tags(&self) -> Arc<BTreeSet<KeyTag>> {
        Arc::new(self.request.key_tags.iter().filter_map(|tag| KeyTag::from_slice(tag)).collect())
    }

    /// Finds those of the records at the offsets that have one of the keys, and counts all that are still stored.
    async fn match_keys(&self, replicas: &[Arc<Replica>]) -> Result<PrepareErasureResponse, Refusal> {
        let tagger = self.tagger;
        let tags = self.tags();
        let select = move |record: &RawRecord<'_>| {
            Some((record.offset, record.key.is_some_and(|key| tags.contains(&tagger.tag(key)))))
        };

        let mut records = 0;
        let mut matches = Selection::new();
        for replica in replicas {
            let partition = replica.partition().get();
            let ranges: Vec<_> = self.offsets.get(&partition).map(|it| it.iter().collect()).unwrap_or_default();
            for (start, end) in ranges {
                let mut scan = Scan::new(replica, start..end, Isolation::Uncommitted)?;
                while let Some(found) = scan.next(select.clone()).await? {
                    records += found.len() as u64;
                    for (offset, _) in found.into_iter().filter(|(_, has_key)| *has_key) {
                        matches.entry(partition).or_default().insert(offset, offset.advance(1));
                    }
                }
            }
        }
        Ok(PrepareErasureResponse { found: ranges_of(&matches), records, ..PrepareErasureResponse::default() })
    }

    /// Counts the keys' records that the index has: in a compacted topic, only their current values.
    async fn count_in_index(&self, replica: &Replica) -> Result<PrepareErasureResponse, Refusal> {
        let partition = replica.partition().get();
        let mut response = PrepareErasureResponse::default();
        let Some(keys) = self.keys.get(&partition) else { return Ok(response) };
        let index = replica.key_index()?;
        for key in keys {
            let newest_first = false;
            let mut next = Offset::ZERO;
            loop {
                let page = index.history(KeyHash::of(key), next..ALL_OFFSETS_END, HISTORY_PAGE, newest_first).await?;
                response.records += page.len() as u64;
                next = page.last().map_or(next, |last| last.offset.advance(1));
                if page.len() < HISTORY_PAGE {
                    break;
                }
            }
            if next > Offset::ZERO {
                response.keys.push(self.tagger.key_below(partition, key, next));
            }
        }
        Ok(response)
    }

    #[boxed]
    async fn prepare(&self, replica: &Arc<Replica>) -> Result<PrepareErasureResponse, Refusal> {
        let partition = replica.partition().get();
        let config = replica.config();
        let (log_start, high_watermark) = replica.bounds();
        let mut end = high_watermark;
        let mut response = match self.offsets.get(&partition) {
            Some(offsets) => self.prepare_offsets(replica, offsets).await?,
            None => PrepareErasureResponse::default(),
        };

        let keys = self.keys.get(&partition).filter(|_| config.cleanup.compacts() || config.key_index);
        if let Some(keys) = keys {
            response.tombstones = keys.len() as u64;
            if !self.request.dry_run {
                // A record that arrives just before its key's tombstone must go too. Otherwise it would be neither
                // erased nor the key's value.
                let tombstones = replica.end_erased_keys(keys).await?;
                end = tombstones.first().copied().unwrap_or(end);
                for (index, (key, &offset)) in keys.iter().zip(&tombstones).enumerate() {
                    if offset != end.advance(index as u64) {
                        response.keys.push(self.tagger.key_below(partition, key, offset));
                    }
                }
            }
        }
        response.bounds.push(ErasureRange { partition, start: log_start.get(), end: end.get() });
        Ok(response)
    }

    async fn prepare_offsets(
        &self,
        replica: &Arc<Replica>,
        offsets: &Ranges,
    ) -> Result<PrepareErasureResponse, Refusal> {
        let partition = replica.partition().get();
        let config = replica.config();
        let (mut response, erased) = self.read_erased(replica, offsets).await?;

        let mut last_of_keys = BTreeMap::<Bytes, ErasureKey>::new();
        for record in &erased {
            last_of_keys.extend(record.key.clone());
        }
        if config.cleanup.compacts() {
            response.keys = last_of_keys.values().cloned().collect();
        }
        if !config.key_index {
            return Ok(response);
        }

        // Erasing a key's last tombstone would also bring a value back. Such a key is absent, and so has no version.
        let mut versions = Vec::new();
        for (key, last) in last_of_keys {
            versions.push(((!last.is_tombstone).then(|| Offset::new(last.below - 1)), key));
        }
        if self.request.dry_run {
            let hashes: Vec<KeyHash> = versions.iter().map(|(_, key)| KeyHash::of(key)).collect();
            let found = replica.key_index()?.lookup(&hashes).await?.versions;
            response.tombstones =
                versions.iter().zip(found).filter(|((erased, _), found)| erased == found).count() as u64;
            return Ok(response);
        }

        response.tombstones = replica.end_erased_versions(versions).await?;
        if !config.cleanup.compacts() {
            for record in &erased {
                let Some((key, tagged)) = &record.key else { continue };
                let next = next_record(replica, key, record.offset).await?;
                response
                    .keys
                    .push(ErasureKey { successor: next.unwrap_or(replica.bounds().1).get(), ..tagged.clone() });
                // A history begins anew after a tombstone.
                if let Some(next) = next.filter(|next| !offsets.contains(*next))
                    && !is_tombstone(replica, next).await?
                {
                    response.broken_histories.push(ErasureRange { partition, start: next.get(), end: next.get() + 1 });
                }
            }
        }
        Ok(response)
    }

    /// Checks and counts the offsets. Also returns their records, if the keys matter.
    async fn read_erased(
        &self,
        replica: &Arc<Replica>,
        offsets: &Ranges,
    ) -> Result<(PrepareErasureResponse, Vec<Erased>), Refusal> {
        let partition = replica.partition().get();
        let config = replica.config();
        let is_keyed = config.cleanup.compacts() || config.key_index;
        let log_start = check_bounds(replica, offsets)?;
        // An aborted record supersedes nothing, so its key's older value must stay.
        let isolation = if is_keyed { Isolation::Committed } else { Isolation::Uncommitted };

        let mut response = PrepareErasureResponse::default();
        let mut reads = Vec::new();
        for (start, end) in offsets.within(log_start, ALL_OFFSETS_END) {
            let length = end.distance_from(start);
            if is_keyed || length <= COUNTED_OFFSETS_MAX {
                reads.push(start..end);
            } else {
                reads.extend([start..start.advance(1), start.advance(length - 1)..end]);
                response.records += length - 2;
            }
        }

        let tagger = self.tagger;
        let select = move |record: &RawRecord<'_>| {
            let key = record.key.filter(|_| is_keyed).map(Bytes::copy_from_slice);
            let key = key.and_then(|key| Some((key, tagger.key_of(partition, record)?)));
            Some(Erased { offset: record.offset, is_replay: record.header(REPLAYED_HEADER).is_some(), key })
        };
        let mut erased = Vec::new();
        for read in reads {
            let mut scan = Scan::new(replica, read, isolation)?;
            while let Some(found) = scan.next(select).await? {
                response.records += found.len() as u64;
                response.has_replays |= found.iter().any(|record| record.is_replay);
                erased.extend(found.into_iter().filter(|record| record.key.is_some()));
                check_keyed(&erased)?;
            }
            for batch in scan.undecodable {
                if offsets.missing_within(batch.start.max(log_start), batch.end) > 0 {
                    return Err(cuts_batch(partition, batch.start, batch.end));
                }
                response.records += batch.end.distance_from(batch.start);
            }
        }
        Ok((response, erased))
    }
}

/// Returns the log start. Offsets below it are allowed, because their bytes may still be stored.
fn check_bounds(replica: &Replica, offsets: &Ranges) -> Result<Offset, Refusal> {
    let partition = replica.partition();
    let (log_start, last_stable, high_watermark) = replica.log().stable_bounds();
    if offsets.end() > high_watermark {
        let last = offsets.end().get() - 1;
        let message = format!("partition {partition} has no offset {last} yet: its next offset is {high_watermark}");
        return Err(Refusal::new(Reason::OffsetOutOfRange, message));
    }
    // Only the outcome tells whether the record supersedes its key's older values.
    if offsets.end() > last_stable && replica.config().cleanup.compacts() {
        let message = format!(
            "a transaction is open from offset {last_stable} of partition {partition}: retry when it has ended, or \
             abort it"
        );
        return Err(Refusal::new(Reason::FailedPrecondition, message));
    }
    Ok(log_start)
}

fn check_keyed(erased: &[Erased]) -> Result<(), Refusal> {
    let bytes: usize = erased.iter().filter_map(|record| Some(record.key.as_ref()?.0.len())).sum();
    if erased.len() > ERASE_KEYED_RECORDS_MAX || bytes > ERASE_KEY_BYTES_MAX {
        return Err(too_many_keyed());
    }
    Ok(())
}

pub(super) fn too_many_keyed() -> Refusal {
    let message = format!(
        "with compaction or a key index, an erasure names at most {ERASE_KEYED_RECORDS_MAX} records by offset, with \
         {ERASE_KEY_BYTES_MAX} bytes of keys: erase fewer at a time, or erase by key"
    );
    Refusal::new(Reason::LimitReached, message)
}

fn cuts_batch(partition: u32, start: Offset, end: Offset) -> Refusal {
    let last = end.get() - 1;
    invalid(format!(
        "the batch at the offsets {start} to {last} can't be decoded, so only all of it can be erased: use \
         `--partition {partition} --offset {start}-{last}`"
    ))
}

/// The key's record after the one at `offset`.
async fn next_record(replica: &Replica, key: &[u8], offset: Offset) -> Result<Option<Offset>, Refusal> {
    let newest_first = false;
    let later = offset.advance(1)..ALL_OFFSETS_END;
    let found = replica.key_index()?.history(KeyHash::of(key), later, 1, newest_first).await?;
    Ok(found.first().map(|next| next.offset))
}

async fn is_tombstone(replica: &Arc<Replica>, offset: Offset) -> Result<bool, Refusal> {
    let mut scan = Scan::new(replica, offset..offset.advance(1), Isolation::Uncommitted)?;
    let mut is_tombstone = false;
    while let Some(found) = scan.next(|record: &RawRecord<'_>| Some(record.is_tombstone)).await? {
        is_tombstone |= found.contains(&true);
    }
    Ok(is_tombstone)
}
