//! Record identities for deduplication. Pure.
//!
//! Invariant: a record's identity depends only on the record and the `Dedup` setting, on every machine and in every
//! version. Identities are stored with the committed offset, and the partition's next owner compares against them.

use std::hash::Hasher;

use busbar_proto::batch::{BatchHeader, RecordView};
use twox_hash::XxHash64;

/// The limit on identities remembered per partition.
pub(in crate::group) const IDS_MAX: usize = 4096;
const IDS_DEFAULT: usize = 1024;

/// Defines which records are duplicates of each other; see [`GroupBuilder::dedup`](crate::group::GroupBuilder::dedup).
///
/// A record's identity is stored as a 64-bit hash (XXH64 with a fixed seed). A record with a new identity is dropped by
/// mistake with a probability of `ids / 2^64`. For the default of 1024 that is 6 in 10^17, or one mistake in 28,000
/// years at 20,000 records a second. The hash is not keyed, so a publisher can construct collisions. It could as well
/// publish the same identity twice, and it can only collide with other publishers' identities that it can predict.
///
/// ```
/// use busbar_client::Dedup;
///
/// let events = Dedup::by_event().ids(4096);
/// let orders = Dedup::by_header("order-id");
/// # let _ = (events, orders);
/// ```
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Dedup {
    by: By,
    ids: usize,
}

#[derive(Clone, Debug, PartialEq, Eq)]
enum By {
    Event,
    Producer,
    Header(String),
}

impl Dedup {
    /// Identifies records by the CloudEvents `source` and `id`: the binary-mode headers `ce_source` and `ce_id`.
    /// Records that lack either are never dropped.
    pub fn by_event() -> Self {
        Self { by: By::Event, ids: IDS_DEFAULT }
    }

    /// Identifies records by producer id, epoch and sequence, which detects a record that was stored twice. Records
    /// without a producer id are never dropped. A record that the application publishes again gets a new sequence, so
    /// only [`Self::by_event`] or [`Self::by_header`] detects it.
    pub fn by_producer() -> Self {
        Self { by: By::Producer, ids: IDS_DEFAULT }
    }

    /// Identifies records by the last header with this name. Records without the header are never dropped.
    pub fn by_header(name: impl Into<String>) -> Self {
        Self { by: By::Header(name.into()), ids: IDS_DEFAULT }
    }

    /// Sets how many acknowledged records are remembered per partition, from 1 to 4096. A duplicate that arrives after
    /// its original was forgotten is delivered. Each identity adds 8 bytes to every commit of the partition. Default
    /// 1024.
    #[must_use]
    pub fn ids(mut self, ids: usize) -> Self {
        self.ids = ids;
        self
    }

    /// The configured number of identities, not yet validated.
    pub(in crate::group) fn ids_max(&self) -> usize {
        self.ids
    }

    /// Returns the record's identity, if it has one.
    pub(in crate::group) fn identity(&self, header: &BatchHeader, record: &RecordView) -> Option<u64> {
        let value = |name: &str| record.header(name).map(AsRef::as_ref);
        // The first part separates the kinds of identity.
        match &self.by {
            By::Event => Some(hash(&[b"event", value("ce_source")?, value("ce_id")?])),
            By::Header(name) => Some(hash(&[b"header", name.as_bytes(), value(name)?])),
            By::Producer if header.is_idempotent() => {
                let index = record.offset.distance_from(header.base_offset) as u32;
                let sequence = header.base_sequence.advance(index).get();
                let id = header.producer_id.get();
                let epoch = header.producer_epoch.get();
                Some(hash(&[b"producer", &id.to_le_bytes(), &epoch.to_le_bytes(), &sequence.to_le_bytes()]))
            }
            By::Producer => None,
        }
    }
}

/// Hashes each part with its length, so that different lists of parts never give the same input bytes.
fn hash(parts: &[&[u8]]) -> u64 {
    const SEED: u64 = 0;
    let mut hasher = XxHash64::with_seed(SEED);
    for part in parts {
        hasher.write(&(part.len() as u64).to_le_bytes());
        hasher.write(part);
    }
    hasher.finish()
}

#[cfg(test)]
mod tests {
    use busbar_proto::{
        Offset, ProducerEpoch, ProducerId, Sequence,
        batch::{BatchBuilder, BatchOptions, ProducerState, records, stamp},
    };
    use bytes::BytesMut;

    use super::*;

    /// Returns the identities of two records with these headers.
    fn identities(dedup: &Dedup, producer: ProducerState, headers: &[(&str, &str)]) -> Vec<Option<u64>> {
        let mut builder = BatchBuilder::new(BatchOptions::default());
        let headers: Vec<_> = headers.iter().map(|(name, value)| (*name, value.as_bytes())).collect();
        for _ in 0..2 {
            builder.push(1, None, None, &headers).expect("the record fits");
        }
        let mut batch = BytesMut::from(&builder.build(producer)[..]);
        stamp(&mut batch, Offset::new(70), 1);
        let records = records(batch.freeze()).expect("a built batch");
        let header = *records.header();
        records.map(|record| dedup.identity(&header, &record.expect("a valid record"))).collect()
    }

    #[test]
    fn identity_hashes_never_change() {
        let event = [("ce_source", "/shop"), ("ce_id", "1")];
        let id = ProducerId::new(7);
        let epoch = ProducerEpoch::new(2);
        let sequence = Sequence::new(i32::MAX);
        let producer = ProducerState { id, epoch, sequence };
        let [first, second] = identities(&Dedup::by_producer(), producer, &[])[..] else { panic!("two records") };
        let found = [
            identities(&Dedup::by_event(), ProducerState::NONE, &event)[0],
            identities(&Dedup::by_header("ce_id"), ProducerState::NONE, &event)[0],
            first,
            second,
        ];
        // Computed by another implementation of XXH64.
        let want = [
            3_421_602_531_514_611_070,
            9_739_167_718_318_230_728,
            18_399_406_285_326_358_031,
            10_943_918_445_654_741_038,
        ];
        assert_eq!(found, want.map(Some));
    }

    #[test]
    fn records_without_the_identifying_fields_have_no_identity() {
        for (dedup, headers) in [
            (Dedup::by_event(), &[("ce_id", "1")][..]),
            (Dedup::by_event(), &[("ce_source", "/shop")]),
            (Dedup::by_header("order"), &[("orders", "1")]),
            (Dedup::by_producer(), &[]),
        ] {
            assert_eq!(identities(&dedup, ProducerState::NONE, headers), [None, None], "{dedup:?}");
        }
        assert_ne!(hash(&[b"a", b"bc"]), hash(&[b"ab", b"c"]));
    }
}
