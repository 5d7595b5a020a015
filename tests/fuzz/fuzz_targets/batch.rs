//! Fuzzes the batch codec. Each input is also tried with a correct checksum, to reach the code behind that check. A
//! batch that a reader accepts must be readable to its end or fail with an error, with each of the codecs.
#![no_main]

use busbar_proto::{
    Offset,
    batch::{self, ChunkedBatch, Compression, HEADER_BYTES},
};
use bytes::{Buf as _, Bytes};
use libfuzzer_sys::fuzz_target;

const BATCH_BYTES_MAX: usize = 1 << 20;
const RECORDS_BYTES_MAX: usize = 4 << 20;

fn read(bytes: &[u8]) {
    let result = batch::verify(bytes, BATCH_BYTES_MAX);
    // A byte of the base offset, which may have any value, chooses the split point.
    let (front, back) = bytes.split_at(bytes.get(7).map_or(0, |at| usize::from(*at).min(bytes.len())));
    let chunks = ChunkedBatch::take(&mut front.chain(back), bytes.len());
    assert_eq!(chunks.verify(BATCH_BYTES_MAX), result, "in chunks, as a broker receives it");
    let stored = batch::verify_stored(bytes);
    let has_negative_offset = bytes.first().is_some_and(|first| *first > 0x7f);
    assert!(result.is_err() || has_negative_offset || stored == result, "what may be published may be read");
    let Ok(header) = stored else { return };
    let records = batch::records_within(Bytes::copy_from_slice(bytes), RECORDS_BYTES_MAX);
    if let Ok(records) = records {
        let count = records.take_while(Result::is_ok).count();
        assert!(count as u64 <= u64::from(header.record_count));
    }
    let mut stamped = bytes.to_vec();
    batch::stamp(&mut stamped, Offset::new(7), 3);
    assert!(batch::verify_stored(&stamped).is_ok(), "a stamp invalidates nothing");
}

fuzz_target!(|bytes: &[u8]| {
    read(bytes);
    for (_, part) in batch::split(Bytes::copy_from_slice(bytes)).flatten() {
        read(&part);
    }
    if bytes.len() > HEADER_BYTES {
        let mut sealed = bytes.to_vec();
        let length = (sealed.len() - 12) as i32;
        sealed[8..12].copy_from_slice(&length.to_be_bytes());
        for codec in 0..=Compression::Zstd.codec() {
            sealed[22] = sealed[22] & !0b111 | codec;
            let crc = crc32c::crc32c(&sealed[21..]);
            sealed[17..21].copy_from_slice(&crc.to_be_bytes());
            read(&sealed);
        }
    }
});
