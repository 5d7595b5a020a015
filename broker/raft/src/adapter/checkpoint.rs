//! The stored form of checkpoints. A checkpoint is the state of a group's machine at one log position, kept as a *row*
//! in the state store. Checkpoints limit what a restart replays. A new or lagging replica gets the one at the start of
//! the log instead of the purged entries.
//!
//! Key: `"cp" group(8, big-endian) index(8, big-endian)`. Value: `crc32(4) version(1) installed(1)` and a
//! `peer.Checkpoint` message.
//!
//! Invariant: a replica writes its own checkpoint only after the log is durable up to its index, so only an *installed*
//! row, which came from a peer, may lie beyond the end of the log. `for_each` enforces this. If openraft starts with an
//! applied state beyond the end of the log, it purges the whole log, with every retained record.

use std::ops::RangeInclusive;

use busbar_env::{StateError, StateStore};
use busbar_peer as wire;
use busbar_planted::{Bug, planted};
use busbar_proto::GroupId;
use busbar_storage::GroupLog;
use bytes::Bytes;
use prost::Message as _;

use super::convert::{self, Malformed};
use crate::types::{LogId, StoredMembership};

const VERSION: u8 = 1;
const HEADER_BYTES: usize = 6;

/// A machine's state as of `at`, with the membership in force there.
#[derive(Clone, Debug)]
pub struct Checkpoint {
    pub at: LogId,
    pub(crate) membership: StoredMembership,
    pub state: Bytes,
    /// Whether the checkpoint came from a peer instead of from applying the log here.
    pub installed: bool,
}

impl Checkpoint {
    pub(crate) fn to_wire(&self) -> wire::Checkpoint {
        wire::Checkpoint {
            vote: None,
            last: Some(convert::id_to_wire(&self.at)),
            membership_at: self.membership.log_id().as_ref().map(convert::id_to_wire),
            membership: Some(convert::membership_to_wire(self.membership.membership())),
            data: self.state.clone(),
        }
    }

    pub(crate) fn from_wire(message: wire::Checkpoint, installed: bool) -> Result<Self, Malformed> {
        let at = message.last.map(convert::id_from_wire).ok_or(Malformed("checkpoint without a position"))?;
        let membership = message.membership.unwrap_or_default();
        let membership_at = message.membership_at.map(convert::id_from_wire);
        let membership = convert::stored_membership_from_wire(membership_at, &membership)?;
        Ok(Self { at, membership, state: message.data, installed })
    }

    fn encode(&self) -> Vec<u8> {
        let mut bytes = vec![0; HEADER_BYTES];
        bytes[4] = VERSION;
        bytes[5] = u8::from(self.installed);
        bytes.extend_from_slice(&self.to_wire().encode_to_vec());

        let crc = crc32fast::hash(&bytes[4..]);
        bytes[..4].copy_from_slice(&crc.to_be_bytes());
        bytes
    }

    fn decode(bytes: &[u8]) -> Result<Self, Malformed> {
        let (header, message) = bytes.split_at_checked(HEADER_BYTES).ok_or(Malformed("checkpoint header"))?;
        let crc = u32::from_be_bytes([header[0], header[1], header[2], header[3]]);
        if crc != crc32fast::hash(&bytes[4..]) {
            return Err(Malformed("checkpoint checksum"));
        }
        if header[4] != VERSION {
            return Err(Malformed("checkpoint version"));
        }

        let message = wire::Checkpoint::decode(message).map_err(|_| Malformed("checkpoint message"))?;
        Self::from_wire(message, header[5] == 1)
    }
}

fn key(group: GroupId, index: u64) -> Vec<u8> {
    let mut key = b"cp".to_vec();
    key.extend_from_slice(&group.get().to_be_bytes());
    key.extend_from_slice(&index.to_be_bytes());
    key
}

fn key_range(group: GroupId) -> RangeInclusive<Vec<u8>> {
    key(group, 0)..=key(group, u64::MAX)
}

/// The keys of a group's section index. The index describes applied entries, so it is deleted with the checkpoints.
fn section_index_range(group: GroupId) -> RangeInclusive<Vec<u8>> {
    let prefix = [b"ix".as_slice(), &group.get().to_be_bytes()].concat();
    prefix.clone()..=[prefix.as_slice(), &[u8::MAX; 64]].concat()
}

/// The last index up to which this replica's own checkpoints are valid: the last durable or purged entry.
pub(crate) fn durable_end(log: &GroupLog) -> Option<u64> {
    // A deliberate bug for the simulator's self-test.
    if planted(Bug::BelieveCheckpoint) {
        return Some(u64::MAX);
    }
    log.durable_index().max(log.state().purged.map(|at| at.index))
}

/// Stores and syncs a checkpoint.
pub(crate) fn save(store: &dyn StateStore, group: GroupId, checkpoint: &Checkpoint) -> Result<(), StateError> {
    store.put(&key(group, checkpoint.at.index()), &checkpoint.encode())
}

/// Visits every usable checkpoint of a group from index `from`, oldest first, until `visit` returns false.
/// `durable_end` is the last durable index of the group's log. A row that fails its checksum is skipped with a warning,
/// and an older row or the log replaces it.
///
/// Rows are decoded one at a time, because an untrimmed log has dozens and each can have megabytes.
pub(crate) fn for_each(
    store: &dyn StateStore,
    group: GroupId,
    from: u64,
    durable_end: Option<u64>,
    mut visit: impl FnMut(Checkpoint) -> bool,
) -> Result<(), StateError> {
    store.visit(key(group, from)..=key(group, u64::MAX), &mut |_, value| {
        let row = match Checkpoint::decode(value) {
            Ok(row) => row,
            Err(error) => {
                tracing::warn!(%group, %error, "ignoring a damaged checkpoint");
                return true;
            }
        };

        let is_within_log = durable_end.is_some_and(|end| row.at.index() <= end);
        if !row.installed && !is_within_log {
            tracing::warn!(%group, at = %row.at, ?durable_end, "ignoring a checkpoint beyond the durable log");
            return true;
        }
        visit(row)
    })
}

/// The oldest usable checkpoint at or after index `from`.
pub(crate) fn first_from(
    store: &dyn StateStore,
    group: GroupId,
    from: u64,
    durable_end: Option<u64>,
) -> Result<Option<Checkpoint>, StateError> {
    let mut first = None;
    for_each(store, group, from, durable_end, |row| {
        first = Some(row);
        false
    })?;
    Ok(first)
}

/// The newest usable checkpoint of a group.
pub fn newest(
    store: &dyn StateStore,
    group: GroupId,
    durable_end: Option<u64>,
) -> Result<Option<Checkpoint>, StateError> {
    let mut newest = None;
    for_each(store, group, 0, durable_end, |row| {
        newest = Some(row);
        true
    })?;
    Ok(newest)
}

/// Deletes the checkpoints that do not belong to `log`. The rebuild of a damaged store can bring back those of entries
/// that were truncated since, or of an earlier replica of the group.
pub(crate) async fn delete_foreign(store: &dyn StateStore, group: GroupId, log: &GroupLog) -> Result<(), StateError> {
    let mut rows = Vec::new();
    for_each(store, group, 0, Some(u64::MAX), |row| {
        rows.push((convert::position(&row.at), row.installed));
        true
    })?;

    for (at, installed) in rows {
        let is_foreign = if Some(at.index) > durable_end(log) {
            !installed
        } else if let Some(purged) = log.state().purged.filter(|purged| purged.index == at.index) {
            purged.term != at.term
        } else {
            // A checkpoint may be all that is left of an entry that can't be read.
            log.term_of(at.index).await.is_ok_and(|term| term != at.term)
        };
        if is_foreign {
            tracing::warn!(%group, index = at.index, "deleting a checkpoint that does not belong to the log");
            delete(store, group, at.index)?;
        }
    }
    Ok(())
}

/// Deletes the checkpoints below `index`.
pub(crate) fn delete_below(store: &dyn StateStore, group: GroupId, index: u64) -> Result<(), StateError> {
    match index.checked_sub(1) {
        Some(last) => store.delete_range(key(group, 0)..=key(group, last)),
        None => Ok(()),
    }
}

/// Deletes the checkpoints above `index`, and the whole section index.
pub(crate) fn delete_above(store: &dyn StateStore, group: GroupId, index: u64) -> Result<(), StateError> {
    store.write(&[], &[key(group, index.saturating_add(1))..=key(group, u64::MAX), section_index_range(group)])
}

/// Deletes the checkpoint at `index`.
pub(crate) fn delete(store: &dyn StateStore, group: GroupId, index: u64) -> Result<(), StateError> {
    store.delete_range(key(group, index)..=key(group, index))
}

/// Removes a group's deleted checkpoints from the disk.
pub fn erase_deleted(store: &dyn StateStore, group: GroupId) -> Result<(), StateError> {
    store.compact(key_range(group))
}

/// Deletes every checkpoint of a group, and its section index.
pub fn delete_all(store: &dyn StateStore, group: GroupId) -> Result<(), StateError> {
    store.write(&[], &[key_range(group), section_index_range(group)])
}

#[cfg(test)]
mod tests {
    use busbar_env::state::MemoryState;

    use super::*;

    fn row(index: u64, installed: bool) -> Checkpoint {
        let at = convert::log_id(1, index);
        Checkpoint { at, membership: StoredMembership::default(), state: Bytes::from_static(b"state"), installed }
    }

    /// A checkpoint beyond the durable log must not be loaded unless it was installed: openraft would purge the whole
    /// log.
    #[test]
    fn only_installed_rows_may_lie_beyond_the_durable_log() {
        let store = MemoryState::default();
        let group = GroupId::new(7);
        for (index, installed) in [(10, false), (20, false), (30, false)] {
            save(&store, group, &row(index, installed)).unwrap();
        }
        save(&store, GroupId::new(8), &row(5, false)).unwrap();
        let indexes = |end| {
            let mut indexes = Vec::new();
            let visit = |row: Checkpoint| {
                indexes.push(row.at.index());
                true
            };
            for_each(&store, group, 0, end, visit).unwrap();
            indexes
        };
        assert_eq!(indexes(Some(25)), [10, 20]);
        assert_eq!(indexes(None), [0; 0]);
        save(&store, group, &row(40, true)).unwrap();
        assert_eq!(indexes(Some(25)), [10, 20, 40]);
        let first = |from| first_from(&store, group, from, Some(25)).unwrap().map(|row| row.at.index());
        assert_eq!((first(0), first(11), first(21), first(41)), (Some(10), Some(20), Some(40), None));
        assert_eq!(newest(&store, group, Some(25)).unwrap().map(|row| row.at.index()), Some(40));
        delete_below(&store, group, 40).unwrap();
        assert_eq!(indexes(Some(25)), [40]);
    }

    #[test]
    fn the_section_index_is_deleted_with_the_checkpoints() {
        let index_key = |group: u64, rest: &[u8]| [b"ix".as_slice(), &group.to_be_bytes(), rest].concat();
        let deletes: [fn(&dyn StateStore, GroupId) -> _; 2] =
            [delete_all, |store, group| delete_above(store, group, 5)];
        for delete in deletes {
            let store = MemoryState::default();
            save(&store, GroupId::new(7), &row(10, false)).unwrap();
            for key in [index_key(6, &[0xff; 20]), index_key(7, &[]), index_key(7, &[0xff; 20]), index_key(8, &[])] {
                store.put(&key, b"row").unwrap();
            }
            delete(&store, GroupId::new(7)).unwrap();
            let left: Vec<_> = store.scan(vec![]..=vec![0xff]).unwrap().into_iter().map(|(key, _)| key).collect();
            assert_eq!(left, [index_key(6, &[0xff; 20]), index_key(8, &[])]);
        }
    }

    #[tokio::test]
    async fn checkpoints_that_the_log_contradicts_are_deleted() {
        use busbar_storage::{Entry, LogEngine, LogOptions, Position, Threading, sim::SimVfs};

        let options = LogOptions { file_bytes: 1 << 20, threading: Threading::Manual, ..LogOptions::default() };
        let (engine, _) = LogEngine::open(std::sync::Arc::new(SimVfs::new()), "/log".as_ref(), options).unwrap();
        let log = engine.group(busbar_storage::GroupId(7)).unwrap();
        let entry = |index| Entry { term: 2, index, kind: 0, mark: 0, time_ms: 0, head_len: 0, payload: Bytes::new() };
        log.append((0..=9).map(entry).collect(), Box::new(drop)).unwrap();
        log.save_committed(Some(Position { term: 2, index: 9 }));
        log.purge(Position { term: 2, index: 3 });
        engine.drive();

        let group = GroupId::new(7);
        for (term, index, installed, is_kept) in [
            (2, 3, false, true),
            (1, 3, false, false),
            (2, 6, false, true),
            (1, 6, false, false),
            (1, 6, true, false),
            (2, 12, false, false),
            (3, 12, true, true),
        ] {
            let store = MemoryState::default();
            save(&store, group, &Checkpoint { at: convert::log_id(term, index), ..row(index, installed) }).unwrap();
            delete_foreign(&store, group, &log).await.unwrap();
            let kept = newest(&store, group, Some(u64::MAX)).unwrap();
            assert_eq!(kept.is_some(), is_kept, "{term}/{index}, installed: {installed}");
        }
    }

    #[test]
    fn a_flipped_bit_is_detected() {
        let encoded = row(3, false).encode();
        assert!(Checkpoint::decode(&encoded).is_ok());
        for position in 0..encoded.len() {
            let mut damaged = encoded.clone();
            damaged[position] ^= 1;
            assert!(Checkpoint::decode(&damaged).is_err(), "byte {position}");
        }
    }
}
