//! What peers and clients send inside of messages: entries' heads, commands, checkpoints, digests, filters. Each decoder takes any
//! bytes; what it accepts is applied, written, and read again as it was.
//!
//! Input: a byte that says which decoder, then parts with [`SEPARATOR`] between them. Hardly any bytes are a checkpoint, so the
//! checkpoints that commands have led to are decoded with some of their bytes changed, too.
#![no_main]

use busbar_machine::{
    catalog::{self, Catalog},
    group::{self, GroupShard},
    partition::{EntryHead, PartitionMachine},
};
use busbar_proto::{LogPosition, compaction::KeyDigest, filter::Digest, filter::Filter, peer, v1};
use libfuzzer_sys::fuzz_target;
use prost::Message;

/// Not a length in front of each part: that would be wrong after most mutations.
const SEPARATOR: &[u8] = b"\n\n";

fn parts(mut bytes: &[u8]) -> impl Iterator<Item = &[u8]> {
    std::iter::from_fn(move || {
        bytes.first()?;
        let end = bytes.windows(SEPARATOR.len()).position(|window| window == SEPARATOR);
        let (part, rest) = bytes.split_at(end.unwrap_or(bytes.len()));
        bytes = rest.strip_prefix(SEPARATOR).unwrap_or_default();
        Some(part)
    })
}

/// A checkpoint as the input's last part changes it: two bytes say where, the others take the place of the byte there.
fn changed(checkpoint: &[u8], input: &[u8]) -> Vec<u8> {
    let Some([high, low, new @ ..]) = parts(input).last() else { return checkpoint.to_vec() };
    let at = usize::from(u16::from_be_bytes([*high, *low])) % checkpoint.len();
    [&checkpoint[..at], new, &checkpoint[at + 1..]].concat()
}

/// With the checksum that it should have.
fn sealed(bytes: &[u8]) -> Vec<u8> {
    [bytes, &crc32fast::hash(bytes).to_be_bytes()].concat()
}

fn apply_heads(machine: &mut PartitionMachine, heads: &[u8]) {
    let (term, from) = machine.applied().map_or((1, 1), |at| (at.term.get(), at.index.get() + 1));
    for (index, bytes) in (from..).zip(parts(heads)) {
        if let Ok(head) = EntryHead::decode(bytes) {
            assert!(EntryHead::decode(&head.encode()).as_ref() == Ok(&head));
            let _ = machine.apply(LogPosition::new(term, index), &head);
        }
    }
    let encoded = machine.encode();
    assert_eq!(PartitionMachine::decode(&encoded).expect("its own bytes").encode(), encoded);
}

fn again<M: Message + Default + PartialEq>(bytes: &[u8]) {
    if let Ok(message) = M::decode(bytes) {
        let encoded = message.encode_to_vec();
        assert_eq!(M::decode(&encoded[..]).expect("its own bytes").encode_to_vec(), encoded);
    }
}

fn restore_partition(checkpoint: &[u8], heads: &[u8]) {
    let Ok(mut machine) = PartitionMachine::decode(&sealed(checkpoint)) else { return };
    // Each head takes an index.
    if machine.applied().is_none_or(|at| at.index.get() < u64::MAX / 2) {
        apply_heads(&mut machine, heads);
    }
}

fn restore_catalog(checkpoint: &[u8]) {
    if let Ok(catalog) = Catalog::decode(checkpoint) {
        Catalog::decode(&catalog.encode()).expect("its own bytes");
    }
}

fn restore_shard(checkpoint: &[u8]) {
    if let Ok(shard) = GroupShard::decode(checkpoint) {
        GroupShard::decode(&shard.encode()).expect("its own bytes");
    }
}

fuzz_target!(|input: &[u8]| {
    let Some((which, bytes)) = input.split_first() else { return };
    let first = parts(bytes).next().unwrap_or_default();
    match which.wrapping_sub(b'0') % 9 {
        0 => {
            let mut machine = PartitionMachine::new();
            apply_heads(&mut machine, bytes);
            let encoded = machine.encode();
            restore_partition(&changed(&encoded[..encoded.len() - size_of::<u32>()], bytes), bytes);
        }
        1 => restore_partition(first, bytes),
        2 => {
            let mut catalog = Catalog::new();
            for command in parts(bytes).filter_map(|bytes| catalog::Command::decode(bytes).ok()) {
                drop(catalog.apply(command));
            }
            let encoded = catalog.encode();
            assert_eq!(Catalog::decode(&encoded).expect("its own bytes").encode(), encoded);
            restore_catalog(&changed(&encoded, bytes));
        }
        3 => restore_catalog(bytes),
        4 => {
            let mut shard = GroupShard::new();
            for command in parts(bytes).filter_map(|bytes| group::Command::decode(bytes).ok()) {
                drop(shard.apply(command));
            }
            let encoded = shard.encode();
            assert_eq!(GroupShard::decode(&encoded).expect("its own bytes").encode(), encoded);
            restore_shard(&changed(&encoded, bytes));
        }
        5 => restore_shard(bytes),
        6 => {
            if let Ok(digest) = KeyDigest::decode(bytes) {
                assert_eq!(digest.iter().count(), digest.len());
            }
            let filter = std::str::from_utf8(first).ok().and_then(|text| text.parse::<Filter>().ok());
            if let (Some(filter), Some(Ok(digest))) = (filter, parts(bytes).last().map(Digest::decode)) {
                filter.may_match(&digest);
            }
        }
        7 => {
            again::<peer::Frame>(bytes);
            again::<peer::FetchEntriesResponse>(bytes);
            again::<peer::JoinResponse>(bytes);
        }
        _ => {
            again::<v1::PublishRequest>(bytes);
            again::<v1::SubscribeRequest>(bytes);
            again::<v1::MemberRequest>(bytes);
            again::<v1::CommitRequest>(bytes);
        }
    }
});
