//! Builds one batch of records that must be stored together, and so are never split.

use busbar_proto::{
    Reason, Refusal,
    batch::{BatchBuilder, BatchOptions, ProducerState},
    compaction::KeyDigestBuilder,
    filter::{DigestBuilder, DigestNames},
    limits, v1,
};
use bytes::Bytes;

use crate::record::{Record, push_record};

/// The options and limits of the batch.
pub(crate) struct WholeBatch {
    pub(crate) partition: u32,
    pub(crate) options: BatchOptions,
    pub(crate) digest: DigestNames,
    pub(crate) is_compacted: bool,
    /// How many of the records a split selects for another topic.
    pub(crate) unsplit_records: u32,
}

impl WholeBatch {
    /// There must be at least one record.
    pub(crate) fn build<'a>(
        self,
        records: impl Iterator<Item = &'a Record>,
        producer: ProducerState,
        now_ms: i64,
    ) -> Result<(Bytes, v1::Envelope), Refusal> {
        let Self { partition, options, digest, is_compacted, unsplit_records } = self;
        let too_large = |limit: String| {
            let message = format!("the records for partition {partition} must fit into one batch, of at most {limit}");
            Refusal::new(Reason::BatchTooLarge, message)
        };

        let mut batch = BatchBuilder::large(options, 0);
        let mut digest = DigestBuilder::new(digest);
        let mut keys = is_compacted.then(KeyDigestBuilder::new);
        for record in records {
            push_record(record, record.timestamp_ms.unwrap_or(now_ms), &mut batch, &mut digest)
                .map_err(|_| too_large(format!("{} bytes", options.max_bytes)))?;
            let Some(keys) = &mut keys else { continue };
            if keys.len() == limits::COMPACTED_BATCH_RECORDS_MAX as usize {
                return Err(too_large(format!("{} records in a compacted topic", keys.len())));
            }

            let no_key = || Refusal::new(Reason::InvalidArgument, "the topic is compacted, so each record needs a key");
            keys.push(record.key.as_ref().ok_or_else(no_key)?, record.tombstone);
        }

        let keys = keys.map_or_else(Bytes::new, |keys| keys.build());
        Ok((batch.build(producer), v1::Envelope { digest: digest.build(), keys, unsplit_records }))
    }
}
