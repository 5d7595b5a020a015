//! Forges log files with valid checksums and arbitrary contents.
//!
//! A checksum catches any flipped bit, so bit flips never exercise the validation behind the checksums. This module
//! recomputes them after an edit. Disks do not do that, but a manual edit or a bug can.

use std::path::Path;

use crate::frame::{FileSalt, HEADER, size_of, u32_at, u64_at};
use crate::hard_state::SEGMENT_HEADER_BYTES;
use crate::journal::header::{BLOCK, FileHeader, SNAPSHOT_AT};
use crate::types::GroupId;

/// Recomputes every checksum in a journal, segment or superblock file, as far as its frames can be followed. Ignores
/// other files.
pub fn seal(path: &Path, bytes: &mut [u8]) {
    let Some(name) = path.file_name().and_then(|name| name.to_str()) else { return };
    if let Some(slot) = name.strip_suffix(".journal").and_then(|name| name.parse().ok()) {
        seal_journal(slot, bytes);
    } else if let Some(first) = name.strip_suffix(".log").and_then(|name| name.parse().ok()) {
        let group = path.parent().and_then(Path::file_name).and_then(|name| name.to_str());
        let group = group.and_then(|name| u64::from_str_radix(name, 16).ok()).unwrap_or_default();
        if bytes.len() >= SEGMENT_HEADER_BYTES as usize {
            let crc = seal_head(&mut bytes[..SEGMENT_HEADER_BYTES as usize]);
            seal_frames(bytes, &FileSalt::segment(GroupId(group), first), SEGMENT_HEADER_BYTES as usize, crc);
        }
    } else if name.starts_with("witness-") && bytes.len() >= 128 {
        let crc = bytes.get(128..128 + u32_at(bytes, 24) as usize).map_or(0, crc32fast::hash);
        bytes[28..32].copy_from_slice(&crc.to_le_bytes());
        seal_head(&mut bytes[..64]);
        seal_head(&mut bytes[64..128]);
    }
}

/// Sets the last 4 of 64 bytes to the checksum of the first 60.
fn seal_head(head: &mut [u8]) -> u32 {
    let crc = crc32fast::hash(&head[..60]);
    head[60..64].copy_from_slice(&crc.to_le_bytes());
    crc
}

fn seal_journal(slot: u32, bytes: &mut [u8]) {
    if bytes.len() < SNAPSHOT_AT as usize || bytes[..64].iter().all(|byte| *byte == 0) {
        return;
    }

    let len = u32_at(bytes, 48) as usize;
    let from = SNAPSHOT_AT as usize;
    let copy = FileHeader::copy_at(len as u64) as usize;
    if copy + len <= bytes.len() {
        let crc = crc32fast::hash(&bytes[from..from + len]);
        bytes[52..56].copy_from_slice(&crc.to_le_bytes());
        bytes.copy_within(from..from + len, copy);
    }

    let crc = seal_head(&mut bytes[..64]);
    bytes.copy_within(..64, BLOCK as usize);
    let salt = FileSalt::journal(slot, u64_at(bytes, 16));
    seal_frames(bytes, &salt, FileHeader::data_start(len as u64) as usize, crc);
}

fn seal_frames(bytes: &mut [u8], salt: &FileSalt, mut pos: usize, mut prev: u32) {
    // Stop at frames of an earlier generation.
    while pos + HEADER <= bytes.len() && u32_at(bytes, pos + 8) == salt.tag() && bytes[pos + 24] != 0 {
        let len = u32_at(bytes, pos + 16) as usize;
        let size = size_of(len) as usize;
        if let Some(payload) = bytes.get(pos + HEADER..pos + HEADER + len) {
            let crc = crc32fast::hash(payload);
            bytes[pos + 20..pos + 24].copy_from_slice(&crc.to_le_bytes());
        }

        bytes[pos + 4..pos + 8].copy_from_slice(&prev.to_le_bytes());
        prev = salt.crc(pos as u64, &bytes[pos + 4..pos + HEADER]);
        bytes[pos..pos + 4].copy_from_slice(&prev.to_le_bytes());
        pos += size;
    }
}
