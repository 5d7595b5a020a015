//! Decodes LZ4 frames, Kafka's format for LZ4-compressed records. Blocks are decompressed directly into the output with
//! `lz4_flex`'s block codec.
//!
//! ```text
//!  magic u32 LE | FLG u8 | BD u8 | [content size u64] | HC u8 | block... | end mark 0u32 | [content xxh32]
//!  block: length u32 LE, highest bit = uncompressed | bytes | [xxh32 of these bytes]
//! ```
//!
//! Invariant: the buffer for a block is at most 255 times the block's actual length, LZ4's best ratio. The block size
//! that the frame declares never sizes a buffer alone.
//!
//! `lz4_flex::frame::FrameDecoder` would break this invariant: it allocates an input and an output buffer of the
//! declared block size, so a frame of a few bytes can cost 8 MiB or more. It also copies each block once more.

use std::hash::Hasher;

use lz4_flex::block::{DecompressError, decompress_into, decompress_into_with_dict};
use twox_hash::XxHash32;

use super::output;

const MAGIC: u32 = 0x184d_2204;
/// How far back a linked block may refer.
const WINDOW_BYTES: usize = 64 << 10;
/// Maximum number of output bytes for one input byte.
const RATIO_MAX: usize = 255;
/// A block's first buffer is this many times its length, and each later one this many times the one before. Some
/// clients declare blocks of 4 MiB, and zeroing that much would take longer than decompressing a batch.
const BUFFER_GROWTH: usize = 8;
/// The highest bit of a block's length: the block is not compressed.
const STORED: u32 = 1 << 31;

/// The bits of the descriptor's FLG byte, below the two bits of the version.
mod flag {
    pub(super) const DICTIONARY: u8 = 1;
    pub(super) const RESERVED: u8 = 1 << 1;
    pub(super) const CONTENT_CHECKSUM: u8 = 1 << 2;
    pub(super) const CONTENT_SIZE: u8 = 1 << 3;
    pub(super) const BLOCK_CHECKSUMS: u8 = 1 << 4;
    pub(super) const INDEPENDENT_BLOCKS: u8 = 1 << 5;
}

/// Why an LZ4 frame can't be decompressed.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub(super) enum Lz4Error {
    #[error("the frame ends early")]
    Truncated,
    #[error("the frame's magic number is {0:#010x}")]
    Magic(u32),
    #[error("the frame's descriptor {0:#04x} {1:#04x} is not one of version 1")]
    Descriptor(u8, u8),
    #[error("the frame needs a dictionary")]
    Dictionary,
    #[error("the {0} checksum does not match")]
    Checksum(&'static str),
    #[error("a block has {found} bytes, the frame allows {limit}")]
    Block { found: usize, limit: usize },
    #[error("a block is corrupt: {0}")]
    Codec(String),
    #[error("the content has {found} bytes, the frame says {declared}")]
    ContentSize { found: usize, declared: u64 },
    #[error("{0} bytes follow the frame")]
    Trailing(usize),
    #[error("the content exceeds the limit")]
    Limit,
}

/// The fields of the frame descriptor.
struct Descriptor {
    linked: bool,
    block_checksums: bool,
    content_checksum: bool,
    content_bytes: Option<u64>,
    block_bytes_max: usize,
}

/// Decompresses exactly one frame to at most `limit` bytes.
pub(super) fn decompress_frame(frame: &[u8], limit: usize) -> Result<Vec<u8>, Lz4Error> {
    let mut rest = frame;
    let descriptor = read_descriptor(&mut rest)?;
    let mut out = Vec::new();

    loop {
        let word = read_u32(&mut rest)?;
        if word == 0 {
            break;
        }

        let length = (word & !STORED) as usize;
        if length > descriptor.block_bytes_max {
            return Err(Lz4Error::Block { found: length, limit: descriptor.block_bytes_max });
        }
        let block = read(&mut rest, length)?;
        if descriptor.block_checksums && read_u32(&mut rest)? != xxh32(block) {
            return Err(Lz4Error::Checksum("block"));
        }

        if word & STORED == 0 {
            decompress_block(block, &descriptor, limit, &mut out)?;
        } else {
            let needed = out.len() + block.len();
            if needed > limit {
                return Err(Lz4Error::Limit);
            }
            output::make_room(&mut out, needed, limit);
            out.extend_from_slice(block);
        }
        if out.len() > limit {
            return Err(Lz4Error::Limit);
        }
    }

    if descriptor.content_checksum && read_u32(&mut rest)? != xxh32(&out) {
        return Err(Lz4Error::Checksum("content"));
    }
    match descriptor.content_bytes {
        Some(declared) if declared != out.len() as u64 => Err(Lz4Error::ContentSize { found: out.len(), declared }),
        _ if !rest.is_empty() => Err(Lz4Error::Trailing(rest.len())),
        _ => Ok(out),
    }
}

fn read_descriptor(rest: &mut &[u8]) -> Result<Descriptor, Lz4Error> {
    let magic = read_u32(rest)?;
    if magic != MAGIC {
        return Err(Lz4Error::Magic(magic));
    }

    let described = *rest;
    let [flags, sizes] = read_array(rest)?;
    let is_version_1 = flags >> 6 == 1;
    let has_reserved_bits = flags & flag::RESERVED != 0 || sizes & 0b1000_1111 != 0;
    let has_block_size = sizes >= 0x40;
    if !is_version_1 || has_reserved_bits || !has_block_size {
        return Err(Lz4Error::Descriptor(flags, sizes));
    }
    if flags & flag::DICTIONARY != 0 {
        return Err(Lz4Error::Dictionary);
    }

    let content_bytes =
        if flags & flag::CONTENT_SIZE == 0 { None } else { Some(u64::from_le_bytes(read_array(rest)?)) };

    // HC is the second byte of the hash of everything between the magic number and HC.
    let described = &described[..described.len() - rest.len()];
    let [check] = read_array(rest)?;
    if check != (xxh32(described) >> 8) as u8 {
        return Err(Lz4Error::Checksum("descriptor"));
    }

    Ok(Descriptor {
        linked: flags & flag::INDEPENDENT_BLOCKS == 0,
        block_checksums: flags & flag::BLOCK_CHECKSUMS != 0,
        content_checksum: flags & flag::CONTENT_CHECKSUM != 0,
        content_bytes,
        // 4 to 7: 64 KiB, 256 KiB, 1 MiB, 4 MiB.
        block_bytes_max: 1 << (8 + 2 * (sizes >> 4)),
    })
}

/// Decompresses one block and appends it to `out`. A block does not declare its decompressed size, so this tries ever
/// larger buffers, up to what both the format and `limit` allow.
fn decompress_block(block: &[u8], descriptor: &Descriptor, limit: usize, out: &mut Vec<u8>) -> Result<(), Lz4Error> {
    let start = out.len();
    // The extra byte distinguishes reaching the limit from exceeding it.
    let allowed_by_limit = (limit - start).saturating_add(1);
    let allowed_by_format = descriptor.block_bytes_max.min(block.len().saturating_mul(RATIO_MAX));
    let capacity_max = allowed_by_format.min(allowed_by_limit);

    let mut capacity = block.len();
    loop {
        capacity = (capacity * BUFFER_GROWTH).max(WINDOW_BYTES).min(capacity_max);
        output::make_room(out, start + capacity, limit);
        out.resize(start + capacity, 0);
        let (earlier_output, target) = out.split_at_mut(start);
        let decompressed = if descriptor.linked && start > 0 {
            decompress_into_with_dict(block, target, &earlier_output[start.saturating_sub(WINDOW_BYTES)..])
        } else {
            decompress_into(block, target)
        };

        let error = match decompressed {
            Ok(bytes) => {
                out.truncate(start + bytes);
                return Ok(());
            }
            Err(error) => error,
        };

        let can_grow = capacity < capacity_max;
        if can_grow && matches!(error, DecompressError::OutputTooSmall { .. }) {
            continue;
        }
        // If only the limit forbids a larger buffer, the block may be valid, so don't call it corrupt.
        if !can_grow && allowed_by_limit < allowed_by_format {
            return Err(Lz4Error::Limit);
        }
        return Err(Lz4Error::Codec(error.to_string()));
    }
}

fn read<'a>(rest: &mut &'a [u8], bytes: usize) -> Result<&'a [u8], Lz4Error> {
    let (taken, left) = rest.split_at_checked(bytes).ok_or(Lz4Error::Truncated)?;
    *rest = left;
    Ok(taken)
}

fn read_array<const N: usize>(rest: &mut &[u8]) -> Result<[u8; N], Lz4Error> {
    let (taken, left) = rest.split_first_chunk().ok_or(Lz4Error::Truncated)?;
    *rest = left;
    Ok(*taken)
}

fn read_u32(rest: &mut &[u8]) -> Result<u32, Lz4Error> {
    read_array(rest).map(u32::from_le_bytes)
}

fn xxh32(bytes: &[u8]) -> u32 {
    let mut hasher = XxHash32::with_seed(0);
    hasher.write(bytes);
    hasher.finish_32()
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use std::io::Write;

    use lz4_flex::frame::{BlockMode, BlockSize, FrameEncoder, FrameInfo};
    use proptest::prelude::*;

    use super::*;

    const LIMIT: usize = 1 << 20;

    fn frame_of(content: &[u8], info: FrameInfo) -> Vec<u8> {
        let mut encoder = FrameEncoder::with_frame_info(info, Vec::new());
        encoder.write_all(content).unwrap();
        encoder.finish().unwrap()
    }

    /// Text-like content, so that some of it compresses and some does not.
    fn content() -> impl Strategy<Value = Vec<u8>> {
        let piece = (proptest::collection::vec(any::<u8>(), 0..2_000), 1..80_usize);
        proptest::collection::vec(piece, 0..6)
            .prop_map(|pieces| pieces.into_iter().flat_map(|(piece, times)| piece.repeat(times)).collect())
    }

    proptest! {
        #![proptest_config(crate::testing::seeded(32))]

        #[test]
        fn every_frame_option_is_supported(
            content in content(), linked: bool, blocks: bool, whole: bool, sized: bool, small: bool,
        ) {
            let info = FrameInfo::new()
                .block_mode(if linked { BlockMode::Linked } else { BlockMode::Independent })
                .block_size(if small { BlockSize::Max64KB } else { BlockSize::Max256KB })
                .block_checksums(blocks)
                .content_checksum(whole)
                .content_size(sized.then_some(content.len() as u64));
            let frame = frame_of(&content, info);
            prop_assert_eq!(decompress_frame(&frame, content.len()), Ok(content.clone()));
            if !content.is_empty() {
                prop_assert_eq!(decompress_frame(&frame, content.len() - 1), Err(Lz4Error::Limit));
            }
        }

        #[test]
        fn arbitrary_bytes_never_panic(bytes in proptest::collection::vec(any::<u8>(), 0..200), keep_start: bool) {
            let mut frame = frame_of(b"abcabcabcabcabc", FrameInfo::new());
            frame.truncate(if keep_start { 7 } else { 0 });
            frame.extend_from_slice(&bytes);
            let _ = decompress_frame(&frame, LIMIT);
        }
    }

    #[test]
    fn each_corruption_has_its_own_error() {
        let info = FrameInfo::new().block_checksums(true).content_checksum(true).content_size(Some(300));
        let valid = frame_of(&[7; 300], info);
        assert_eq!(decompress_frame(&valid, LIMIT), Ok(vec![7; 300]));
        let end = valid.len();
        let damaged = |at: usize, bits: u8| {
            let mut frame = valid.clone();
            frame[at] ^= bits;
            decompress_frame(&frame, LIMIT).unwrap_err()
        };
        assert_eq!(damaged(0, 1), Lz4Error::Magic(MAGIC ^ 1));
        assert!(matches!(damaged(4, 0x80), Lz4Error::Descriptor(..)));
        assert_eq!(damaged(4, 1), Lz4Error::Dictionary);
        assert_eq!(damaged(6, 1), Lz4Error::Checksum("descriptor"));
        assert!(matches!(damaged(17, 0x40), Lz4Error::Block { .. }));
        assert_eq!(damaged(end - 9, 1), Lz4Error::Checksum("block"));
        assert_eq!(damaged(end - 1, 1), Lz4Error::Checksum("content"));
        assert_eq!(decompress_frame(&valid[..end - 1], LIMIT), Err(Lz4Error::Truncated));
        assert_eq!(decompress_frame(&[&valid[..], &[0]].concat(), LIMIT), Err(Lz4Error::Trailing(1)));
    }

    #[test]
    fn declared_block_size_does_not_size_the_buffer() {
        let frame = frame_of(b"abc", FrameInfo::new().block_size(BlockSize::Max4MB));
        assert!(decompress_frame(&frame, 64 << 20).unwrap().capacity() < 4096);
    }

    #[test]
    fn the_buffer_of_a_large_block_grows_with_its_content() {
        let text: Vec<u8> = (0..8_000).flat_map(|n| format!("{{\"order\":{n}}},").into_bytes()).collect();
        for content in [text, vec![7; 600_000]] {
            let frame = frame_of(&content, FrameInfo::new().block_size(BlockSize::Max4MB));
            let read = decompress_frame(&frame, 64 << 20).unwrap();
            assert!(read == content, "{}", read.capacity());
            assert!(read.capacity() <= BUFFER_GROWTH * content.len(), "{}", read.capacity());
            assert_eq!(decompress_frame(&frame, content.len() - 1), Err(Lz4Error::Limit));
        }
    }
}
