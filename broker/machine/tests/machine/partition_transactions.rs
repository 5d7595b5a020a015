//! Tests of transactions in one partition: the last stable offset, markers, outcomes and the limits.

use std::collections::BTreeMap;

use busbar_machine::{
    partition::{
        ABORTS_MAX, Admission, Applied, BatchKind, BatchStatus, BatchSummary, ENDED_TRANSACTIONS_MAX, EntryHead,
        EnvelopeLengths, OPEN_TRANSACTIONS_MAX, PartitionMachine, ProducerLimits, RejectReason, Sequencer,
        TransactionError, Verified,
    },
    transaction::{Marker, Outcome, TransactionRef, TransactionSerial},
};
use busbar_proto::{Offset, PartitionId, ProducerId, Reason, Term};
use proptest::{collection::vec, prelude::*};

use crate::support::{Log, Sent};

const TERM: u64 = 1;

fn transaction(serial: u64) -> TransactionRef {
    TransactionRef { shard: PartitionId::new(3), serial: TransactionSerial::new(serial) }
}

fn reason(admission: Admission) -> Option<Reason> {
    if let Admission::Reject(refusal) = admission { Some(refusal.reason) } else { None }
}

/// A partition and its leader. Each batch has one record, so `stored` is indexed by offset.
struct Partition {
    machine: PartitionMachine,
    sequencer: Sequencer,
    log: Log,
    sequences: BTreeMap<i64, i32>,
    stored: Vec<BatchSummary>,
}

impl Partition {
    fn new(limits: ProducerLimits) -> Self {
        let machine = PartitionMachine::with_limits(limits);
        let (log, sequences, stored) = Default::default();
        Self { sequencer: Sequencer::new(&machine, Term::new(TERM)), machine, log, sequences, stored }
    }

    fn send_asked_at(&mut self, producer: i64, serial: u64, asked_at: Offset) -> Option<Reason> {
        let sequence = self.sequences.entry(producer).or_default();
        let header = Sent::new(producer, 0, *sequence, 1).header();
        let verified = Verified { transaction: transaction(serial), asked_at };
        let refused = reason(self.sequencer.admit_in(verified, &header, EnvelopeLengths::default(), true));
        *sequence += i32::from(refused.is_none());
        refused
    }

    fn send(&mut self, producer: i64, serial: u64) -> Option<Reason> {
        self.send_asked_at(producer, serial, self.machine.high_watermark())
    }

    fn end(&mut self, producer: i64, serial: u64, outcome: Outcome) -> Admission {
        let header = Sent::new(producer, 0, -1, 1).header();
        let producer = header.producer_id;
        let epoch = header.producer_epoch;
        self.sequencer.admit_marker(&Marker { transaction: transaction(serial), producer, epoch, outcome }, &header)
    }

    /// Applies the open entry, and checks that the entry and the state survive their encodings.
    fn apply(&mut self, now_ms: i64) {
        self.stored.extend(self.sequencer.open_batches());
        let Some(head) = self.sequencer.seal(now_ms) else { return };
        assert_eq!(EntryHead::decode(&head.encode()).as_ref(), Ok(&head));
        let at = self.log.next(TERM);
        assert!(matches!(self.machine.apply(at, &head), Applied::Stored { .. }));
        self.sequencer.committed(at, self.machine.next_offset());
        assert_eq!(PartitionMachine::decode(&self.machine.encode()).as_ref(), Ok(&self.machine));
    }

    fn status(&self, offset: usize) -> BatchStatus {
        self.machine.batch_status(&self.stored[offset])
    }

    /// The status that a scan of the log gives.
    fn scanned(&self, offset: usize) -> BatchStatus {
        let BatchKind::Transactional(wanted) = self.stored[offset].kind else { return BatchStatus::Committed };
        let status = self.stored[offset..].iter().find_map(|batch| match batch.kind {
            BatchKind::Marker(found, Outcome::Commit) if found == wanted => Some(BatchStatus::Committed),
            BatchKind::Marker(found, Outcome::Abort) if found == wanted => Some(BatchStatus::Aborted),
            _ => None,
        });
        status.unwrap_or(BatchStatus::Open)
    }
}

#[test]
fn no_batch_follows_its_marker_even_if_none_preceded_it() {
    let mut partition = Partition::new(ProducerLimits::default());
    let _ = partition.end(7, 5, Outcome::Abort);
    assert_eq!(partition.send(7, 5), Some(Reason::Overloaded), "the marker is in the open entry");
    partition.apply(0);
    let late = BatchSummary { kind: BatchKind::Transactional(transaction(5)), ..Sent::new(7, 0, 0, 1).at(1) };
    let head = EntryHead::Batches { epoch: Term::new(TERM), stamped_ms: 0, batches: vec![late] };
    let ended = RejectReason::Transaction { producer: ProducerId::new(7), error: TransactionError::Ended };
    assert_eq!(partition.machine.apply(partition.log.next(TERM), &head), Applied::Rejected(ended));
}

#[test]
fn a_repeated_marker_waits_for_the_first_and_leaves_the_next_transaction_open() {
    let mut partition = Partition::new(ProducerLimits::default());
    let base_offset = Offset::new(1);
    partition.send(7, 5);
    assert_eq!(partition.end(7, 5, Outcome::Commit), Admission::Accept { base_offset });
    assert_eq!(partition.end(7, 5, Outcome::Commit), Admission::DuplicateInFlight { base_offset });
    partition.send(7, 6);
    partition.apply(0);
    assert_eq!(partition.end(7, 5, Outcome::Abort), Admission::DuplicateStored { base_offset });
    assert_eq!((partition.status(0), partition.status(2)), (BatchStatus::Committed, BatchStatus::Open));
}

#[test]
fn a_forgotten_transaction_is_neither_reopened_nor_taken_for_committed() {
    let mut partition = Partition::new(ProducerLimits::default());
    for producer in 0..=ENDED_TRANSACTIONS_MAX as i64 {
        partition.send(producer, producer as u64 + 1);
        let _ = partition.end(producer, producer as u64 + 1, Outcome::Abort);
    }
    partition.apply(0);
    let first_listed = partition.stored.len() - 2 * ABORTS_MAX;
    assert_eq!(partition.status(first_listed - 2), BatchStatus::Forgotten);
    assert_eq!(partition.status(first_listed), BatchStatus::Aborted);
    assert_eq!(partition.machine.ended_serial(ProducerId::new(0)), TransactionSerial::new(1));
    assert_eq!(partition.send_asked_at(0, 1, Offset::new(1)), Some(Reason::Overloaded));

    assert_eq!(partition.send(0, 9_000), None);
    assert!(matches!(partition.end(0, 1, Outcome::Abort), Admission::Accept { .. }));
    partition.apply(0);
    assert_eq!(partition.status(partition.stored.len() - 2), BatchStatus::Open, "that marker was not its own");
}

#[test]
fn the_limit_on_open_transactions_refuses_only_new_ones() {
    let mut partition = Partition::new(ProducerLimits::default());
    (0..OPEN_TRANSACTIONS_MAX as i64).for_each(|id| assert_eq!(partition.send(id, id as u64 + 1), None));
    assert_eq!(partition.send(9_000, 9_000), Some(Reason::LimitReached));
    partition.apply(0);
    assert_eq!((partition.send(9_000, 9_000), partition.send(0, 1)), (Some(Reason::LimitReached), None));
    let _ = partition.end(0, 1, Outcome::Commit);
    assert_eq!(partition.send(9_000, 9_000), None);
}

#[test]
fn a_producer_is_evicted_only_between_transactions_and_may_resume() {
    let mut partition = Partition::new(ProducerLimits { producers_max: 2, idle_ms_max: 100 });
    let ids = |partition: &Partition| partition.machine.producers().map(|(id, _)| id.get()).collect::<Vec<_>>();
    partition.send(7, 1);
    partition.apply(0);
    (8..11).for_each(|id| assert_eq!(reason(partition.sequencer.admit(&Sent::new(id, 0, 0, 1).header())), None));
    partition.apply(1_000);
    assert_eq!(ids(&partition), [7, 10]);
    let _ = partition.end(7, 1, Outcome::Commit);
    partition.apply(1_000);
    assert_eq!(ids(&partition), [10]);
    assert_eq!(partition.send(7, 2), None);
    partition.apply(1_000);
}

#[test]
fn retention_may_cut_into_an_open_transaction() {
    let mut partition = Partition::new(ProducerLimits::default());
    (0..3).for_each(|_| assert_eq!(partition.send(7, 1), None));
    partition.apply(0);
    let _ = partition.machine.apply(partition.log.next(TERM), &EntryHead::Trim { log_start: Offset::new(2) });
    assert_eq!(partition.machine.last_stable_offset(), Offset::new(2));
    let _ = partition.end(7, 1, Outcome::Abort);
    partition.apply(0);
    assert_eq!((partition.machine.last_stable_offset(), partition.status(2)), (Offset::new(4), BatchStatus::Aborted));
}

#[test]
fn a_transactional_producer_id_is_refused_outside_transactions() {
    let mut partition = Partition::new(ProducerLimits::default());
    assert_eq!(reason(partition.sequencer.admit(&Sent::new(1 << 61, 0, 0, 1).header())), Some(Reason::InvalidArgument));
}

#[test]
fn encodings_are_stable() {
    let mut partition = Partition::new(ProducerLimits::default());
    partition.send(7, 5);
    let _ = partition.end(7, 5, Outcome::Abort);
    let head = partition.sequencer.clone().seal(1_001).unwrap().encode();
    let batch = [0, 1, 14, 0, 0, 0, 71, 1, 1, 3, 5];
    let marker = [0, 1, 14, 0, 1, 0, 71, 0, 2, 3, 5, 0];
    assert_eq!(head[..], [&[1_u8, 0xc1, 1, 0xd2, 0x0f, 2][..], &batch[..], &marker[..]].concat()[..]);

    partition.send(7, 6);
    partition.apply(10);
    let checkpoint = partition.machine.encode();
    let open = [1_u8, 3, 6, 14, 0, 2, 20];
    let ended = [1, 14, 5, 1, 0, 0];
    let aborts = [1, 14, 0, 1, 0];
    let table = [&open[..], &ended[..], &aborts[..]].concat();
    assert!(checkpoint[0] == 4, "{:?}", &checkpoint[..]);
    assert!(checkpoint[..checkpoint.len() - 4].ends_with(&table), "{:?}", &checkpoint[..]);
}

proptest! {
    #![proptest_config(crate::support::seeded(64))]

    /// Serials are random, so batches and markers also come late, twice, and ahead of an open transaction.
    #[test]
    fn the_state_agrees_with_a_scan_of_the_log(steps in vec((0..3_i64, 0..2_u64, 0..6_u8), 0..120)) {
        let mut partition = Partition::new(ProducerLimits::default());
        for (step, (producer, ahead, action)) in steps.into_iter().enumerate() {
            let serial = (step as u64 / 16 + ahead + 1) * 3 + producer as u64;
            if action < 3 {
                partition.send(producer, serial);
            } else if action < 5 {
                let _ = partition.end(producer, serial, if action == 3 { Outcome::Commit } else { Outcome::Abort });
            } else {
                partition.apply(0);
            }
            let offsets = 0..partition.stored.len();
            for offset in offsets.clone() {
                prop_assert_eq!(partition.status(offset), partition.scanned(offset));
            }
            let stable = offsets.take_while(|&offset| partition.scanned(offset) != BatchStatus::Open).count();
            prop_assert_eq!(partition.machine.last_stable_offset(), Offset::new(stable as u64));
        }
    }
}

#[test]
fn a_partition_is_near_its_limit_only_with_recent_producers() {
    let mut partition = Partition::new(ProducerLimits { producers_max: 8, ..ProducerLimits::default() });
    (1..=7).for_each(|id| assert_eq!(partition.send(id, 1), None));
    partition.apply(0);
    let usage = |now_ms| partition.machine.usage(now_ms).map(|it| (it.used, it.is_near_limit()));
    assert_eq!(usage(1_000), [(7, true), (0, false), (7, false)]);
    assert_eq!(usage(7_200_000), [(0, false), (0, false), (7, false)]);
}
