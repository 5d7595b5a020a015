//! How the buffer for decompressed records grows.
//!
//! A buffer that doubles is copied each time, and the allocator keeps the old copies for a while. A batch could so take
//! three times its limit. A large buffer therefore gets its whole limit at once, which costs only addresses until its
//! pages are written, and gives the rest back at the end.

use bytes::Bytes;

use crate::limits::RECORDS_BYTES_MAX;

/// Up to this size, a buffer grows in steps.
pub(super) const STEPPED_BYTES_MAX: usize = 2 << 20;

/// Prepares `out` for a length of `needed`. The byte beyond `limit` lets a decoder notice that the limit is exceeded.
pub(super) fn make_room(out: &mut Vec<u8>, needed: usize, limit: usize) {
    if needed > STEPPED_BYTES_MAX && needed > out.capacity() {
        let whole = limit.min(RECORDS_BYTES_MAX) + 1;
        out.reserve(whole.max(needed) - out.len());
    }
}

/// The finished records.
pub(super) fn finish(mut out: Vec<u8>) -> Bytes {
    if out.capacity() > STEPPED_BYTES_MAX {
        out.shrink_to_fit();
    }
    Bytes::from(out)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_large_buffer_grows_once() {
        let limit = 8 * STEPPED_BYTES_MAX;
        let mut out = Vec::new();
        let mut large_capacities = Vec::new();
        for needed in (0..=limit).step_by(64 << 10).chain([limit + 1]) {
            make_room(&mut out, needed, limit);
            out.resize(needed, 0);
            if needed > STEPPED_BYTES_MAX {
                large_capacities.push(out.capacity());
            }
        }
        large_capacities.dedup();
        assert_eq!(large_capacities, [limit + 1]);
    }
}
