//! The random texts that are planted in records, and the search for them in stored bytes. The search knows the batch
//! format and no file format, so it also finds what a broker has lost track of.

use std::collections::BTreeSet;

use busbar_proto::{
    batch::{self, BatchHeader, Compression},
    limits,
};
use bytes::Bytes;

use super::ledger::Text;

const PREFIX: &str = "planted-";
const DIGITS: usize = 16;
/// Where a batch has its format's version, and that version.
const MAGIC_AT: usize = 16;
const MAGIC: u8 = 2;

/// The text as a record has it.
pub(super) fn of(text: Text) -> String {
    format!("{PREFIX}{text:016x}")
}

/// The texts that these bytes have as they are.
pub(super) fn find(bytes: &[u8]) -> impl Iterator<Item = Text> {
    bytes.windows(PREFIX.len() + DIGITS).filter_map(|window| {
        let digits = window.strip_prefix(PREFIX.as_bytes())?;
        Text::from_str_radix(str::from_utf8(digits).ok()?, 16).ok()
    })
}

/// The texts in these bytes, and in each intact compressed batch among them.
pub(super) fn search(bytes: &[u8]) -> BTreeSet<Text> {
    let mut found: BTreeSet<Text> = find(bytes).collect();
    for start in (0..bytes.len()).filter(|start| bytes.get(start + MAGIC_AT) == Some(&MAGIC)) {
        if let Some(records) = decompressed(&bytes[start..]) {
            found.extend(find(&records));
        }
    }
    found
}

/// The records of the compressed batch with which these bytes begin.
fn decompressed(bytes: &[u8]) -> Option<Bytes> {
    let header = BatchHeader::parse(bytes).ok()?;
    header.compression().ok().filter(|codec| *codec != Compression::None)?;
    let stored = bytes.get(..header.total_bytes())?;
    batch::verify_stored(stored).ok()?;
    Some(batch::records_section(Bytes::copy_from_slice(stored), limits::RECORDS_BYTES_MAX).ok()?.1)
}

#[cfg(test)]
mod tests {
    use busbar_proto::batch::{BatchBuilder, BatchOptions, NO_HEADERS, ProducerState};

    use super::*;

    #[test]
    fn the_search_finds_texts_that_compression_hides() {
        let mut builder = BatchBuilder::new(BatchOptions { compression: Compression::Zstd, max_bytes: 1 << 20 });
        for text in 1..50 {
            builder.push(1, None, Some(of(text).repeat(5).as_bytes()), NO_HEADERS).unwrap();
        }
        let file = [of(50).as_bytes(), &builder.build(ProducerState::NONE)[..], &[MAGIC; 99][..]].concat();

        assert!(find(&file).count() < 50);
        assert_eq!(search(&file), (1..=50).collect::<BTreeSet<Text>>());
    }
}
