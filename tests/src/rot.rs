//! Corrupts the files of a stopped node, as a bad disk would. Tests can select the damage by record, so that several
//! nodes are damaged in the same records or in disjoint ones.

use std::{
    collections::BTreeMap,
    fs,
    io::BufRead as _,
    os::unix::fs::FileExt as _,
    path::{Path, PathBuf},
};

use anyhow::ensure;
use rand::{RngExt as _, SeedableRng as _, rngs::StdRng};

use crate::{node::ServerNode, verify::RecordId, workload::value_of};

/// The length of the value prefix that identifies a record.
const NAME_BYTES: usize = 24;
/// The position of the corrupted byte within a value.
const AT: u64 = 20;

/// Corrupts one byte in each stored copy of each record for which `is_hit` is true, and returns the number of copies.
/// The records must come from [`value_of`] and be published uncompressed, one per batch.
///
/// # Errors
/// The node is running, or its files can't be read or written.
pub fn rot(node: &ServerNode, is_hit: impl Fn(u64) -> bool) -> anyhow::Result<usize> {
    ensure!(!node.is_running(), "node {} is running", node.id);
    let mut hits = 0;
    each_file(&node.data().join("log"), &mut |path| {
        let bytes = fs::read(path)?;
        let found: Vec<u64> = records(&bytes).filter(|(_, number)| is_hit(*number)).map(|(at, _)| at + AT).collect();
        let file = fs::File::options().write(true).open(path)?;
        for at in &found {
            file.write_all_at(&[bytes[*at as usize] ^ 0x15], *at)?;
        }
        hits += found.len();
        Ok(())
    })?;
    Ok(hits)
}

/// A position counts as unwritten if this many bytes from it are all zero. Files are longer than their contents.
const NEIGHBOURS: usize = 32;
/// The number of positions tried per bit before the files count as empty.
const TRIES: usize = 10_000;

/// Flips `count` bits in the written parts of the node's log files, in records or in metadata. The same `seed` selects
/// the same positions in the same files. Returns the number of bits flipped.
///
/// # Errors
/// The node is running, or its files can't be read or written.
pub fn flip_bits(node: &ServerNode, seed: u64, count: usize) -> anyhow::Result<usize> {
    ensure!(!node.is_running(), "node {} is running", node.id);
    let mut files = Vec::new();
    each_file(&node.data().join("log"), &mut |path| {
        files.push((path.to_owned(), fs::metadata(path)?.len()));
        Ok(())
    })?;
    files.sort();
    let all: u64 = files.iter().map(|(_, len)| len).sum();
    let mut rng = StdRng::seed_from_u64(seed);
    let mut flipped = 0;
    for _ in 0..TRIES * count {
        if flipped == count || all == 0 {
            break;
        }
        let mut at = rng.random_range(0..all);
        let hit = files.iter().find(|(_, len)| {
            let is_here = at < *len;
            at -= if is_here { 0 } else { *len };
            is_here
        });
        let Some((path, _)) = hit else { continue };
        let file = fs::File::options().read(true).write(true).open(path)?;
        let mut bytes = [0; NEIGHBOURS];
        let read = file.read_at(&mut bytes, at)?;
        if bytes[..read].iter().all(|byte| *byte == 0) {
            continue;
        }
        file.write_all_at(&[bytes[0] ^ (1 << rng.random_range(0..8))], at)?;
        flipped += 1;
    }
    Ok(flipped)
}

/// Zeroes three ranges of `bytes` bytes in the used part of each journal file, which destroys both the entries and the
/// ids of their groups. Returns the number of ranges.
///
/// # Errors
/// The node is running, or its files can't be read or written.
pub fn wipe_journal(node: &ServerNode, bytes: usize) -> anyhow::Result<usize> {
    ensure!(!node.is_running(), "node {} is running", node.id);
    let mut wiped = 0;
    each_file(&node.data().join("log").join("journal"), &mut |path| {
        let content = fs::read(path)?;
        let used = content.iter().rposition(|byte| *byte != 0).unwrap_or(0);
        if path.extension().is_none_or(|extension| extension != "journal") || used < 8 * bytes {
            return Ok(());
        }
        let file = fs::File::options().write(true).open(path)?;
        for part in [2, 4, 6] {
            file.write_all_at(&vec![0; bytes], (used / 8 * part) as u64)?;
            wiped += 1;
        }
        Ok(())
    })?;
    Ok(wiped)
}

/// The closed segments of a node's largest log, oldest first.
///
/// # Errors
/// Its files can't be listed.
pub fn closed_segments(node: &ServerNode) -> anyhow::Result<Vec<PathBuf>> {
    let mut logs: BTreeMap<PathBuf, Vec<PathBuf>> = BTreeMap::new();
    each_file(&node.data().join("log").join("groups"), &mut |path| {
        if path.extension().is_some_and(|extension| extension == "log") {
            logs.entry(path.parent().unwrap_or(path).to_owned()).or_default().push(path.to_owned());
        }
        Ok(())
    })?;
    let mut segments = logs.into_values().max_by_key(Vec::len).unwrap_or_default();
    segments.sort_unstable();
    segments.pop(); // the active segment
    Ok(segments)
}

fn each_file(dir: &Path, visit: &mut dyn FnMut(&Path) -> anyhow::Result<()>) -> anyhow::Result<()> {
    for entry in fs::read_dir(dir)? {
        let entry = entry?;
        if entry.file_type()?.is_dir() { each_file(&entry.path(), visit)? } else { visit(&entry.path())? }
    }
    Ok(())
}

/// Positions of the values of producer 0, and their numbers.
fn records(bytes: &[u8]) -> impl Iterator<Item = (u64, u64)> {
    let first = value_of(RecordId { producer: 0, number: 0 }, 0);
    let start = first.trim_end_matches('0').len();
    let prefix = first.as_bytes()[..start].to_vec();
    // The standard library's search is optimised even in a debug build; a loop here would take many seconds.
    let first_byte = prefix[0];
    let mut rest = bytes;
    let candidates = std::iter::from_fn(move || {
        rest.skip_until(first_byte).ok()?;
        (rest.len() >= NAME_BYTES).then(|| bytes.len() - rest.len() - 1)
    });
    candidates.filter_map(move |at| {
        let value = bytes.get(at..at + NAME_BYTES)?.strip_prefix(&prefix[..])?;
        let digits = value.iter().take_while(|byte| byte.is_ascii_digit()).count();
        let number = std::str::from_utf8(&value[..digits]).ok()?.parse().ok()?;
        let whole = value_of(RecordId { producer: 0, number }, NAME_BYTES);
        (whole.as_bytes() == &bytes[at..at + NAME_BYTES]).then_some((at as u64, number))
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn records_are_found_at_any_position() {
        let value = |number| value_of(RecordId { producer: 0, number }, 60);
        let text = format!("xx{}yy{}{}", value(7), value(1234), value_of(RecordId { producer: 1, number: 5 }, 60));
        let found: Vec<_> = records(text.as_bytes()).collect();
        assert_eq!(found, [(2, 7), (64, 1234)]);
    }
}
