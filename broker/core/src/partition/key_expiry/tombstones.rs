//! The batch of tombstones for some expired or erased keys. The sequencer builds it, because only there is it known
//! which keys still have their versions. So a key that was renewed stays.

use std::sync::Arc;

use busbar_delivery::key_expiry::EXPIRED_HEADER;
use busbar_machine::partition::{Conditions, KeyCheck, Sequencer, Slot, Verdict};
use busbar_planted::{Bug, planted};
use busbar_proto::{
    Offset, Reason, Refusal,
    batch::{BatchBuilder, BatchOptions, Compression, ProducerState},
    compaction::{KeyHash, Keyed},
    limits,
};
use bytes::Bytes;

use crate::partition::conditions::OpenLookup;

/// More than a batch's header takes.
const BATCH_FRAMING_BYTES: usize = 64;
/// More than a tombstone takes beside its key.
const RECORD_FRAMING_BYTES: usize = 64;

/// The header of the tombstone that an erasure writes.
const ERASED_HEADER: &str = "busbar-key-erased";

/// Why the leader ends keys.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(in crate::partition) enum Cause {
    /// The keys' values have expired. A key with another version does not hold up the others.
    Expired,
    /// The keys' last records are erased. The batch has all keys or none, so that the response tells which are ended.
    RecordErased,
    /// All their records are erased, so no version matters.
    KeyErased,
}

/// The lookup that has found the keys at their versions.
#[derive(Clone)]
pub(super) struct Basis {
    pub(super) cause: Cause,
    pub(super) has_key_index: bool,
    pub(super) slot: Slot,
    pub(super) as_of: Offset,
    pub(super) log_start: Offset,
    /// Whether the topic's records get the leader's time.
    pub(super) stamps_time: bool,
    pub(super) _lookup: Arc<OpenLookup>,
}

/// Keys of one partition, whose tombstones fit into one batch.
pub(crate) struct Expiries {
    basis: Basis,
    /// Each key with the version that it must still have; `None` for an absent key.
    keys: Vec<(Option<Offset>, KeyHash, Bytes)>,
    bytes: usize,
}

/// What the sequencer does for some [`Expiries`].
pub(in crate::partition) enum Decision {
    /// The sequencer stores this batch, which has these keys. The list is empty in a topic without a key index.
    Store(Bytes, Vec<Keyed>),
    /// No key needs a tombstone, if the records in flight up to this offset are stored.
    Wait(Offset),
    /// Each key has another version, or the lookup is too old to tell.
    Nothing,
}

impl Expiries {
    /// Divides the keys into batches of at most `bytes_max`, or of one key.
    pub(super) fn in_batches(basis: Basis, keys: &[(Option<Offset>, Bytes)], bytes_max: usize) -> Vec<Self> {
        let empty = || Self { basis: basis.clone(), keys: Vec::new(), bytes: BATCH_FRAMING_BYTES };
        let mut batches = Vec::new();
        let mut open = empty();
        for (version, key) in keys {
            let bytes = key.len() + RECORD_FRAMING_BYTES;
            if !open.keys.is_empty() && open.bytes + bytes > bytes_max {
                batches.push(std::mem::replace(&mut open, empty()));
            }
            open.keys.push((*version, KeyHash::of(key), key.clone()));
            open.bytes += bytes;
        }
        batches.push(open);
        batches
    }

    pub(super) fn key_count(&self) -> usize {
        self.keys.len()
    }

    pub(in crate::partition) fn cause(&self) -> Cause {
        self.basis.cause
    }

    pub(in crate::partition) fn slot(&self) -> Slot {
        self.basis.slot
    }

    pub(in crate::partition) fn stamps_time(&self) -> bool {
        self.basis.stamps_time
    }

    /// The most that the batch takes.
    pub(in crate::partition) fn bytes(&self) -> usize {
        self.bytes
    }

    /// Checks each key against the records that the sequencer has admitted since the lookup.
    ///
    /// # Errors
    /// A key is too large for any batch.
    pub(in crate::partition) fn decide(&self, sequencer: &mut Sequencer, now_ms: i64) -> Result<Decision, Refusal> {
        let Basis { cause, has_key_index, as_of, log_start, .. } = self.basis;
        let options =
            BatchOptions { compression: Compression::None, max_bytes: limits::LARGE_BATCH_BYTES_MAX as usize };
        let mut builder = BatchBuilder::large(options, self.bytes);
        let mut hashes = Vec::with_capacity(self.keys.len());
        let mut last_in_flight: Option<Offset> = None;

        for &(version, hash, ref key) in &self.keys {
            let mut check = |expected: Option<Offset>| {
                let checks = vec![KeyCheck { key: hash, expected, looked_up: version }];
                sequencer.check_keys(&Conditions { as_of, log_start, checks })
            };
            // The planted bug is deliberate, for the simulator's self-test.
            let deletes_any_value =
                cause == Cause::KeyErased || (planted(Bug::ExpireRenewedKey) && check(None) != Verdict::Admit);
            match if deletes_any_value { Verdict::Admit } else { check(version) } {
                Verdict::Admit => {
                    let header = match (cause, version) {
                        (Cause::Expired, Some(version)) => (EXPIRED_HEADER, version.get().to_string()),
                        _ => (ERASED_HEADER, "true".to_owned()),
                    };
                    builder.push(now_ms, Some(&key[..]), None, &[header]).map_err(|_| too_large(key.len()))?;
                    hashes.push(Keyed { hash, tombstone: true });
                }
                Verdict::Contested(offset) => last_in_flight = last_in_flight.max(Some(offset)),
                Verdict::Differs | Verdict::Stale => {}
            }
        }

        if builder.is_empty() || (cause == Cause::RecordErased && hashes.len() < self.keys.len()) {
            return Ok(last_in_flight.map_or(Decision::Nothing, Decision::Wait));
        }
        Ok(Decision::Store(builder.build(ProducerState::NONE), if has_key_index { hashes } else { Vec::new() }))
    }
}

fn too_large(key_bytes: usize) -> Refusal {
    Refusal::new(Reason::BatchTooLarge, format!("a key of {key_bytes} bytes is too large for a tombstone"))
}
