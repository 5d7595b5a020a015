//! The batch of tombstones for some expired keys. The sequencer builds it, because only there is it known which keys
//! still have their versions. So a key that was renewed stays, and does not hold up the others.

use std::{collections::BTreeMap, sync::Arc};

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

/// The lookup that has found the keys at their versions.
#[derive(Clone)]
pub(super) struct Basis {
    pub(super) slot: Slot,
    pub(super) as_of: Offset,
    pub(super) log_start: Offset,
    /// Whether the topic's records get the leader's time.
    pub(super) stamps_time: bool,
    pub(super) _lookup: Arc<OpenLookup>,
}

/// Expired keys of one partition, whose tombstones fit into one batch.
pub(crate) struct Expiries {
    basis: Basis,
    /// Each key with the version that has expired.
    keys: Vec<(Offset, KeyHash, Bytes)>,
    bytes: usize,
}

/// What the sequencer does for some [`Expiries`].
pub(in crate::partition) enum Decision {
    /// The sequencer stores this batch, which has these keys.
    Store(Bytes, Vec<Keyed>),
    /// No key needs a tombstone, if the records in flight up to this offset are stored.
    Wait(Offset),
    /// Each key has another version, or the lookup is too old to tell.
    Nothing,
}

impl Expiries {
    /// Divides the keys into batches of at most `bytes_max`, or of one key.
    pub(super) fn in_batches(basis: Basis, keys: &BTreeMap<Offset, Bytes>, bytes_max: usize) -> Vec<Self> {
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
        let Basis { as_of, log_start, .. } = self.basis;
        let options =
            BatchOptions { compression: Compression::None, max_bytes: limits::LARGE_BATCH_BYTES_MAX as usize };
        let mut builder = BatchBuilder::large(options, self.bytes);
        let mut hashes = Vec::with_capacity(self.keys.len());
        let mut last_in_flight: Option<Offset> = None;

        for &(version, hash, ref key) in &self.keys {
            let mut check = |expected: Option<Offset>| {
                let checks = vec![KeyCheck { key: hash, expected, looked_up: Some(version) }];
                sequencer.check_keys(&Conditions { as_of, log_start, checks })
            };
            // The planted bug is deliberate, for the simulator's self-test.
            let deletes_any_value = planted(Bug::ExpireRenewedKey) && check(None) != Verdict::Admit;
            match if deletes_any_value { Verdict::Admit } else { check(Some(version)) } {
                Verdict::Admit => {
                    let headers = [(EXPIRED_HEADER, version.get().to_string())];
                    builder.push(now_ms, Some(&key[..]), None, &headers).map_err(|_| too_large(version))?;
                    hashes.push(Keyed { hash, tombstone: true });
                }
                Verdict::Contested(offset) => last_in_flight = last_in_flight.max(Some(offset)),
                Verdict::Differs | Verdict::Stale => {}
            }
        }

        if builder.is_empty() {
            return Ok(last_in_flight.map_or(Decision::Nothing, Decision::Wait));
        }
        Ok(Decision::Store(builder.build(ProducerState::NONE), hashes))
    }
}

fn too_large(version: Offset) -> Refusal {
    Refusal::new(Reason::BatchTooLarge, format!("the key of the record at offset {version} is too large to expire"))
}
