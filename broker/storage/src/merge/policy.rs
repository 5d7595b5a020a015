//! Chooses the segments to merge, by their sizes. Does no I/O.
//!
//! Invariant: a merge either writes at most [`CHEAP_BYTES`], or its result is at least twice as large as each input.
//! So, cheap merges aside, a byte is copied at most seven times before its segment has 16 MiB and is no longer small.

use std::ops::Range;

/// A merge of this many bytes costs little more than its syncs.
const CHEAP_BYTES: u64 = 256 << 10;
/// The most inputs of one merge. Each input takes a file descriptor and a directory sync in the merge's last step.
const INPUTS_MAX: usize = 16;

/// Only segments below this size are merged.
pub(super) fn small_bytes(segment_bytes: u64) -> u64 {
    segment_bytes / 8
}

/// Disjoint ranges of `sizes` to merge. A size of `None` marks a segment that must not be merged.
pub(super) fn choose(sizes: &[Option<u64>], segment_bytes: u64) -> Vec<Range<usize>> {
    let mut merges = Vec::new();
    let mut at = 0;
    while at < sizes.len() {
        let count = input_count(&sizes[at..], segment_bytes);
        if count > 1 {
            merges.push(at..at + count);
        }
        at += count;
    }
    merges
}

/// The length of the longest prefix that is worth merging, or 1.
fn input_count(sizes: &[Option<u64>], segment_bytes: u64) -> usize {
    let mut total = 0;
    let mut largest = 0;
    let mut best = 1;
    for (count, bytes) in (1..=INPUTS_MAX).zip(sizes.iter().map_while(|bytes| *bytes)) {
        total += bytes;
        largest = bytes.max(largest);
        let is_worth_copying = total <= CHEAP_BYTES || total >= 2 * largest;
        if total <= segment_bytes / 2 && is_worth_copying {
            best = count;
        }
    }
    best
}

#[cfg(test)]
mod tests {
    use super::*;

    const MIB: u64 = 1 << 20;
    const SEGMENT_BYTES: u64 = 128 * MIB;

    fn chosen(sizes: &[u64]) -> Vec<(usize, usize)> {
        let small = |bytes: &u64| (*bytes < small_bytes(SEGMENT_BYTES)).then_some(*bytes);
        let sizes: Vec<_> = sizes.iter().map(small).collect();
        choose(&sizes, SEGMENT_BYTES).into_iter().map(|inputs| (inputs.start, inputs.end)).collect()
    }

    #[test]
    fn a_merge_is_cheap_or_doubles_its_largest_input() {
        for (sizes, want) in [
            (vec![300], vec![]),
            (vec![200_000, 300], vec![(0, 2)]),
            (vec![MIB, 300], vec![]),
            (vec![MIB, 300, 300], vec![(1, 3)]),
            (vec![MIB, 300, MIB], vec![(0, 3)]),
            (vec![300, 300, 16 * MIB, 300, 300], vec![(0, 2), (3, 5)]),
            (vec![15 * MIB; 6], vec![(0, 4), (4, 6)]),
            (vec![300; 20], vec![(0, 16), (16, 20)]),
        ] {
            assert_eq!(chosen(&sizes), want, "{sizes:?}");
        }
    }

    #[test]
    fn files_and_copied_bytes_are_bounded_for_any_age() {
        let shapes: [fn(u64) -> u64; 5] =
            [|_| 300, |_| 300_000, |n| 300 + n * 50, |n| 300 << (n * 7 % 13), |n| 300 * 3u64.pow(n.trailing_zeros())];
        for (shape, size_of) in shapes.into_iter().enumerate() {
            let mut sizes = Vec::new();
            let mut added = 0;
            let mut copied = 0;
            for n in 1..=2_000 {
                sizes.push(size_of(n));
                added += size_of(n);
                while let Some((from, to)) = chosen(&sizes).pop() {
                    let total: u64 = sizes.drain(from..to).sum();
                    sizes.insert(from, total);
                    copied += if total > CHEAP_BYTES { total } else { 0 };
                }
                assert!(sizes.len() as u64 <= 16 + added / (4 * MIB), "shape {shape}: {sizes:?}");
                assert!(copied <= 7 * added, "shape {shape}: {copied} of {added}");
            }
        }
    }
}
