//! Fuzzes the payloads of peer and client messages: entry heads, commands, checkpoints, digests and filters. Each
//! decoder must handle any bytes. Accepted values are applied and must round-trip.
//!
//! Input: a byte that selects the decoder, then its [`parts`]. Random bytes are rarely a valid
//! checkpoint, so the checkpoints that the commands produce are also mutated and decoded.
#![no_main]

use busbar_fuzz::{parts, sealed};
use busbar_machine::{
    catalog::{self, Catalog},
    group::{self, GroupShard},
    partition::{EntryHead, Section, SetHead, SetMachine},
    transaction::{Call, Reply},
};
use busbar_peer as peer;
use busbar_proto::{LogPosition, compaction::KeyDigest, filter::Digest, filter::Filter, v1};
use libfuzzer_sys::fuzz_target;
use prost::Message;

/// Mutates a checkpoint with the input's last part: two bytes give a position, and the rest replace the byte there.
fn changed(checkpoint: &[u8], input: &[u8]) -> Vec<u8> {
    let Some([high, low, new @ ..]) = parts(input).last() else { return checkpoint.to_vec() };
    let at = usize::from(u16::from_be_bytes([*high, *low])) % checkpoint.len();
    [&checkpoint[..at], new, &checkpoint[at + 1..]].concat()
}

fn apply_heads(machine: &mut SetMachine, heads: &[u8]) {
    let (term, from) = machine.applied().map_or((1, 1), |at| (at.term.get(), at.index.get() + 1));
    for (index, bytes) in (from..).zip(parts(heads)) {
        if let Ok(head) = EntryHead::decode(bytes) {
            assert!(EntryHead::decode(&head.encode()).as_ref() == Ok(&head));
        }
        if let Ok(head) = SetHead::decode(bytes) {
            open_sections(&head, heads);
        }
        let _ = machine.apply(LogPosition::new(term, index), bytes);
    }
    let encoded = machine.encode();
    assert_eq!(SetMachine::decode(&encoded).expect("an encoded value decodes").encode(), encoded);
}

/// Takes any bytes as the body of a shared entry.
fn open_sections(head: &SetHead, body: &[u8]) {
    assert!(SetHead::decode(&head.encode()).as_ref() == Ok(head));
    for bytes in head.ranges().filter_map(|(_, range)| body.get(range)) {
        drop(Section::open(bytes.to_vec().into(), crc32fast::hash(bytes)));
    }
    if let Some(rest) = head.without(body, |section| section.partition.get() % 2 == 0) {
        SetHead::decode(&rest.bytes[..rest.head_len as usize]).expect("a rewritten head decodes");
    }
}

fn again<M: Message + Default + PartialEq>(bytes: &[u8]) {
    if let Ok(message) = M::decode(bytes) {
        let encoded = message.encode_to_vec();
        assert_eq!(M::decode(&encoded[..]).expect("an encoded value decodes").encode_to_vec(), encoded);
    }
}

fn restore_partition(checkpoint: &[u8], heads: &[u8]) {
    let Ok(mut machine) = SetMachine::decode(&sealed(checkpoint)) else { return };
    // Each head takes an index.
    if machine.applied().is_none_or(|at| at.index.get() < u64::MAX / 2) {
        apply_heads(&mut machine, heads);
    }
}

fn restore_catalog(checkpoint: &[u8]) {
    if let Ok(catalog) = Catalog::decode(checkpoint) {
        Catalog::decode(&catalog.encode()).expect("an encoded value decodes");
    }
}

fn restore_shard(checkpoint: &[u8]) {
    if let Ok(shard) = GroupShard::decode(checkpoint) {
        GroupShard::decode(&shard.encode()).expect("an encoded value decodes");
    }
}

fuzz_target!(|input: &[u8]| {
    let Some((which, bytes)) = input.split_first() else { return };
    let first = parts(bytes).next().unwrap_or_default();
    match which.wrapping_sub(b'0') % 9 {
        0 => {
            let mut machine = SetMachine::new();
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
            assert_eq!(Catalog::decode(&encoded).expect("an encoded value decodes").encode(), encoded);
            restore_catalog(&changed(&encoded, bytes));
        }
        3 => restore_catalog(bytes),
        4 => {
            let mut shard = GroupShard::new();
            for command in parts(bytes).filter_map(|bytes| group::Command::decode(bytes).ok()) {
                drop(shard.apply(command));
            }
            let encoded = shard.encode();
            assert_eq!(GroupShard::decode(&encoded).expect("an encoded value decodes").encode(), encoded);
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
            if let Ok(call) = Call::decode(bytes) {
                assert_eq!(Call::decode(&call.encode()).ok(), Some(call));
            }
            if let Ok(reply) = Reply::decode(bytes) {
                assert_eq!(Reply::decode(&reply.encode()).ok(), Some(reply));
            }
        }
        _ => {
            again::<v1::PublishRequest>(bytes);
            again::<v1::SubscribeRequest>(bytes);
            again::<v1::MemberRequest>(bytes);
            again::<v1::CommitRequest>(bytes);
        }
    }
});
