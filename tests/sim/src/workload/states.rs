//! A compacted topic, with one writer that updates and deletes a few keys. The history's checker assumes that records
//! stay, so this topic has its own oracle: the list of what was written. All its partitions get the same keys.
//!
//! Invariants of each replica: it holds only records that were written, at their offsets. It has the newest record of
//! each key unless that is a tombstone, and no value that a tombstone has deleted. Aborted writes do not count.

use std::{
    collections::{BTreeMap, BTreeSet},
    ops::Range,
    sync::{Arc, atomic::Ordering::Relaxed},
    time::Duration,
};

use busbar_broker::{partition::Replica, service::fetch::Isolation};
use busbar_client::{Client, Compression, Delivery, Producer, Record, TransactionOutcome};
use busbar_machine::partition::records::is_thinned;
use busbar_proto::{
    Offset, PartitionId,
    batch::{self, RecordView},
};

use super::{STATES, Workload};
use crate::{remote::Batch, rng::SimRng};

/// Keys are drawn from this many, and the range moves on, so that some tombstones are never superseded.
const ACTIVE_KEYS: u64 = 20;
const RECORDS_PER_NEW_KEY: u64 = 15;
const TOMBSTONE_PERCENT: u64 = 25;
const ROUND_RECORDS: Range<u64> = 1..14;
const ROUND_PAUSE_MS: Range<u64> = 20..300;
const FILLER_BYTES: Range<u64> = 0..3_000;
/// The rounds after which the producer is replaced by one with another codec.
const PRODUCER_ROUNDS: u64 = 30;
const TRANSACTION_TIMEOUT: Duration = Duration::from_secs(4);
const ABORT_PERCENT: u64 = 40;

/// A key, and the number of its value unless it is a tombstone.
type Write = (u64, Option<u64>);

/// What the writer has sent to one partition.
#[derive(Debug, Default)]
pub(super) struct Ledger {
    sent: u64,
    /// By offset.
    acknowledged: BTreeMap<u64, Write>,
    /// These may be stored at any offset.
    uncertain: BTreeSet<Write>,
}

impl Ledger {
    /// Checks all records below `end`, in offset order. Returns the number of keys whose tombstones are gone.
    fn check(&self, records: &[(u64, Write)], end: u64) -> Result<usize, String> {
        if !records.is_sorted_by(|one, next| one.0 < next.0) {
            return Err("its offsets do not ascend".to_owned());
        }
        for (offset, write) in records {
            if !self.acknowledged.get(offset).map_or(self.uncertain.contains(write), |known| known == write) {
                return Err(format!("{write:?} was not written at offset {offset}"));
            }
        }
        let held: BTreeMap<_, _> = records.iter().map(|&(offset, (key, value))| (key, (offset, value))).collect();
        let newest: BTreeMap<_, _> =
            self.acknowledged.range(..end).map(|(&at, &(key, value))| (key, (at, value))).collect();
        let mut gone = 0;
        for (key, (offset, value)) in newest {
            let may_be_deleted = value.is_none() || self.uncertain.contains(&(key, None));
            match held.get(&key) {
                Some((found, _)) if *found >= offset => {}
                Some((_, None)) if may_be_deleted => {}
                None if may_be_deleted => gone += 1,
                found => return Err(format!("key {key} has {value:?} at offset {offset}, but ends with {found:?}")),
            }
        }
        Ok(gone)
    }
}

pub(super) async fn write(workload: Workload) {
    let mut rng = workload.rng();
    let client = workload.client().await;
    loop {
        let compression = *rng.pick(&[Compression::None, Compression::None, Compression::Lz4]);
        let Ok(producer) = client.producer(STATES.name).compression(compression).build().await else {
            tokio::time::sleep(rng.ms(50..500)).await;
            continue;
        };
        for _ in 0..PRODUCER_ROUNDS {
            tokio::time::sleep(rng.ms(ROUND_PAUSE_MS)).await;
            drop(workload.open.subscribe().wait_for(|is_open| *is_open).await);
            workload.in_flight.fetch_add(1, Relaxed);
            if workload.load.has_transactions && rng.percent(50) {
                drop(write_transaction(&workload, &mut rng, &client).await);
            } else {
                write_round(&workload, &mut rng, &producer).await;
            }
            workload.in_flight.fetch_sub(1, Relaxed);
        }
    }
}

/// Sends several records at once, so that they share batches, and waits for their outcomes.
async fn write_round(workload: &Workload, rng: &mut SimRng, producer: &Producer) {
    let mut sent = Vec::new();
    for _ in 0..rng.within(ROUND_RECORDS) {
        let (partition, write, record) = draw_write(workload, rng);
        sent.extend(producer.send(record).await.map(|delivery| (partition, write, delivery)));
    }
    settle(workload, sent).await;
}

/// The same in a transaction, which stays open while compaction runs.
async fn write_transaction(workload: &Workload, rng: &mut SimRng, client: &Client) -> anyhow::Result<()> {
    let mut producer = client.transactional_producer().timeout(TRANSACTION_TIMEOUT).build().await?;
    let mut transaction = producer.begin().await?;
    let mut sent = Vec::new();
    for _ in 0..rng.within(ROUND_RECORDS) {
        let (partition, write, record) = draw_write(workload, rng);
        sent.push((partition, write, transaction.send(STATES.name, record).await?));
    }
    tokio::time::sleep(rng.ms(ROUND_PAUSE_MS)).await;
    if rng.percent(ABORT_PERCENT) {
        return Ok(());
    }
    match transaction.commit().await {
        TransactionOutcome::Committed => settle(workload, sent).await,
        TransactionOutcome::Aborted(_) => {}
        TransactionOutcome::Unknown { .. } => {
            for (partition, write, _) in sent {
                workload.ledgers.lock()[partition].uncertain.insert(write);
            }
        }
    }
    Ok(())
}

/// A partition, a write, and its record.
fn draw_write(workload: &Workload, rng: &mut SimRng) -> (usize, Write, Record) {
    let partition = rng.within(0..u64::from(workload.load.compacted_partitions())) as usize;
    let number = {
        let ledger = &mut workload.ledgers.lock()[partition];
        ledger.sent += 1;
        ledger.sent
    };
    let key = number / RECORDS_PER_NEW_KEY + rng.within(0..ACTIVE_KEYS);
    let value = (!rng.percent(TOMBSTONE_PERCENT)).then_some(number);
    let filler = ".".repeat(rng.within(FILLER_BYTES) as usize);
    let record = match value {
        Some(number) => Record::new(format!("{number} {filler}")).key(key.to_string()),
        None => Record::tombstone(key.to_string()),
    };
    (partition, (key, value), record.partition(partition as u32))
}

async fn settle(workload: &Workload, sent: Vec<(usize, Write, Delivery)>) {
    for (partition, write, delivery) in sent {
        match delivery.await {
            Ok(delivered) => {
                let other = workload.ledgers.lock()[partition].acknowledged.insert(delivered.offset, write);
                assert_eq!(other, None, "offset {} of {} was acknowledged twice", delivered.offset, STATES.name);
            }
            Err(error) if error.has_no_side_effects() => {}
            Err(_) => drop(workload.ledgers.lock()[partition].uncertain.insert(write)),
        }
    }
}

/// Checks a replica while nothing is written, as a new and as an old consumer reads it, and describes what is left.
/// Must run as a task of the replica's node.
///
/// # Errors
/// The replica can't be read, or an invariant is violated.
pub async fn check_states(workload: Workload, replica: Arc<Replica>) -> Result<String, String> {
    let mut left = String::new();
    for reads_thinned in [false, true] {
        let (records, thinned) = read(&replica, reads_thinned).await.map_err(|error| error.to_string())?;
        let gone = workload.ledgers.lock()[replica.partition().get() as usize].check(&records, u64::MAX)?;
        let count = records.len();
        let end = replica.bounds().1;
        left = format!("{count} of {end} records, {thinned} thinned batches, {gone} keys gone");
    }
    Ok(left)
}

/// Checks what the bucket restores of a partition, which ends at `end`. All writes must have an outcome.
///
/// # Errors
/// An invariant is violated.
pub fn check_restored_states(
    workload: &Workload,
    partition: PartitionId,
    end: Offset,
    batches: &[Arc<Batch>],
) -> Result<(), String> {
    let records: Result<Vec<_>, _> = batches.iter().flat_map(|batch| &batch.records).map(write_of).collect();
    let records = records.map_err(|error| error.to_string())?;
    workload.ledgers.lock()[partition.get() as usize].check(&records, end.get()).map(drop)
}

/// A record's offset and write.
fn write_of(record: &RecordView) -> anyhow::Result<(u64, Write)> {
    let number = |bytes: &[u8]| {
        let digits = bytes.split(|&byte| byte == b' ').next().unwrap_or_default();
        anyhow::Ok(std::str::from_utf8(digits)?.parse::<u64>()?)
    };
    let key = number(record.key.as_deref().unwrap_or_default())?;
    Ok((record.offset.get(), (key, record.value.as_deref().map(number).transpose()?)))
}

/// A replica's records, and the number of thinned batches among them.
async fn read(replica: &Arc<Replica>, reads_thinned: bool) -> anyhow::Result<(Vec<(u64, Write)>, usize)> {
    let mut reader = replica.reader(Offset::ZERO)?.isolated(Isolation::Committed).reading_thinned(reads_thinned);
    let mut records = Vec::new();
    let mut thinned = 0;
    while reader.next_offset() < reader.end() {
        for found in reader.next(1 << 20).await?.into_iter().flat_map(|run| batch::split(run.batches)) {
            let (_, batch) = found?;
            let header = if reads_thinned { batch::verify_stored(&batch)? } else { batch::verify(&batch, usize::MAX)? };
            thinned += usize::from(is_thinned(&header));
            for record in batch::records(batch)? {
                records.push(write_of(&record?)?);
            }
        }
    }
    Ok((records, thinned))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_lost_value_and_a_resurrected_key_are_found() {
        let written = [(0, (1, Some(10))), (1, (2, Some(11))), (2, (1, None)), (3, (2, Some(12)))];
        let ledger = Ledger { acknowledged: written.into(), ..Ledger::default() };
        let check = |kept: &[usize]| ledger.check(&kept.iter().map(|&at| written[at]).collect::<Vec<_>>(), 4);
        assert_eq!((check(&[0, 1, 2, 3]), check(&[2, 3]), check(&[3])), (Ok(0), Ok(0), Ok(1)));
        assert!(check(&[0, 3]).is_err(), "the tombstone went before the value");
        assert!(check(&[1, 2]).is_err(), "the newest value is lost");
        assert!(check(&[2]).is_err(), "the newest value is lost");
        assert!(ledger.check(&[(3, (2, Some(11)))], 4).is_err(), "a record has moved");
        assert_eq!(ledger.check(&written[..2], 2), Ok(0), "a prefix needs none of the later records");
    }
}
