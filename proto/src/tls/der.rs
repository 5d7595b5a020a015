//! Just enough of DER to find the parts of a key or a certificate. rustls validates both.
//! rustls keeps its own reader private, and x509-parser reads no private keys and would add its crates to every client.

pub(super) const INTEGER: u8 = 0x02;
pub(super) const BIT_STRING: u8 = 0x03;
pub(super) const OCTET_STRING: u8 = 0x04;
pub(super) const OID: u8 = 0x06;
pub(super) const SEQUENCE: u8 = 0x30;

/// Removes the first element from `input`, and returns its contents. `None` if it has another tag, or is cut off.
pub(super) fn take<'a>(input: &mut &'a [u8], tag: u8) -> Option<&'a [u8]> {
    let whole: &'a [u8] = input;
    // A length below 128 is one byte. Otherwise 0x81 or 0x82 says that the length follows in one or two bytes.
    let (len, rest) = match whole.strip_prefix(&[tag])? {
        [len @ 0..=0x7f, rest @ ..] | [0x81, len, rest @ ..] => (usize::from(*len), rest),
        [0x82, high, low, rest @ ..] => (usize::from(u16::from_be_bytes([*high, *low])), rest),
        _ => return None,
    };
    let (contents, rest) = rest.split_at_checked(len)?;
    *input = rest;
    Some(contents)
}

/// Encodes an element of fewer than 256 bytes.
pub(super) fn element(tag: u8, contents: &[u8]) -> Vec<u8> {
    let len = u8::try_from(contents.len()).expect("a short element");
    let mut encoded = if len < 0x80 { vec![tag, len] } else { vec![tag, 0x81, len] };
    encoded.extend_from_slice(contents);
    encoded
}
