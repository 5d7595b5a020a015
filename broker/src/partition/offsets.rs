//! Translates between offsets and entry indexes in a log with one partition. A shared log has the section index.

use busbar_machine::partition::{EntryHead, SetMachine, Slot};
use busbar_proto::{LogIndex, Offset};
use busbar_storage::ReadError;

use crate::raft::Group;

/// Log start and high watermark.
pub(super) fn bounds(group: &Group<SetMachine>, slot: Slot) -> (Offset, Offset) {
    let set = group.shared().read();
    let machine = set.partition(slot);
    (machine.log_start(), machine.high_watermark())
}

/// The first log entry that may hold the record at `offset` or a later one, or `None`.
///
/// Earlier damage is not an error if it can't contain `offset` or anything later. Such damage may never be
/// repaired, because retention removes the other copies. Offsets have no gaps, so the first record after the damage
/// decides.
pub(super) async fn entry_at(group: &Group<SetMachine>, offset: Offset) -> Result<Option<LogIndex>, ReadError> {
    let log = group.log();
    let damage = match log.find_mark(offset.get()).await {
        Err(damage @ ReadError::Corrupt { .. }) => damage,
        found => return Ok(found?.map(LogIndex::new)),
    };
    let Some(behind) = log.find_mark_past_damage(offset.get()).await?.map(LogIndex::new) else {
        return Err(damage);
    };
    match stored_from(group, behind).await {
        Ok(first) if first <= offset => Ok(Some(behind)),
        _ => Err(damage),
    }
}

/// The offset of the first record in or after a log entry; the high watermark if there is none.
pub(super) async fn stored_from(group: &Group<SetMachine>, mut from: LogIndex) -> Result<Offset, ReadError> {
    loop {
        // Read this before the log, so that a record appended in between is not skipped.
        let end = bounds(group, None).1;
        // Read one entry at a time; the first one is usually enough.
        let (entries, next) = group.read_records(from, 1).await?;
        let stored = entries.iter().filter(|entry| !group.shared().read().partition(None).is_rejected(entry.index));
        let mut offsets = stored.filter_map(|entry| match EntryHead::decode(&entry.head) {
            Ok(EntryHead::Batches { batches, .. }) => batches.first().map(|batch| batch.base_offset),
            _ => None,
        });
        if let Some(offset) = offsets.next() {
            return Ok(offset);
        }
        if next <= from {
            return Ok(end);
        }
        from = next;
    }
}
