//! One wrong byte, put right by the checksum that it fails.
//!
//! A CRC is linear: how far it is off depends only on where a byte is wrong and on what was added to it. So going back
//! from the difference, byte by byte, finds the place, if one byte is all that is wrong.
//!
//! A header is corrected only when all else of it fits: the checksum, the file's tag, the frame before. Together they
//! are far too much to come about by chance, so what is corrected is what stood there, and no guess. A payload has
//! nothing but its checksum: one that a single bit *could* put right has rotted and was not torn, and that is all that
//! is concluded from it. The right bytes come from another replica.

use super::{FileSalt, HEADER, decode, u32_at};

/// Longest payload that is looked at: in longer ones a place is found by chance too often.
const PAYLOAD_MAX: usize = 64 << 10;
/// Disks write at least this many bytes whole, or none of them.
const SECTOR: u64 = 512;

/// The CRC-32 of each single byte (polynomial of IEEE 802.3, reflected), as it adds to what comes before it.
const TABLE: [u32; 256] = table();
/// The byte whose entry in [`TABLE`] has this highest byte: each occurs once.
const BY_HIGHEST: [u8; 256] = by_highest();

const fn table() -> [u32; 256] {
    let mut table = [0; 256];
    let mut byte = 0;
    while byte < 256 {
        let (mut crc, mut bit) = (byte as u32, 0);
        while bit < 8 {
            crc = if crc & 1 == 1 { 0xEDB8_8320 ^ (crc >> 1) } else { crc >> 1 };
            bit += 1;
        }
        table[byte] = crc;
        byte += 1;
    }
    table
}

const fn by_highest() -> [u8; 256] {
    let mut bytes = [0; 256];
    let mut byte = 0;
    while byte < 256 {
        bytes[(TABLE[byte] >> 24) as usize] = byte as u8;
        byte += 1;
    }
    bytes
}

/// The places in `len` bytes where one wrong byte makes their checksum differ by `difference`, the last one first, and
/// what is to be added (xor) there.
fn wrong_bytes(len: usize, difference: u32) -> impl Iterator<Item = (usize, u8)> {
    let mut rest = difference;
    (0..len).rev().filter_map(move |at| {
        let byte = BY_HIGHEST[(rest >> 24) as usize];
        let entry = TABLE[byte as usize];
        let found = rest == entry && byte != 0;
        rest = ((rest ^ entry) << 8) | u32::from(byte);
        found.then_some((at, byte))
    })
}

/// The header that stood at `pos` of `place` behind the frame with header crc `prev` (`None` = not known), when exactly
/// one of its bytes is wrong now.
pub(crate) fn correct_header(raw: &[u8], salt: &FileSalt, pos: u64, prev: Option<u32>) -> Option<[u8; HEADER]> {
    let raw: [u8; HEADER] = raw.get(..HEADER)?.try_into().ok()?;
    let difference = salt.crc(pos, &raw[4..]) ^ u32_at(&raw, 0);
    let in_checksum =
        (0..4).filter(|at| difference & !(0xFF << (8 * at)) == 0).map(|at| (at, difference.to_le_bytes()[at]));
    let in_rest = wrong_bytes(HEADER - 4, difference).map(|(at, byte)| (at + 4, byte));
    in_checksum.chain(in_rest).find_map(|(at, byte)| {
        let mut header = raw;
        header[at] ^= byte;
        let read = decode(&header, salt, pos)?;
        prev.is_none_or(|prev| prev == read.prev).then_some(header)
    })
}

/// The bytes with this checksum, when one of them is wrong now. Only for a few of them: see the module.
pub(crate) fn correct_short(bytes: &[u8], crc: u32) -> Option<Vec<u8>> {
    let (at, byte) = wrong_bytes(bytes.len(), crc32fast::hash(bytes) ^ crc).next()?;
    let mut right = bytes.to_vec();
    right[at] ^= byte;
    Some(right)
}

/// Whether the payload at `pos` of its file was whole once: all but one of its bits are as they were, and no torn write
/// leaves that behind. One may: where a sector that never came holds but one byte of the payload, or zeros but for one.
/// By chance another bit explains one in 8,000 torn payloads of 64 KiB. If any other byte would do, it were one in 250.
pub(crate) fn is_bit_rot(payload: &[u8], pos: u64, crc: u32) -> bool {
    if payload.len() > PAYLOAD_MAX {
        return false;
    }
    let difference = crc32fast::hash(payload) ^ crc;
    wrong_bytes(payload.len(), difference).any(|(at, wrong)| {
        if !wrong.is_power_of_two() {
            return false;
        }
        let before = ((pos + at as u64) % SECTOR) as usize;
        // A sector that begins with the frame's header did come.
        let Some(start) = at.checked_sub(before) else { return true };
        let sector = &payload[start..payload.len().min(start + SECTOR as usize)];
        sector.len() > 1 && sector.iter().any(|byte| *byte != 0)
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::frame::{FrameHeader, Kind};
    use crate::types::GroupId;

    #[test]
    fn any_wrong_byte_of_a_header_is_put_right() {
        let salt = FileSalt::journal(3, 77);
        let head = FrameHeader {
            len: 5,
            payload_crc: 9,
            term: 4,
            index: 1_000,
            mark: 7,
            ..FrameHeader::bare(Kind::Entry, GroupId(8))
        };
        let right = head.encode(&salt, 4096, 12345, 4096);
        for at in 0..HEADER {
            for wrong in 1..=255 {
                let mut raw = right;
                raw[at] ^= wrong;
                assert_eq!(correct_header(&raw, &salt, 4096, Some(12345)), Some(right), "byte {at}");
            }
        }
        let mut raw = right;
        raw[20] ^= 1;
        assert_eq!(correct_header(&raw, &salt, 4096, None), Some(right));
        assert_eq!(correct_header(&raw, &salt, 4096, Some(1)), None, "behind another frame");
        assert_eq!(correct_header(&raw, &salt, 4104, Some(12345)), None, "at another place");
        assert_eq!(correct_header(&raw, &FileSalt::journal(3, 76), 4096, Some(12345)), None, "of an earlier use");
        raw[60] ^= 1;
        assert_eq!(correct_header(&raw, &salt, 4096, Some(12345)), None, "two wrong bytes");
        assert_eq!(correct_header(&[0; HEADER], &salt, 4096, Some(12345)), None);
        assert_eq!(correct_header(&right[..HEADER - 1], &salt, 4096, None), None);
    }

    #[test]
    fn a_rotten_payload_is_told_from_a_torn_one() {
        let right: Vec<u8> = (0..5000u32).map(|n| ((n * n) >> 3) as u8).collect();
        let crc = crc32fast::hash(&right);
        for at in (0..right.len()).step_by(37) {
            let mut rotten = right.clone();
            rotten[at] ^= 0x10;
            assert!(is_bit_rot(&rotten, 8, crc));
            assert_eq!(correct_short(&rotten, crc), Some(right.clone()));
            let mut torn = right.clone();
            torn[at..].fill(0);
            assert!(right.len() - at < 3 || !is_bit_rot(&torn, 8, crc), "cut at {at}");
        }
    }

    #[test]
    fn a_sector_that_never_came_is_torn_though_one_byte_is_wrong() {
        let mut right = vec![7; 1025];
        let crc = crc32fast::hash(&right);
        right[1024] ^= 0x10;
        assert!(!is_bit_rot(&right, 4096, crc), "the last byte has a sector of its own");
        assert!(is_bit_rot(&right, 4095, crc), "it has company that did come");
        let mut zeros = vec![7; 512];
        zeros.resize(1024, 0);
        zeros[700] = 1;
        let crc = crc32fast::hash(&zeros);
        zeros[700] = 0;
        assert!(!is_bit_rot(&zeros, 4096, crc));
        assert!(is_bit_rot(&zeros, 4096 + 300, crc), "a part of its sector did come");
    }
}
