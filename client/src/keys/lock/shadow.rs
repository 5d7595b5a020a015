//! A lock's *shadow*: a second key, which keeps contenders out if the lock's key is deleted under its holder.
//!
//! The index shows no tombstone, so a deleted key looks like a released one. The shadow tells them apart, and has the
//! lease that the deletion has removed. A contender that finds only the shadow waits as for a takeover.
//!
//! Invariant: a claim and its shadow are stored in one batch, and so are the two tombstones of a release.

use bytes::Bytes;

use crate::keys::{KeyError, Keys, Version, retry::Retry};

/// The shadow's key, `busbar-lock-shadow/N/NAME`. One publish writes one partition, so `N` is the lowest number that puts
/// the key into the lock's.
pub(super) async fn key_of(keys: &Keys, name: &[u8]) -> Result<Bytes, KeyError> {
    let topic = Retry::new(keys, "look up the topic").topic().await.map_err(KeyError::Failed)?;
    let partition = topic.partition_id(name);
    let mut number = 0_u64;
    loop {
        let key = [format!("busbar-lock-shadow/{number}/").as_bytes(), name].concat();
        if topic.partition_id(&key) == partition {
            return Ok(key.into());
        }
        number += 1;
    }
}

/// The version of the shadow that follows `claim` in its batch.
pub(super) fn version_of(claim: Version) -> Version {
    Version::new(claim.offset().saturating_add(1), claim.incarnation())
}

/// The version of the claim that precedes `shadow` in its batch.
pub(super) fn claim_of(shadow: Version) -> Version {
    Version::new(shadow.offset().saturating_sub(1), shadow.incarnation())
}
