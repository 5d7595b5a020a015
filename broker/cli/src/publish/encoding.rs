//! Byte order marks. A UTF-8 mark is removed, UTF-16 with a mark is converted to UTF-8, and all other input passes
//! unchanged, valid text or not. Pure.
//!
//! Records are bytes, so this is not `busbar_proto::text::decode`: that believes every mark, and would turn the binary
//! line `FF FE 61 62 63` into other bytes without an error.
//!
//! Invariant: the result does not depend on how the input is divided into reads.

use anyhow::{bail, ensure};

const UTF8_MARK: &[u8] = b"\xef\xbb\xbf";
const UTF16_MARK_BYTES: usize = 2;
const UTF32_LE_MARK: &[u8] = b"\xff\xfe\0\0";
/// How much input is examined to tell UTF-16 from binary data that starts like it.
const DETECTION_BYTES_MAX: usize = 4 << 10;
const NOT_UTF16: &str = "the input starts as UTF-16 but is not valid UTF-16; to publish its bytes, use --delimiter";

#[derive(Clone, Copy, Debug)]
enum Encoding {
    Bytes,
    Utf16(ByteOrder),
}

type ByteOrder = fn([u8; 2]) -> u16;

/// The code units in `bytes`. An odd last byte is left out.
fn units(bytes: &[u8], order: ByteOrder) -> Vec<u16> {
    bytes.as_chunks().0.iter().copied().map(order).collect()
}

/// Converts input that arrives in pieces.
#[derive(Debug, Default)]
pub(super) struct Decoder {
    /// `None` until enough input has arrived.
    encoding: Option<Encoding>,
    /// The start of the input until the encoding is known; then an incomplete character.
    pending: Vec<u8>,
}

impl Decoder {
    /// Appends the converted `bytes` to `text`. On an error, `text` has what precedes the invalid part.
    pub(super) fn decode(&mut self, bytes: &[u8], is_last: bool, text: &mut Vec<u8>) -> anyhow::Result<()> {
        self.pending.extend_from_slice(bytes);
        if self.encoding.is_none()
            && let Some((encoding, mark_bytes)) = detect(&self.pending, is_last)?
        {
            self.encoding = Some(encoding);
            self.pending.drain(..mark_bytes);
        }

        match self.encoding {
            None => {}
            Some(Encoding::Bytes) => text.append(&mut self.pending),
            Some(Encoding::Utf16(order)) => {
                self.decode_utf16(order, text)?;
                ensure!(!is_last || self.pending.is_empty(), NOT_UTF16);
            }
        }
        Ok(())
    }

    /// Moves the complete characters of `pending` to `text`, as UTF-8.
    fn decode_utf16(&mut self, order: ByteOrder, text: &mut Vec<u8>) -> anyhow::Result<()> {
        let mut units = units(&self.pending, order);
        // A leading surrogate at the end waits for the other half of its character.
        units.pop_if(|unit| (0xd800..0xdc00).contains(unit));
        self.pending.drain(..units.len() * 2);

        for character in char::decode_utf16(units) {
            let Ok(character) = character else { bail!(NOT_UTF16) };
            text.extend_from_slice(character.encode_utf8(&mut [0; 4]).as_bytes());
        }
        Ok(())
    }

    /// Whether input is held back.
    pub(super) fn has_pending(&self) -> bool {
        !self.pending.is_empty()
    }
}

/// The encoding of input that begins with `start`, and the length of its mark. `None` if more input is needed.
fn detect(start: &[u8], is_last: bool) -> anyhow::Result<Option<(Encoding, usize)>> {
    if start.starts_with(UTF8_MARK) {
        return Ok(Some((Encoding::Bytes, UTF8_MARK.len())));
    }
    if start.starts_with(UTF32_LE_MARK) {
        bail!("the input starts as UTF-32: convert it to UTF-8, or use --delimiter to publish its bytes");
    }

    let unmarked = Some((Encoding::Bytes, 0));
    let order: ByteOrder = match start {
        [0xff, 0xfe, ..] => u16::from_le_bytes,
        [0xfe, 0xff, ..] => u16::from_be_bytes,
        _ => {
            let may_be_mark = UTF8_MARK.starts_with(start) || matches!(start, [0xff | 0xfe]);
            let needs_more_input = may_be_mark && !is_last;
            return Ok(if needs_more_input { None } else { unmarked });
        }
    };

    // Binary data can start with the bytes of a UTF-16 mark, and converting it would corrupt it. UTF-16 text soon has
    // an ASCII character, if only a line end, while binary lines rarely have one in UTF-16's form.
    let has_ascii = units(start, order).iter().any(|unit| (1..0x80).contains(unit));
    // Input without one is still UTF-16 if it ends on a whole unit, and not with the one-byte line end of binary lines.
    let ends_as_utf16 = is_last && start.len().is_multiple_of(2) && !start.ends_with(b"\n");
    // Undecided input is held back, so at the limit the mark is believed.
    let must_decide = start.len() >= DETECTION_BYTES_MAX;
    if has_ascii || ends_as_utf16 || must_decide {
        return Ok(Some((Encoding::Utf16(order), UTF16_MARK_BYTES)));
    }
    Ok(if is_last { unmarked } else { None })
}
