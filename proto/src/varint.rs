//! Variable-length integers (LEB128): seven bits a byte, least significant first; the top bit says that a byte follows.
//! Signed numbers are zig-zag encoded first, as in Kafka's record format.
//!
//! Writers always produce the shortest encoding. Readers reject a number that overflows its type, and all but
//! [`get_unsigned_lenient`] also reject an encoding that is longer than needed, so equal values have equal bytes.

use bytes::BufMut;

/// Maximum length of a 32-bit varint.
pub(crate) const I32_BYTES_MAX: usize = 5;
/// Maximum length of a 64-bit varint, signed or unsigned.
pub const I64_BYTES_MAX: usize = 10;

/// Why bytes are not a valid varint.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum VarintError {
    /// The input ends inside the number.
    #[error("the varint is truncated")]
    Truncated,
    /// The number has more bits than its type.
    #[error("the varint overflows its type")]
    Overflow,
    /// The encoding is longer than needed.
    #[error("the varint has more bytes than it needs")]
    Overlong,
}

/// Maps a signed number to an unsigned one, so that small magnitudes of either sign have short encodings.
#[inline]
pub const fn zigzag(value: i64) -> u64 {
    ((value << 1) ^ (value >> 63)) as u64
}

/// The inverse of [`zigzag`].
#[inline]
pub const fn unzigzag(raw: u64) -> i64 {
    (raw >> 1) as i64 ^ -((raw & 1) as i64)
}

/// Encoded length of an unsigned number.
#[inline]
pub const fn unsigned_bytes(value: u64) -> usize {
    let bits = u64::BITS as usize - (value | 1).leading_zeros() as usize;
    bits.div_ceil(7)
}

/// Encoded length of a signed number of either width.
#[inline]
pub(crate) const fn encoded_bytes(value: i64) -> usize {
    unsigned_bytes(zigzag(value))
}

/// Appends an unsigned number to `out`.
#[inline]
pub fn put_unsigned(out: &mut impl BufMut, value: u64) {
    write(value, |byte| out.put_u8(byte));
}

/// Writes a signed number at `at` and returns the position after it.
///
/// # Panics
/// If fewer than [`encoded_bytes`] bytes are left in `out`.
#[inline]
pub(crate) fn put(out: &mut [u8], mut at: usize, value: i64) -> usize {
    write(zigzag(value), |byte| {
        out[at] = byte;
        at += 1;
    });
    at
}

/// Reads an unsigned number at the start of `bytes`. Returns the value and its encoded length.
///
/// # Errors
/// The number is truncated, has more than 64 bits, or is not in its shortest encoding.
#[inline]
pub fn get_unsigned(bytes: &[u8]) -> Result<(u64, usize), VarintError> {
    read::<I64_BYTES_MAX, true>(bytes)
}

/// Like [`get_unsigned`], but accepts any encoding of up to `BYTES_MAX` bytes (at most [`I64_BYTES_MAX`]).
///
/// # Errors
/// The number is truncated, has more than 64 bits, or is longer than `BYTES_MAX` bytes.
#[inline]
pub fn get_unsigned_lenient<const BYTES_MAX: usize>(bytes: &[u8]) -> Result<(u64, usize), VarintError> {
    read::<BYTES_MAX, false>(bytes)
}

/// Reads a signed 32-bit number at the start of `bytes`. Returns the value and its encoded length.
#[inline(always)]
pub(crate) fn get_i32(bytes: &[u8]) -> Result<(i32, usize), VarintError> {
    let (raw, taken) = read::<I32_BYTES_MAX, true>(bytes)?;
    let raw = u32::try_from(raw).map_err(|_| VarintError::Overflow)?;
    Ok((unzigzag(raw.into()) as i32, taken))
}

/// Reads a signed 64-bit number at the start of `bytes`. Returns the value and its encoded length.
#[inline]
pub(crate) fn get_i64(bytes: &[u8]) -> Result<(i64, usize), VarintError> {
    let (raw, taken) = get_unsigned(bytes)?;
    Ok((unzigzag(raw), taken))
}

#[inline]
fn write(mut value: u64, mut put_byte: impl FnMut(u8)) {
    while value >= 0x80 {
        put_byte(value as u8 | 0x80);
        value >>= 7;
    }
    put_byte(value as u8);
}

/// Each record has six numbers, and nearly all have one or two bytes. A call for each would cost more than reading it.
#[inline(always)]
fn read<const BYTES_MAX: usize, const CANONICAL: bool>(bytes: &[u8]) -> Result<(u64, usize), VarintError> {
    const { assert!(BYTES_MAX >= 2) };
    const { assert!(BYTES_MAX <= I64_BYTES_MAX) };
    match *bytes {
        [only @ ..0x80, ..] => Ok((only.into(), 1)),
        [low, high @ 1..0x80, ..] => Ok((u64::from(low & 0x7f) | u64::from(high) << 7, 2)),
        _ => read_long::<BYTES_MAX, CANONICAL>(bytes),
    }
}

#[inline(never)]
fn read_long<const BYTES_MAX: usize, const CANONICAL: bool>(bytes: &[u8]) -> Result<(u64, usize), VarintError> {
    let mut raw = 0u64;
    for (at, &byte) in bytes.iter().take(BYTES_MAX).enumerate() {
        let shift = 7 * at as u32;
        let bits = u64::from(byte & 0x7f);
        // The shift would silently drop bits beyond the 64th.
        if (bits << shift) >> shift != bits {
            return Err(VarintError::Overflow);
        }
        raw |= bits << shift;
        if byte < 0x80 {
            let overlong = CANONICAL && byte == 0 && at > 0;
            return if overlong { Err(VarintError::Overlong) } else { Ok((raw, at + 1)) };
        }
    }
    Err(if bytes.len() < BYTES_MAX { VarintError::Truncated } else { VarintError::Overflow })
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn encode(value: i64) -> Vec<u8> {
        let mut out = [0; I64_BYTES_MAX];
        let end = put(&mut out, 0, value);
        out[..end].to_vec()
    }

    #[test]
    fn known_encodings() {
        for (value, bytes) in [
            (0, &[0x00][..]),
            (-1, &[0x01]),
            (1, &[0x02]),
            (63, &[0x7e]),
            (-64, &[0x7f]),
            (64, &[0x80, 0x01]),
            (i64::from(i32::MAX), &[0xfe, 0xff, 0xff, 0xff, 0x0f]),
            (i64::from(i32::MIN), &[0xff, 0xff, 0xff, 0xff, 0x0f]),
        ] {
            assert_eq!(encode(value), bytes, "{value}");
            assert_eq!(get_i32(bytes).map(|(read, taken)| (i64::from(read), taken)), Ok((value, bytes.len())));
        }
        assert_eq!(encode(i64::MIN), [0xff, 0xff, 0xff, 0xff, 0xff, 0xff, 0xff, 0xff, 0xff, 0x01]);
    }

    #[test]
    fn invalid_encodings() {
        for (bytes, error) in [
            (&[][..], VarintError::Truncated),
            (&[0x80], VarintError::Truncated),
            (&[0x80, 0x00], VarintError::Overlong),
            (&[0xff, 0x80, 0x00], VarintError::Overlong),
            (&[0xff, 0xff, 0xff, 0xff, 0x1f], VarintError::Overflow),
            (&[0xff, 0xff, 0xff, 0xff, 0xff, 0x01], VarintError::Overflow),
        ] {
            assert_eq!(get_i32(bytes), Err(error), "{bytes:x?}");
        }
        let eleven = [0xff; 11];
        assert_eq!(get_i64(&eleven), Err(VarintError::Overflow));
        assert_eq!(get_i64(&[0xff, 0xff, 0xff, 0xff, 0xff, 0xff, 0xff, 0xff, 0xff, 0x02]), Err(VarintError::Overflow));
    }

    #[test]
    fn lenient_reader_accepts_padding_within_its_length() {
        assert_eq!(get_unsigned(&[0x81, 0x00]), Err(VarintError::Overlong));
        assert_eq!(get_unsigned_lenient::<2>(&[0x81, 0x00]), Ok((1, 2)));
        assert_eq!(get_unsigned_lenient::<2>(&[0x81]), Err(VarintError::Truncated));
        assert_eq!(get_unsigned_lenient::<2>(&[0x81, 0x80, 0x00]), Err(VarintError::Overflow));
    }

    proptest! {
        #![proptest_config(crate::testing::seeded(256))]

        #[test]
        fn unsigned_round_trip(value: u64, shift in 0..64) {
            let value = value >> shift;
            let mut bytes = Vec::new();
            put_unsigned(&mut bytes, value);
            prop_assert_eq!(bytes.len(), unsigned_bytes(value));
            prop_assert_eq!(get_unsigned(&bytes), Ok((value, bytes.len())));
        }

        #[test]
        fn round_trip(value: i64) {
            let bytes = encode(value);
            prop_assert_eq!(bytes.len(), encoded_bytes(value));
            prop_assert_eq!(get_i64(&bytes), Ok((value, bytes.len())));
            let narrow = get_i32(&bytes).map(|(read, _)| i64::from(read));
            prop_assert_eq!(narrow, i32::try_from(value).map(i64::from).map_err(|_| VarintError::Overflow));
        }

        #[test]
        fn accepted_encodings_are_canonical(bytes: [u8; 12]) {
            if let Ok((value, taken)) = get_i64(&bytes) {
                prop_assert_eq!(&encode(value), &bytes[..taken]);
            }
        }
    }
}
