//! Tests of the partitions that share a Raft group: their machine against independent partitions, and the encodings.

use std::collections::BTreeMap;

use busbar_machine::partition::{
    Applied, EntryHead, Location, PartitionMachine, Payload, SET_PARTITIONS_MAX, Section, SetHead, SetMachine,
    sections_of,
};
use busbar_proto::{LogIndex, LogPosition, Offset, PartitionId, ProducerEpoch, ProducerId, Term};
use bytes::BufMut as _;
use proptest::{collection, prelude::*};

use crate::support::{Log, Sent, seeded};

const SET_SIZE: u32 = 4;

pub(crate) fn hex(bytes: &[u8]) -> String {
    bytes.iter().map(|byte| format!("{byte:02x}")).collect()
}

fn batches(epoch: u64, sent: Sent, base_offset: u64) -> EntryHead {
    EntryHead::Batches { epoch: Term::new(epoch), stamped_ms: 1_000, batches: vec![sent.at(base_offset)] }
}

/// An entry in which the body of each section consists of its partition's number.
fn assemble(sections: &[(u32, EntryHead)]) -> Payload {
    let head = SetHead::new(SET_SIZE, sections.iter().map(|(number, head)| (PartitionId::new(*number), head.clone())));
    head.assemble(|at, out| out.put_bytes(sections[at].0 as u8, sections[at].1.body_bytes() as usize))
}

fn head_of(entry: &Payload) -> &[u8] {
    &entry.bytes[..entry.head_len as usize]
}

fn without(entry: &Payload, is_removed: impl Fn(u32) -> bool) -> Option<Payload> {
    let (head, body) = entry.bytes.split_at(entry.head_len as usize);
    SetHead::decode(head).unwrap().without(body, |section| is_removed(section.partition.get()))
}

fn entry() -> Payload {
    let trim = EntryHead::Trim { log_start: Offset::new(300) };
    assemble(&[(1, batches(5, Sent::new(300, 2, 0, 3), 0)), (4, trim), (200, batches(5, Sent::anonymous(1), 9))])
}

/// Partition 1 has stored its section, partition 4 has nothing to trim, and partition 200 has rejected its section.
fn machine() -> SetMachine {
    let mut machine = SetMachine::new();
    let _ = machine.apply(LogPosition::new(5, 1), head_of(&entry())).unwrap();
    machine.advance(LogPosition::new(6, 2));
    machine
}

/// These bytes are on disks: a change here needs a new version, and a reader of the old one.
#[test]
fn the_encoding_of_an_entry_is_stable() {
    let entry = entry();
    let first = "010105d00f010003d8040400065b";
    let last = "010105d00f0112010101010247";
    // version, set size, count | partition, length, head, crc | ...
    let head = format!("020403 010e{first}b33799d2 04040102ac02 c8010d{last}54a3068d");
    let body = format!("0e{first}{} 0d{last}{}", "01".repeat(91), "c8".repeat(71));
    assert_eq!(hex(head_of(&entry)), head.replace(' ', ""));
    assert_eq!(hex(&entry.bytes[entry.head_len as usize..]), body.replace(' ', ""));
}

/// The checkpoints of single partitions, which it nests, are pinned in `partition_codec.rs`.
#[test]
fn the_encoding_of_a_checkpoint_is_stable() {
    let nested = |machine: PartitionMachine| [&[machine.encode().len() as u8], &machine.encode()[..]].concat();
    let sections = SetHead::decode(head_of(&entry())).unwrap().sections;
    let partition = |at: usize| {
        let mut alone = PartitionMachine::new();
        let _ = alone.apply(LogPosition::new(5, 1), &sections[at].head);
        nested(alone)
    };
    let mut position = PartitionMachine::new();
    position.advance(LogPosition::new(6, 2));
    // version, position, count | partition, its checkpoint | ... | crc
    let head = [vec![128], nested(position), vec![3]].concat();
    let mut want = [head, vec![1], partition(0), vec![4], partition(1), vec![0xc8, 1], partition(2)].concat();
    want.put_u32(crc32fast::hash(&want));
    assert_eq!(hex(&machine().encode()), hex(&want));
    assert_eq!(SetMachine::decode(&machine().encode()).unwrap().encode(), machine().encode());
}

#[test]
fn a_group_of_one_partition_has_that_partitions_checkpoint() {
    let mut set = SetMachine::new();
    let mut alone = PartitionMachine::new();
    let at = LogPosition::new(5, 1);
    let head = batches(5, Sent::new(300, 2, 0, 3), 0);
    assert_eq!(set.apply(at, &head.encode()).unwrap().sections, [alone.apply(at, &head)]);
    assert_eq!((set.encode(), set.mark()), (alone.encode(), 3));
    assert_eq!(SetMachine::decode(&alone.encode()).unwrap().partition(None), &alone);
    assert_eq!(sections_of(&head.encode()), Ok(vec![(None, head)]));
}

#[test]
fn a_damaged_checkpoint_is_refused() {
    let bytes = machine().encode();
    for at in 0..bytes.len() {
        assert!(SetMachine::decode(&bytes[..at]).is_err(), "cut at {at}");
        for bit in 0..8 {
            let mut damaged = bytes.to_vec();
            damaged[at] ^= 1 << bit;
            assert!(SetMachine::decode(&damaged).is_err(), "bit {bit} of byte {at}");
        }
    }
}

#[test]
fn an_invalid_head_is_refused_and_changes_nothing() {
    let valid = SetHead::decode(head_of(&entry())).unwrap();
    let with =
        |order: &[usize]| SetHead { sections: order.iter().map(|at| valid.sections[*at].clone()).collect(), ..valid };
    let sized = |set_size| SetHead { set_size, ..valid.clone() };
    let heads = [with(&[1, 0]), with(&[0, 0]), sized(1), sized(2), sized(SET_PARTITIONS_MAX + 1)];
    let bytes = valid.encode();
    let cut = (0..bytes.len()).map(|len| bytes.slice(..len));
    let mut machine = machine();
    let before = machine.encode();
    for head in heads.iter().map(SetHead::encode).chain(cut).chain([[&bytes[..], &[0]].concat().into()]) {
        assert!(machine.apply(LogPosition::new(6, 3), &head).is_err(), "{}", hex(&head));
        assert_eq!(machine.encode(), before);
    }
}

#[test]
fn a_section_is_verified_alone_also_after_another_is_removed() {
    let whole = entry();
    assert_eq!(without(&whole, |partition| partition == 4), None, "a trim has no bytes");
    for (entry, partitions) in [(without(&whole, |partition| partition == 1).unwrap(), 1), (whole, 2)] {
        let head = SetHead::decode(head_of(&entry)).unwrap();
        let body = entry.bytes.slice(entry.head_len as usize..);
        let stored: Vec<_> = head.ranges().filter(|(_, range)| !range.is_empty()).collect();
        assert_eq!((stored.len(), stored.last().unwrap().1.end), (partitions, body.len()));
        for (section, range) in stored {
            let bytes = body.slice(range);
            let own = vec![section.partition.get() as u8; section.head.body_bytes() as usize];
            assert_eq!(Section::open(bytes.clone(), section.crc), Some((section.head.encode(), own.into())));
            for at in 0..bytes.len() {
                let mut damaged = bytes.to_vec();
                damaged[at] ^= 1;
                assert_eq!(Section::open(damaged.into(), section.crc), None);
                assert_eq!(Section::open(bytes.slice(..at), section.crc), None);
            }
        }
    }
}

/// An index that got only some of them would hide acknowledged records.
#[test]
fn apply_reports_all_locations_that_the_log_has_or_none() {
    let mut machine = SetMachine::new();
    let mut logged = Vec::new();
    for number in 1..=6 {
        let at = LogPosition::new(5, number);
        let valid = batches(5, Sent::anonymous(1), number - 1);
        let rejected = batches(5, Sent::anonymous(1), 99);
        let entry = assemble(&[(0, valid.clone()), (1, rejected), (2, valid.clone()), (3, valid)]);
        let _ = machine.apply(at, head_of(&entry)).unwrap();
        let head = SetHead::decode(head_of(&entry)).unwrap();
        let body = entry.head_len as usize;
        for (section, range) in head.ranges().filter(|(section, _)| section.partition.get() != 1) {
            let location = Location::of(section, at.index, body + range.start..body + range.end, 0).unwrap();
            logged.push((section.partition, location));
        }
        for from in 1..=number + 1 {
            let all = logged[3 * (from as usize - 1)..].to_vec();
            let is_kept = all.len() <= 2 * SET_SIZE as usize;
            assert_eq!(machine.locations_since(LogIndex::new(from)), is_kept.then_some(all), "{from} of {number}");
        }
    }
    let mut restarted = SetMachine::decode(&machine.encode()).unwrap();
    let entry = assemble(&[(0, batches(5, Sent::anonymous(1), 6))]);
    let _ = restarted.apply(LogPosition::new(5, 7), head_of(&entry)).unwrap();
    assert_eq!(restarted.locations_since(LogIndex::new(6)), None);
    assert_eq!(restarted.locations_since(LogIndex::new(7)).unwrap().len(), 1);
}

#[derive(Clone, Copy, Debug)]
enum Change {
    /// A batch whose sequence, offset and term are right if the three errors are 0.
    Batch {
        producer: i64,
        count: u32,
        errors: [u8; 3],
    },
    /// Trims so that this many records stay.
    Trim(u64),
    Fence(i64, i16),
}

#[derive(Clone, Debug)]
enum Step {
    /// An entry, and a mask of the partitions whose sections are removed before it is applied.
    Entry(BTreeMap<u32, Change>, u8),
    Election,
    Restart,
    Purge,
    Install,
}

fn step() -> impl Strategy<Value = Step> {
    let error = || prop_oneof![9 => Just(0_u8), 1 => Just(1)];
    let change = prop_oneof![
        6 => (0..3_i64, 1..4_u32, [error(), error(), error()])
            .prop_map(|(producer, count, errors)| Change::Batch { producer, count, errors }),
        2 => (0..3_u64).prop_map(Change::Trim),
        1 => (0..3_i64, 0..3_i16).prop_map(|(producer, epoch)| Change::Fence(producer, epoch)),
    ];
    let entry = (collection::btree_map(0..SET_SIZE, change, 1..=SET_SIZE as usize), any::<u8>());
    prop_oneof![
        12 => entry.prop_map(|(changes, removed)| Step::Entry(changes, removed)),
        1 => Just(Step::Election),
        2 => Just(Step::Restart),
        1 => Just(Step::Purge),
        1 => Just(Step::Install),
    ]
}

/// A shared group beside partitions that each get their sections as whole entries.
#[derive(Default)]
struct Model {
    set: SetMachine,
    alone: [PartitionMachine; SET_SIZE as usize],
    /// The next sequence by partition, producer and epoch.
    sequences: BTreeMap<(u32, i64, i16), i32>,
    log: Log,
    term: u64,
}

impl Model {
    fn head(&self, partition: u32, change: Change) -> EntryHead {
        let alone = &self.alone[partition as usize];
        match change {
            Change::Batch { producer, count, errors: [sequence, offset, term] } => {
                let epoch = alone.oldest_epoch(ProducerId::new(producer)).map_or(0, |epoch| epoch.get());
                let next = self.sequences.get(&(partition, producer, epoch)).copied().unwrap_or(0);
                let sent = Sent::new(producer, epoch, (next - i32::from(sequence)).abs(), count);
                batches(self.term + u64::from(term), sent, alone.next_offset().get() + u64::from(offset))
            }
            Change::Trim(kept) => {
                EntryHead::Trim { log_start: Offset::new(alone.next_offset().get().saturating_sub(kept)) }
            }
            Change::Fence(producer, epoch) => EntryHead::Fence {
                producer: ProducerId::new(producer),
                epoch: ProducerEpoch::new(epoch),
                stamped_ms: 1_000,
            },
        }
    }

    fn apply(&mut self, changes: &BTreeMap<u32, Change>, removed: u8) {
        let sections: Vec<_> = changes.iter().map(|(number, change)| (*number, self.head(*number, *change))).collect();
        let at = self.log.next(self.term);
        let entry = assemble(&sections);
        let mut want = Vec::new();
        for (partition, head) in &sections {
            let applied = self.alone[*partition as usize].apply(at, head);
            if let (Applied::Stored { .. }, EntryHead::Batches { batches, .. }) = (&applied, head) {
                let key = (*partition, batches[0].producer_id.get(), batches[0].producer_epoch.get());
                self.sequences.insert(key, batches[0].base_sequence.get() + batches[0].record_count as i32);
            }
            want.push(applied);
        }
        let entry = without(&entry, |partition| removed >> partition & 1 == 1).unwrap_or(entry);
        let applied = self.set.apply(at, head_of(&entry)).unwrap();
        let has_trimmed = want.iter().any(|applied| matches!(applied, Applied::Trimmed { .. }));
        let is_empty = self.alone.iter().all(|alone| alone.log_start() == alone.next_offset());
        assert_eq!((applied.sections, applied.is_emptied), (want, has_trimmed && is_empty));
    }

    fn take(&mut self, step: &Step) {
        match step {
            Step::Entry(changes, removed) => self.apply(changes, *removed),
            Step::Election => {
                self.term += 1;
                self.set.advance(self.log.next(self.term));
            }
            Step::Restart => self.set = SetMachine::decode(&self.set.encode()).unwrap(),
            Step::Purge => {
                let index = LogIndex::new(self.set.applied().map_or(0, |at| at.index.get()) / 2);
                self.set.forget_below(index);
                self.alone.iter_mut().for_each(|alone| alone.forget_below(index));
            }
            Step::Install => {
                self.set.begin_after_checkpoint();
                self.alone.iter_mut().for_each(PartitionMachine::begin_after_checkpoint);
            }
        }
    }

    fn compare(&self) {
        for (partition, alone) in (0..).zip(&self.alone) {
            let shared = self.set.partition(Some(PartitionId::new(partition)));
            assert_eq!((shared.log_start(), shared.next_offset()), (alone.log_start(), alone.next_offset()));
            assert!(shared.rejected_entries().eq(alone.rejected_entries()), "partition {partition}");
            assert!(shared.producers().eq(alone.producers()), "{partition}");
            assert!(shared.fences().eq(alone.fences()), "{partition}");
        }
        assert_eq!(self.set.mark(), self.alone.iter().map(|alone| alone.next_offset().get()).sum::<u64>());
    }
}

proptest! {
    #![proptest_config(seeded(128))]

    #[test]
    fn a_shared_group_equals_independent_partitions(steps in collection::vec(step(), 1..60)) {
        let mut model = Model { term: 1, ..Model::default() };
        for step in &steps {
            model.take(step);
            model.compare();
        }
    }
}
