//! The records of a fetched batch that are meant for the application.
//!
//! Invariant: an error comes before the record at the batch's last offset, so a reader that stops at the error has not
//! passed the batch.

use busbar_proto::{
    Offset,
    batch::{BatchError, BatchHeader, RecordView, Records, records},
};
use bytes::Bytes;

/// Iterates over a batch's records; ends after the first error.
#[derive(Clone, Debug)]
pub(crate) struct BatchRecords {
    header: BatchHeader,
    records: Option<Records>,
    /// Why the batch could not be opened, until that is returned.
    error: Option<BatchError>,
}

impl BatchRecords {
    /// Decompresses a verified batch. A control batch has no records for the application.
    pub(crate) fn new(header: BatchHeader, batch: Bytes) -> Self {
        match (!header.attributes.is_control()).then(|| records(batch)).transpose() {
            Ok(records) => Self { header, records, error: None },
            Err(error) => Self { header, records: None, error: Some(error) },
        }
    }

    pub(crate) fn header(&self) -> &BatchHeader {
        &self.header
    }

    /// The offset after the batch.
    pub(crate) fn end(&self) -> Offset {
        self.header.next_offset()
    }
}

impl Iterator for BatchRecords {
    type Item = Result<RecordView, BatchError>;

    fn next(&mut self) -> Option<Self::Item> {
        let Some(records) = &mut self.records else { return self.error.take().map(Err) };
        let record = records.next()?;
        let is_last = record.as_ref().is_ok_and(|view| view.offset.advance(1) == self.header.next_offset());
        // No record can follow the last offset, so whatever follows is an error.
        if is_last { records.next().or(Some(record)) } else { Some(record) }
    }
}

#[cfg(test)]
mod tests {
    use busbar_proto::batch::{Attributes, BatchBuilder, BatchOptions, HEADER_BYTES, NO_HEADERS, ProducerState};

    use super::*;

    /// Whether each item is a record, in a batch of two records with these attributes and extra bytes.
    fn read(attributes: u16, extra: &[u8]) -> Vec<bool> {
        let mut builder = BatchBuilder::new(BatchOptions::default());
        (0..2).for_each(|_| builder.push(0, None, None, NO_HEADERS).expect("fits"));
        let batch = builder.build(ProducerState::NONE);
        let mut header = BatchHeader::parse(&batch).expect("a header");
        header.attributes = Attributes::from_bits(attributes);
        header.batch_length += extra.len() as u32;
        let batch = [&header.encode()[..], &batch[HEADER_BYTES..], extra].concat();
        BatchRecords::new(header, batch.into()).map(|record| record.is_ok()).collect()
    }

    #[test]
    fn errors_come_before_the_last_offset_and_control_records_are_hidden() {
        assert_eq!(read(0, &[]), [true, true]);
        assert_eq!(read(0, &[0]), [true, false], "trailing bytes");
        assert_eq!(read(1, &[]), [false], "not gzip");
        assert_eq!(read(7, &[]), [false], "an unknown codec");
        assert_eq!(read(0x10, &[]), [true, true], "transactional");
        assert!(read(0x30, &[]).is_empty(), "control");
    }
}
