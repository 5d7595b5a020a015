//! The bodies of the targets for stored formats, so that ordinary tests can run them too.
//!
//! An input is a digit that selects the format, and then its bytes without their checksums, which the body adds. A body
//! returns `None` if a decoder refuses the input, and panics if a property does not hold.

pub mod bucket;
pub mod queue;
pub mod shared_group;
#[cfg(test)]
mod tests;

/// A separator is used because most mutations would invalidate a length prefix.
const SEPARATOR: &[u8] = b"\n\n";

/// Splits an input at each pair of newlines.
pub fn parts(mut bytes: &[u8]) -> impl Iterator<Item = &[u8]> {
    std::iter::from_fn(move || {
        bytes.first()?;
        let end = bytes.windows(SEPARATOR.len()).position(|window| window == SEPARATOR);
        let (part, rest) = bytes.split_at(end.unwrap_or(bytes.len()));
        bytes = rest.strip_prefix(SEPARATOR).unwrap_or_default();
        Some(part)
    })
}

/// Adds the correct checksum.
pub fn sealed(bytes: &[u8]) -> Vec<u8> {
    [bytes, &crc32fast::hash(bytes).to_be_bytes()].concat()
}

/// The format that an input selects, and its bytes.
fn select(input: &[u8], formats: u8) -> Option<(u8, &[u8])> {
    let (digit, bytes) = input.split_first()?;
    Some((digit.wrapping_sub(b'0') % formats, bytes))
}

#[track_caller]
fn assert_bounded(capacity: usize, input: &[u8]) {
    assert!(capacity <= input.len(), "{} bytes have allocated {capacity} elements", input.len());
}
