//! Compression of a batch's records section in Kafka's framing. LZ4 and zstd are written; these, gzip and Snappy are
//! read.
//!
//! Invariant: decompression is bounded. The output's memory grows with the decoded data and stops at a limit, and no
//! window of more than 8 MiB is allocated, whatever a frame declares.

use std::{
    fmt,
    io::{Read, Write},
    str::FromStr,
};

use bytes::Bytes;
use lz4_flex::frame::{BlockMode, BlockSize, FrameEncoder, FrameInfo};
use zstd::zstd_safe::{self, zstd_sys::ZSTD_ErrorCode};

use super::{
    error::BatchError,
    lz4::{self, Lz4Error},
    output::{self, STEPPED_BYTES_MAX},
    snappy::{self, SnappyError},
};

/// zstd's default level, a good trade between speed and ratio.
const ZSTD_LEVEL: i32 = 3;
/// 8 MiB, enough for every level up to 19. The streaming decoder refuses a larger window before any allocation.
const ZSTD_WINDOW_LOG_MAX: u32 = 23;
/// zstd's result for an output buffer that is too small. Its results are negated error codes.
const ZSTD_OUTPUT_FULL: usize = (ZSTD_ErrorCode::ZSTD_error_dstSize_tooSmall as usize).wrapping_neg();
/// The factor by which the output buffer of [`decompress_zstd_in_place`] grows.
const ZSTD_OUTPUT_GROWTH: usize = 4;

/// How a batch's records are compressed; the lowest three attribute bits.
///
/// ```
/// use busbar_proto::batch::Compression;
///
/// assert_eq!(Compression::default(), Compression::None);
/// ```
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
#[repr(u8)]
pub enum Compression {
    /// No compression.
    #[default]
    None = 0,
    /// Gzip: read, never written.
    Gzip = 1,
    /// Snappy, raw or in Java's xerial framing: read, never written.
    Snappy = 2,
    /// An LZ4 frame: fast.
    Lz4 = 3,
    /// A zstd frame: a better ratio.
    Zstd = 4,
}

impl Compression {
    /// The compression that these attribute bits select.
    ///
    /// # Errors
    /// [`BatchError::UnknownCodec`] for 5 and above.
    pub const fn from_codec(codec: u8) -> Result<Self, BatchError> {
        match codec {
            0 => Ok(Self::None),
            1 => Ok(Self::Gzip),
            2 => Ok(Self::Snappy),
            3 => Ok(Self::Lz4),
            4 => Ok(Self::Zstd),
            _ => Err(BatchError::UnknownCodec { codec }),
        }
    }

    /// The attribute bits.
    pub const fn codec(self) -> u8 {
        self as u8
    }

    /// The name used in options and output.
    pub const fn as_str(self) -> &'static str {
        match self {
            Self::None => "none",
            Self::Gzip => "gzip",
            Self::Snappy => "snappy",
            Self::Lz4 => "lz4",
            Self::Zstd => "zstd",
        }
    }
}

impl fmt::Display for Compression {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.pad(self.as_str())
    }
}

impl FromStr for Compression {
    type Err = UnknownCompression;

    fn from_str(text: &str) -> Result<Self, Self::Err> {
        [Self::None, Self::Lz4, Self::Zstd]
            .into_iter()
            .find(|compression| compression.as_str() == text)
            .ok_or_else(|| UnknownCompression { found: text.to_owned() })
    }
}

/// A name that is not one of the writable codecs.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("compression must be none, lz4 or zstd, not {found:?}")]
pub struct UnknownCompression {
    /// The name that was given.
    pub found: String,
}

/// Appends the compressed `records` to `out`. Returns `false` and leaves `out` unchanged if compression saves nothing
/// or the codec is not writable. The caller then stores the records uncompressed.
pub(super) fn compress(compression: Compression, records: &[u8], out: &mut Vec<u8>) -> bool {
    let start = out.len();
    let done = match compression {
        Compression::None | Compression::Gzip | Compression::Snappy => return false,
        Compression::Lz4 => compress_lz4(records, out),
        Compression::Zstd => zstd::stream::copy_encode(records, &mut *out, ZSTD_LEVEL).is_ok(),
    };

    let saves = done && out.len() - start < records.len();
    if !saves {
        out.truncate(start);
    }
    saves
}

fn compress_lz4(records: &[u8], out: &mut Vec<u8>) -> bool {
    // Kafka's Java client rejects linked blocks and writes blocks of 64 KiB.
    let frame = FrameInfo::new().block_mode(BlockMode::Independent).block_size(BlockSize::Max64KB);
    let mut encoder = FrameEncoder::with_frame_info(frame, out);
    encoder.write_all(records).is_ok() && encoder.finish().is_ok()
}

/// Decompresses a records section. An uncompressed section is returned without a copy.
pub(super) fn decompress(compression: Compression, section: Bytes, limit: usize) -> Result<Bytes, BatchError> {
    let fail = |error: std::io::Error| BatchError::Decompress { compression, detail: error.to_string() };
    match compression {
        Compression::None if section.len() <= limit => Ok(section),
        Compression::None => Err(BatchError::UnfoldsTooLarge { compression, limit }),
        Compression::Gzip => {
            read_to_limit(&mut flate2::bufread::MultiGzDecoder::new(section.as_ref()), compression, limit)
        }
        Compression::Snappy => match snappy::decompress(&section, limit) {
            Ok(decompressed) => Ok(output::finish(decompressed)),
            Err(SnappyError::Limit) => Err(BatchError::UnfoldsTooLarge { compression, limit }),
            Err(error) => Err(BatchError::Decompress { compression, detail: error.to_string() }),
        },
        Compression::Lz4 => match lz4::decompress_frame(&section, limit) {
            Ok(decompressed) => Ok(output::finish(decompressed)),
            Err(Lz4Error::Limit) => Err(BatchError::UnfoldsTooLarge { compression, limit }),
            Err(error) => Err(BatchError::Decompress { compression, detail: error.to_string() }),
        },
        Compression::Zstd => {
            let mut decoder = zstd::stream::read::Decoder::with_buffer(section.as_ref()).map_err(fail)?;
            decoder.window_log_max(ZSTD_WINDOW_LOG_MAX).map_err(fail)?;
            match read_to_limit(&mut decoder, compression, limit) {
                // The cause may be a large window: Kafka's Java client declares 128 MiB at level 22, for any batch.
                Err(BatchError::Decompress { .. }) => decompress_zstd_in_place(&section, limit),
                read => read,
            }
        }
    }
}

/// Decompresses zstd frames with the output as their window, so that the declared window size costs no memory. That
/// needs the whole output buffer in advance, so it starts again with a larger buffer until the content fits.
fn decompress_zstd_in_place(frames: &[u8], limit: usize) -> Result<Bytes, BatchError> {
    let compression = Compression::Zstd;
    let mut capacity = frames.len().max(1);
    loop {
        capacity = capacity.saturating_mul(ZSTD_OUTPUT_GROWTH).min(limit);
        let mut decompressed = Vec::new();
        output::make_room(&mut decompressed, capacity, limit);
        decompressed.reserve_exact(capacity);
        capacity = decompressed.capacity();
        match zstd_safe::decompress(&mut decompressed, frames) {
            Ok(bytes) if bytes <= limit => return Ok(output::finish(decompressed)),
            Err(ZSTD_OUTPUT_FULL) if capacity < limit => {}
            Ok(_) | Err(ZSTD_OUTPUT_FULL) => return Err(BatchError::UnfoldsTooLarge { compression, limit }),
            Err(code) => {
                return Err(BatchError::Decompress { compression, detail: zstd_safe::get_error_name(code).to_owned() });
            }
        }
    }
}

/// Reads `decoder` to its end; fails if it yields more than `limit` bytes.
fn read_to_limit(decoder: &mut impl Read, compression: Compression, limit: usize) -> Result<Bytes, BatchError> {
    let mut decompressed = Vec::new();
    let over_limit = limit.saturating_add(1) as u64;
    let mut decoder = decoder.take(over_limit);
    let mut read = decoder.by_ref().take(STEPPED_BYTES_MAX as u64).read_to_end(&mut decompressed);
    if read.is_ok() && decompressed.len() == STEPPED_BYTES_MAX {
        // The vector may have room for more than it holds, and must not grow by itself when that is used up.
        let needed = decompressed.capacity() + 1;
        output::make_room(&mut decompressed, needed, limit);
        read = decoder.read_to_end(&mut decompressed);
    }
    if decompressed.len() > limit {
        return Err(BatchError::UnfoldsTooLarge { compression, limit });
    }
    match read {
        Ok(_) => Ok(output::finish(decompressed)),
        Err(error) => Err(BatchError::Decompress { compression, detail: error.to_string() }),
    }
}
