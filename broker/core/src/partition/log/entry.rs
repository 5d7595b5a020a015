//! Builds and opens whole Raft entries of either layout. Does no I/O, and needs no running group.
//!
//! The layouts are those of a group with one partition and of a shared group.

use busbar_machine::partition::{BatchSummary, EntryHead, Payload, Section, SetHead, SetMachine, Slot};
use busbar_proto::LogIndex;
use busbar_storage::Entry;
use bytes::{BufMut as _, Bytes, BytesMut};

/// What an entry has for one partition.
pub(in crate::partition) struct OpenSection {
    pub(in crate::partition) slot: Slot,
    pub(in crate::partition) head: EntryHead,
    pub(in crate::partition) body: Bytes,
}

/// The entry with these heads, by ascending partition, for a group of `set_size` partitions. `put_body` appends the body
/// of the head at a position.
pub(in crate::partition) fn assemble(
    set_size: u32,
    heads: Vec<(Slot, EntryHead)>,
    mut put_body: impl FnMut(usize, &mut BytesMut),
) -> Payload {
    if let [(None, head)] = &heads[..] {
        return assemble_own(head, |out| put_body(0, out));
    }
    let heads = heads.into_iter().map(|(slot, head)| (slot.expect("a shared group's slot"), head));
    SetHead::new(set_size, heads).assemble(put_body)
}

/// The entry of a group with one partition.
fn assemble_own(head: &EntryHead, put_body: impl FnOnce(&mut BytesMut)) -> Payload {
    let body_bytes = usize::try_from(head.body_bytes()).unwrap_or(0);
    let head = head.encode();
    let mut payload = BytesMut::with_capacity(head.len() + body_bytes);
    payload.put_slice(&head);
    put_body(&mut payload);
    Payload { head_len: u32::try_from(head.len()).unwrap_or(u32::MAX), bytes: payload.freeze() }
}

/// The batches of an entry with their slots and summaries, except rejected ones; `None` if it is malformed. Without a
/// `machine` that has applied the entry, not every rejection is known.
///
/// The export of a stopped node's log reads records this way. A head's `epoch` is the term in which the leader assigned
/// the offsets, and `entry.term` is the term in which Raft appended the entry.
pub(crate) fn valid_batches(entry: &Entry, machine: Option<&SetMachine>) -> Option<Vec<(Slot, BatchSummary, Bytes)>> {
    let mut found = Vec::new();
    for OpenSection { slot, head, mut body } in open_stored(entry)?.1 {
        if body.len() as u64 != head.body_bytes() {
            return None;
        }

        // A leader that was deposed before the entry was appended has not acknowledged it.
        if let EntryHead::Batches { epoch, batches, .. } = head
            && epoch.get() == entry.term
            && !machine.is_some_and(|machine| machine.partition(slot).is_rejected(LogIndex::new(entry.index)))
        {
            found.extend(batches.into_iter().map(|batch| (slot, batch, body.split_to(batch.bytes as usize))));
        }
    }
    Some(found)
}

/// Like [`open`], for an entry of the log engine.
pub(super) fn open_stored(entry: &Entry) -> Option<(u32, Vec<OpenSection>)> {
    let head = entry.payload.get(..entry.head_len as usize)?;
    open(head, &entry.payload.slice(head.len()..))
}

/// The set size and the sections that [`assemble`] was given; `None` if the entry is malformed.
pub(in crate::partition) fn open(head: &[u8], body: &Bytes) -> Option<(u32, Vec<OpenSection>)> {
    if !SetHead::is_shared(head) {
        return Some((1, vec![OpenSection { slot: None, head: EntryHead::decode(head).ok()?, body: body.clone() }]));
    }

    let head = SetHead::decode(head).ok()?;
    let opened = head.ranges().map(|(section, range)| {
        let body = if range.is_empty() {
            Bytes::new()
        } else {
            Section::open(body.slice_ref(body.get(range)?), section.crc)?.1
        };
        Some(OpenSection { slot: Some(section.partition), head: section.head.clone(), body })
    });
    Some((head.set_size, opened.collect::<Option<_>>()?))
}
