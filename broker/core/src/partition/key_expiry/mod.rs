//! Ends the keys that have expired. [`busbar_delivery::key_expiry`] says which records ask for that. The tombstones of
//! an erasure take the same path.
//!
//! ```text
//!   a call meets an expired key ─┐
//!                                ├─▶ lookup ─▶ sequencer: is the version still the key's? ─▶ tombstone
//!   the leader's loop finds one ─┘
//! ```
//! Invariant: a key is present until its tombstone is stored. A clock only decides when the leader writes that
//! tombstone, so a leader with another clock can't bring a key back.

mod leader_loop;
mod tombstones;

use std::{collections::BTreeMap, sync::Arc};

use busbar_delivery::{key_expiry, times::KEY_EXPIRES_AT};
use busbar_machine::{catalog::FeatureLevel, partition::records::RawRecord};
use busbar_proto::{ErrorCode, Offset, Reason, Refusal, compaction::KeyHash};
use bytes::Bytes;
use tokio::sync::oneshot;

use self::tombstones::Basis;
pub(super) use self::tombstones::{Cause, Decision};
pub(crate) use self::{leader_loop::expire_keys, tombstones::Expiries};
use super::{Replica, conditions::OpenLookup, key_index::Located, sequencer::no_leader};
use crate::admission::budget::stopping;

/// Returns the cluster's feature level, as this node knows it.
pub type LevelSource = Arc<dyn Fn() -> FeatureLevel + Send + Sync>;

/// How often the index is asked again, because keys have changed while their tombstones were written.
const ROUNDS_MAX: usize = 8;
/// A batch of tombstones ends at this size, or at the topic's limit if that is lower.
const BATCH_BYTES_TARGET: usize = 256 << 10;

/// Whether the keys of a topic expire.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Support {
    Enabled,
    /// The topic lacks the key index or compaction.
    NoStore,
    /// Some nodes may be too old, and would serve an expired key.
    BelowLevel(FeatureLevel),
}

impl Support {
    pub(super) fn of(is_store: bool, level: impl FnOnce() -> FeatureLevel) -> Self {
        if !is_store {
            return Self::NoStore;
        }
        match level() {
            level if level < FeatureLevel::V15 => Self::BelowLevel(level),
            _ => Self::Enabled,
        }
    }

    /// Refuses a record whose key would not expire as its publisher has asked. `index` is its position in the batch.
    pub(super) fn check(self, index: usize, record: &RawRecord<'_>) -> Result<(), Refusal> {
        let Some(time) = record.header(KEY_EXPIRES_AT).filter(|_| !record.is_tombstone) else { return Ok(()) };
        let refuse = |why: &str| {
            let message = format!("record {index} of the batch has the header {KEY_EXPIRES_AT}, but {why}");
            Err(ErrorCode::InvalidRecord.refusal(message))
        };

        if record.key.is_some_and(|key| key.len() > key_expiry::KEY_BYTES_MAX) {
            return refuse(&format!("only a key of up to {} bytes can expire", key_expiry::KEY_BYTES_MAX));
        }
        if key_expiry::is_copy(|name| record.header(name)) {
            return Ok(());
        }
        if key_expiry::parse(time).is_none() {
            return refuse("its value must be Unix milliseconds, such as 1900000000000");
        }
        match self {
            Self::Enabled => Ok(()),
            Self::NoStore => refuse(
                "keys expire only in a topic with a key index and compaction; `busbar topic config TOPIC --set \
                 cleanup.policy=compact` adds compaction, which removes the keys' histories",
            ),
            Self::BelowLevel(level) => refuse(&format!(
                "keys expire only from feature level 15, and the cluster is at level {level}: finish its upgrade"
            )),
        }
    }
}

impl Replica {
    /// The last record of each key, and the offset below which that is exact. The keys that have expired by the start
    /// of the call get their tombstones first. Cancel safe.
    ///
    /// # Errors
    /// The index is not available, or a tombstone can't be stored now.
    pub(crate) async fn locate_unexpired(&self, keys: &[Bytes]) -> Result<(Offset, Vec<Option<Located>>), Refusal> {
        let hashes: Vec<KeyHash> = keys.iter().map(|key| KeyHash::of(key)).collect();
        let now_ms = self.set().unix_ms();
        for _ in 0..ROUNDS_MAX {
            let (as_of, values) = self.key_index()?.values(&hashes).await?;
            let mut expired = BTreeMap::new();
            for (key, value) in keys.iter().zip(&values) {
                if let Some(value) = value.filter(|value| value.expires_ms.is_some_and(|at_ms| at_ms <= now_ms)) {
                    expired.insert(value.record.offset, key.clone());
                }
            }

            if expired.is_empty() || self.set().key_expiry_support() != Support::Enabled {
                return Ok((as_of, values.into_iter().map(|value| Some(value?.record)).collect()));
            }
            Box::pin(self.expire(expired)).await?;
        }
        Err(too_busy())
    }

    /// Returns once none of these keys has its version any more. Those that still have it get a tombstone. No quota or
    /// rate limit applies. Cancel safe.
    async fn expire(&self, mut keys: BTreeMap<Offset, Bytes>) -> Result<(), Refusal> {
        for _ in 0..ROUNDS_MAX {
            let hashes: Vec<KeyHash> = keys.values().map(|key| KeyHash::of(key)).collect();
            let open_lookup = self.open_lookup();
            let found = self.key_index()?.lookup(&hashes).await?;

            // The sequencer leaves out a key that it is not sure of, so the next round confirms each.
            let mut versions = found.versions.iter();
            keys.retain(|version, _| versions.next() == Some(&Some(*version)));
            if keys.is_empty() {
                return Ok(());
            }

            let expired: Vec<_> = keys.iter().map(|(version, key)| (Some(*version), key.clone())).collect();
            self.store_tombstones(Cause::Expired, &expired, found.as_of, open_lookup).await?;
        }
        Err(too_busy())
    }

    /// Writes a tombstone for each key that still has its version, where `None` stands for an absent key. Returns their
    /// number. Cancel safe.
    pub(crate) async fn end_erased_versions(&self, mut keys: Vec<(Option<Offset>, Bytes)>) -> Result<u64, Refusal> {
        let mut written = 0;
        for _ in 0..ROUNDS_MAX {
            let hashes: Vec<KeyHash> = keys.iter().map(|(_, key)| KeyHash::of(key)).collect();
            let open_lookup = self.open_lookup();
            let found = self.key_index()?.lookup(&hashes).await?;
            let mut versions = found.versions.iter();
            keys.retain(|(version, _)| versions.next() == Some(version));
            if keys.is_empty() {
                return Ok(written);
            }

            let batches = self.store_tombstones(Cause::RecordErased, &keys, found.as_of, open_lookup).await?;
            let mut are_stored = batches.iter().flat_map(|(count, at)| std::iter::repeat_n(at.is_some(), *count));
            let before = keys.len();
            keys.retain(|_| are_stored.next() != Some(true));
            written += (before - keys.len()) as u64;
        }
        Err(too_busy())
    }

    /// Writes a tombstone for each key, whatever its version, and returns their offsets. Cancel safe.
    pub(crate) async fn end_erased_keys(&self, keys: &[Bytes]) -> Result<Vec<Offset>, Refusal> {
        let keys: Vec<_> = keys.iter().map(|key| (None, key.clone())).collect();
        let (_, high_watermark) = self.bounds();
        let mut offsets = Vec::with_capacity(keys.len());
        for (count, at) in self.store_tombstones(Cause::KeyErased, &keys, high_watermark, self.open_lookup()).await? {
            let base_offset = at.ok_or_else(no_leader)?;
            offsets.extend((0..count as u64).map(|index| base_offset.advance(index)));
        }
        Ok(offsets)
    }

    /// `as_of` is that of the lookup which has found the versions. Returns the number of keys in each batch, in their
    /// order, and the batch's offset if the batch was stored.
    async fn store_tombstones(
        &self,
        cause: Cause,
        keys: &[(Option<Offset>, Bytes)],
        as_of: Offset,
        lookup: Arc<OpenLookup>,
    ) -> Result<Vec<(usize, Option<Offset>)>, Refusal> {
        let config = self.config();
        let basis = Basis {
            cause,
            has_key_index: config.key_index,
            slot: self.slot(),
            as_of,
            log_start: self.bounds().0,
            stamps_time: config.times.stamps_append_time,
            _lookup: lookup,
        };
        let batch_bytes_max = BATCH_BYTES_TARGET.min(config.max_batch_bytes as usize);

        let mut responses = Vec::new();
        for batch in Expiries::in_batches(basis, keys, batch_bytes_max) {
            let count = batch.key_count();
            let (sender, response) = oneshot::channel::<super::PublishResult>();
            self.set().queue_expiries(batch, Box::new(move |result| drop(sender.send(result)))).await?;
            responses.push((count, response));
        }

        let mut batches = Vec::with_capacity(responses.len());
        for (count, response) in responses {
            match response.await.map_err(|_| stopping())? {
                // The doubt concerns the tombstone. The caller's own request has had no effect yet.
                Err(refusal) if refusal.reason == Reason::OutcomeUnknown => return Err(no_leader()),
                Err(refusal) => return Err(refusal),
                Ok(stored) => batches.push((count, (!stored.duplicate).then_some(stored.base_offset))),
            }
        }
        Ok(batches)
    }
}

fn too_busy() -> Refusal {
    Refusal::new(Reason::Overloaded, "the keys change too fast for the leader to write their tombstones: retry")
}
