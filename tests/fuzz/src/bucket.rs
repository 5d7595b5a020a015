//! The bucket's manifests, lists of parts, blocks and backups.

use std::ops::Range;

use busbar_machine::{
    group::{Command, GroupShard, RestoreGroup, SavedGroups, TopicInfo, TopicView},
    remote::{
        Backup, LoggedBatch, Manifest, ObjectId, ObjectWriter, Part, Place, decode_list, encode_list, logged_batches,
    },
};
use busbar_proto::{Offset, PartitionId};
use bytes::{Bytes, BytesMut};

use crate::{assert_bounded, sealed, select};

const ALL: Range<Offset> = Offset::ZERO..Offset::new(u64::MAX);

/// Checks one input.
pub fn check(input: &[u8]) -> Option<()> {
    match select(input, 5)? {
        (0, bytes) => manifest(&sealed(bytes)),
        (1, bytes) => list(bytes),
        (2, bytes) => block(&Bytes::copy_from_slice(bytes)),
        (3, bytes) => backup(&sealed(bytes)),
        (_, bytes) => offsets(bytes),
    }
}

fn manifest(bytes: &[u8]) -> Option<()> {
    let manifest = Manifest::decode(bytes).ok()?;
    assert_eq!(manifest.encode(), bytes);
    assert_bounded(manifest.roots.capacity() + manifest.staged.capacity() + manifest.sources.capacity(), bytes);
    assert_eq!(manifest.id.to_string().parse(), Ok(manifest.id));
    assert!(manifest.roots.iter().all(|root| root.bytes() <= manifest.bytes()));
    manifest.roots.iter().chain(&manifest.staged).for_each(find_extents);
    Some(())
}

fn list(bytes: &[u8]) -> Option<()> {
    let parts = decode_list(bytes).ok()?;
    assert_eq!(encode_list(&parts), bytes);
    assert_bounded(parts.capacity() + parts.iter().map(|part| part.extents.capacity()).sum::<usize>(), bytes);
    parts.iter().for_each(find_extents);
    if let Some(first) = parts.first() {
        find_extents(&Part::parent(first.place, first.kind, first.rank, &parts));
    }
    Some(())
}

/// A reader would pass over the records of an extent that it does not find.
fn find_extents(part: &Part) {
    assert!(part.extents.iter().all(|extent| part.extent(extent.partition) == Some(extent)));
}

fn block(bytes: &Bytes) -> Option<()> {
    let batches = read(bytes, ALL)?;
    assert_bounded(batches.iter().map(LoggedBatch::body_bytes).sum(), bytes);
    // A reader that goes on after a batch must not get it again.
    for from in batches.iter().map(|batch| batch.summary.next_offset()) {
        assert!(read(bytes, from..ALL.end)?.iter().all(|batch| batch.summary.next_offset() > from));
    }
    let mut restamped = BytesMut::new();
    batches.iter().for_each(|batch| batch.put_frame(&mut restamped));
    let again = read(&restamped.freeze(), ALL).expect("an encoded value decodes");
    assert!(again.iter().map(|batch| batch.summary).eq(batches.iter().map(|batch| batch.summary)));
    if batches.is_sorted_by(|a, b| a.summary.next_offset() <= b.summary.base_offset) {
        assert_eq!(through_object(&batches), batches);
    }
    Some(())
}

fn read(block: &Bytes, offsets: Range<Offset>) -> Option<Vec<LoggedBatch>> {
    logged_batches(block, offsets).map(Result::ok).collect()
}

/// Writes an object, and reads it through its footer.
fn through_object(batches: &[LoggedBatch]) -> Vec<LoggedBatch> {
    let mut writer = ObjectWriter::new(ObjectId::default());
    writer.seek(PartitionId::new(0), Offset::ZERO);
    batches.iter().for_each(|batch| writer.push(batch));
    let Some(object) = writer.finish(0) else { return Vec::new() };
    let bytes = Bytes::from(object.chunks.concat());
    let verified = |place: Place| {
        let part = bytes.slice(place.position as usize..place.end() as usize);
        assert_eq!(crc32fast::hash(&part), place.crc);
        part
    };
    let blocks = decode_list(&verified(object.part.place)).expect("an encoded value decodes");
    blocks.iter().filter_map(|it| read(&verified(it.place), it.extents[0].start..it.extents[0].end)).flatten().collect()
}

fn backup(bytes: &[u8]) -> Option<()> {
    let backup = Backup::decode(bytes).ok()?;
    assert_bounded(backup.content.len() + backup.needs.iter().count(), bytes);
    assert_eq!(backup.needs.first_beyond(&backup.needs, |_| true), None);
    assert_eq!(Backup::decode(&backup.encode()), Ok(backup));
    Some(())
}

/// Whatever a backup says, its restore leaves a log and a checkpoint that the shard can start from.
fn offsets(bytes: &[u8]) -> Option<()> {
    let groups = SavedGroups::decode(bytes).ok()?;
    assert_eq!(groups.encode(), bytes);
    assert_bounded(groups.0.capacity(), bytes);
    let mut shard = GroupShard::new();
    for group in groups.0 {
        let id = group.offsets.keys().next()?.topic;
        let known = vec![TopicInfo { id, name: "restored".parse().ok()?, partitions: 4 }];
        let topics = TopicView { catalog_version: 1, known, gone: Vec::new() };
        let command = Command::Restore(Box::new(RestoreGroup { group, topics, now_ms: 1 }));
        assert_eq!(Command::decode(&command.encode()).as_ref(), Ok(&command));
        drop(shard.apply(command));
        assert_eq!(GroupShard::decode(&shard.encode()).as_ref(), Ok(&shard));
    }
    Some(())
}
