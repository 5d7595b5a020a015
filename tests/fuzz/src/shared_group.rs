//! A shared Raft group's entries, checkpoints and section index.

use busbar_machine::partition::{Location, Manifest, Payload, Section, SetHead, SetMachine};
use busbar_proto::{LogPosition, varint::put_unsigned};
use bytes::BufMut as _;

use crate::{assert_bounded, parts, sealed, select};

const CHECKPOINT_VERSION: u8 = 128;
/// A head may declare gigabytes. Larger bodies than this are not built.
const SECTION_BYTES_MAX: u64 = 1 << 14;

/// Checks one input.
pub fn check(input: &[u8]) -> Option<()> {
    match select(input, 5)? {
        (0, bytes) => entries(bytes),
        (1, bytes) => checkpoint(bytes),
        (2, bytes) => checkpoint(&nested(bytes)?),
        (3, bytes) => index_block(&sealed(bytes)),
        (_, bytes) => index_manifest(&sealed(bytes)),
    }
}

/// A replica that has reclaimed all sections, and restarts after each entry, must agree with one that does neither.
fn entries(heads: &[u8]) -> Option<()> {
    let mut whole = SetMachine::new();
    let mut reclaimed = SetMachine::new();
    for (index, bytes) in (1..).zip(parts(heads)) {
        let head = SetHead::decode(bytes).ok()?;
        assert_eq!(head.encode(), bytes);
        assert_bounded(head.sections.capacity(), bytes);
        let at = LogPosition::new(1, index);
        let placeholders = SetHead { sections: head.sections.iter().map(Section::removed).collect(), ..head };
        assert_eq!(whole.apply(at, bytes), reclaimed.apply(at, &placeholders.encode()));
        reclaimed = SetMachine::decode(&reclaimed.encode()).expect("an encoded value decodes");
        assert_eq!(reclaimed.encode(), whole.encode());
        assert_eq!(reclaimed.mark(), whole.mark());
        if head.sections.iter().all(|section| section.head.body_bytes() <= SECTION_BYTES_MAX) {
            let length = |at: usize| head.sections[at].head.body_bytes() as usize;
            read_sections(&head.clone().assemble(|at, out| out.put_bytes(at as u8, length(at))));
        }
    }
    Some(())
}

/// Each section opens alone, also after others are removed. Its body consists of its position in the entry.
fn read_sections(entry: &Payload) {
    let head = SetHead::decode(&entry.bytes[..entry.head_len as usize]).expect("an encoded value decodes");
    let body = entry.bytes.slice(entry.head_len as usize..);
    assert_eq!(head.ranges().last().map_or(0, |(_, range)| range.end), body.len());
    for (at, (section, range)) in head.ranges().enumerate().filter(|(_, (_, range))| !range.is_empty()) {
        let own = vec![at as u8; section.head.body_bytes() as usize];
        assert_eq!(Section::open(body.slice(range), section.crc), Some((section.head.encode(), own.into())));
    }
    if let Some(rest) = head.without(&body, |section| section.partition.get() % 2 == 0) {
        read_sections(&rest);
    }
}

/// Builds a group's checkpoint from those of its position and its partitions, which have checksums of their own.
fn nested(input: &[u8]) -> Option<Vec<u8>> {
    let partitions = parts(input).count().checked_sub(1)?;
    let mut out = vec![CHECKPOINT_VERSION];
    for (number, part) in parts(input).map(sealed).enumerate() {
        if number > 0 {
            put_unsigned(&mut out, number as u64);
        }
        put_unsigned(&mut out, part.len() as u64);
        out.extend(part);
        if number == 0 {
            put_unsigned(&mut out, partitions as u64);
        }
    }
    Some(out)
}

fn checkpoint(bytes: &[u8]) -> Option<()> {
    let mut machine = SetMachine::decode(&sealed(bytes)).ok()?;
    assert_bounded(machine.partitions().map(|(_, it)| 1 + it.producers().count()).sum(), bytes);
    for (_, partition) in machine.partitions() {
        assert!(partition.log_start() <= partition.local_start());
        assert!(partition.local_start() <= partition.next_offset());
    }
    let again = SetMachine::decode(&machine.encode()).expect("an encoded value decodes");
    assert!(again.partitions().eq(machine.partitions()));
    machine.begin_after_checkpoint();
    SetMachine::decode(&machine.encode()).expect("a new replica's checkpoint decodes");
    Some(())
}

fn index_block(bytes: &[u8]) -> Option<()> {
    let block = Location::decode_block(bytes).ok()?;
    assert_bounded(block.capacity(), bytes);
    assert!(block.iter().all(|location| location.base_offset < location.next_offset()));
    assert!(block.is_sorted_by(|a, b| a.next_offset() == b.base_offset && a.bytes_through() == b.bytes_before));
    assert_eq!(Location::decode_block(&Location::encode_block(&block)), Ok(block));
    Some(())
}

fn index_manifest(bytes: &[u8]) -> Option<()> {
    let manifest = Manifest::decode(bytes).ok()?;
    assert_bounded(manifest.ends.capacity(), bytes);
    assert_eq!(manifest.encode(), bytes);
    Some(())
}
