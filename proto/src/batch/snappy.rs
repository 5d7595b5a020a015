//! Decodes Snappy in the two forms that Kafka's clients write: one raw block (librdkafka, sarama), or the framing of
//! Java's xerial library.
//!
//! ```text
//!  xerial: magic, 8 bytes | version u32 | oldest compatible version u32 | (length u32 BE | raw block)...
//! ```
//! Invariant: a block's declared size is checked against the limit and against Snappy's best ratio before it sizes the
//! buffer.

use super::output;

const XERIAL_MAGIC: &[u8] = b"\x82SNAPPY\0";
const XERIAL_HEADER_BYTES: usize = 16;
/// Maximum number of output bytes for one input byte: 3 bytes copy at most 64.
const RATIO_MAX: usize = 22;

/// Why Snappy data can't be decompressed.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub(super) enum SnappyError {
    #[error("the xerial stream ends early")]
    Truncated,
    #[error("a block of {bytes} bytes can't hold the {declared} bytes that it declares")]
    Ratio { bytes: usize, declared: usize },
    #[error("{0}")]
    Codec(#[from] snap::Error),
    #[error("the content exceeds the limit")]
    Limit,
}

/// Decompresses a raw block or a xerial stream to at most `limit` bytes.
pub(super) fn decompress(section: &[u8], limit: usize) -> Result<Vec<u8>, SnappyError> {
    let mut out = Vec::new();
    // No valid raw block starts with the magic: its first element would be a copy.
    if !section.starts_with(XERIAL_MAGIC) {
        decompress_block(section, limit, &mut out)?;
        return Ok(out);
    }

    let mut rest = section;
    while !rest.is_empty() {
        // Streams may be concatenated.
        if rest.starts_with(XERIAL_MAGIC) {
            rest = rest.get(XERIAL_HEADER_BYTES..).ok_or(SnappyError::Truncated)?;
            continue;
        }

        let (length, blocks) = rest.split_first_chunk().ok_or(SnappyError::Truncated)?;
        let length = u32::from_be_bytes(*length) as usize;
        let (block, after) = blocks.split_at_checked(length).ok_or(SnappyError::Truncated)?;
        decompress_block(block, limit, &mut out)?;
        rest = after;
    }
    Ok(out)
}

/// Decompresses one raw block and appends it to `out`.
fn decompress_block(block: &[u8], limit: usize, out: &mut Vec<u8>) -> Result<(), SnappyError> {
    let start = out.len();
    let declared = snap::raw::decompress_len(block)?;
    if declared > block.len().saturating_mul(RATIO_MAX) {
        return Err(SnappyError::Ratio { bytes: block.len(), declared });
    }
    if declared > limit.saturating_sub(start) {
        return Err(SnappyError::Limit);
    }

    output::make_room(out, start + declared, limit);
    out.resize(start + declared, 0);
    snap::raw::Decoder::new().decompress(block, &mut out[start..])?;
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    fn raw(content: &[u8]) -> Vec<u8> {
        snap::raw::Encoder::new().compress_vec(content).expect("compresses")
    }

    fn xerial(blocks: &[&[u8]]) -> Vec<u8> {
        let mut stream = [XERIAL_MAGIC, &[0, 0, 0, 1, 0, 0, 0, 1]].concat();
        for block in blocks.iter().map(|block| raw(block)) {
            stream.extend((block.len() as u32).to_be_bytes());
            stream.extend(block);
        }
        stream
    }

    #[test]
    fn concatenated_streams_are_read_and_cut_ones_refused() {
        let stream = [xerial(&[b"one", b"two"]), xerial(&[b"three"])].concat();
        assert_eq!(decompress(&stream, 11).as_deref(), Ok(&b"onetwothree"[..]));
        for cut in [10, 18, stream.len() - 1] {
            assert_eq!(decompress(&stream[..cut], 11), Err(SnappyError::Truncated), "at {cut}");
        }
    }

    #[test]
    fn the_limit_covers_all_blocks_and_the_best_ratio_is_allowed() {
        let zeros = vec![0; 1 << 20];
        assert_eq!(decompress(&raw(&zeros), zeros.len()).map(|out| out.len()), Ok(zeros.len()));
        assert_eq!(decompress(&raw(&zeros), zeros.len() - 1), Err(SnappyError::Limit));
        assert_eq!(decompress(&xerial(&[b"one", b"two"]), 5), Err(SnappyError::Limit));
    }

    #[test]
    fn a_declared_size_alone_allocates_nothing() {
        let refused = decompress(&[0x80, 0x80, 0x80, 0x10, 0], usize::MAX);
        assert_eq!(refused, Err(SnappyError::Ratio { bytes: 5, declared: 32 << 20 }));
    }
}
