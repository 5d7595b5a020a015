//! Which records make their key expire, and which may not ask for that.
//!
//! In a compacted topic with a key index, a value with the header [`KEY_EXPIRES_AT`] ends at that time: the leader
//! stores a tombstone, unless a later record has replaced the value. In other topics the header has no effect, so a
//! first publisher is refused there. A copy is stored with its header, because a refusal would only hold up the records
//! behind it.
//!
//! Each function gets a record's headers as a lookup of the last one of a name.

use busbar_proto::policy::Shadow;

use crate::{
    dead_letter::{ORIGINAL_HEADER, REPLAYED_HEADER, TOPIC_HEADER},
    times::{self, KEY_EXPIRES_AT},
};

/// The header of the leader's tombstone. It has the offset of the value that has expired, in decimal.
pub const EXPIRED_HEADER: &str = "busbar-key-expired";
/// The header that names the original of a topic's copy or of a shadow follower's, as in `orders/3/4711`.
pub const ORIGIN_HEADER: &str = "busbar-shadow-origin";
/// The header with the sequence of an outbox's row.
pub const OUTBOX_SEQUENCE_HEADER: &str = "busbar-outbox-seq";
/// The longest key that can expire. No quota counts the tombstone, so it must be small.
pub const KEY_BYTES_MAX: usize = 64 << 10;

/// When the key of a value expires, in milliseconds since the Unix epoch. The caller excludes tombstones.
///
/// A dead letter and its replay for a group keep the header of their original, and never expire: each is a job that
/// still has to be done. A time in another unit counts as absent, or a stored value could be deleted by mistake.
pub fn expiry_ms<'a>(header: impl Fn(&str) -> Option<&'a [u8]>) -> Option<i64> {
    let time_ms = parse(header(KEY_EXPIRES_AT)?)?;
    let is_job = header(TOPIC_HEADER).is_some() || header(ORIGINAL_HEADER).is_some();
    (!is_job).then_some(time_ms)
}

/// Parses the header's value, which must be Unix milliseconds.
pub fn parse(text: &[u8]) -> Option<i64> {
    times::parse(text).filter(|time_ms| *time_ms >= times::MS_MIN && !times::FINER_THAN_MS.contains(time_ms))
}

/// Whether the record has come from a copy, a shadow, a replay, a dead letter or an outbox, so that its first publisher
/// can't be told of a mistake.
pub fn is_copy<'a>(header: impl Fn(&str) -> Option<&'a [u8]>) -> bool {
    let marks = [ORIGIN_HEADER, Shadow::HEADER, REPLAYED_HEADER, TOPIC_HEADER, OUTBOX_SEQUENCE_HEADER];
    marks.into_iter().any(|mark| header(mark).is_some())
}

#[cfg(test)]
mod tests {
    use super::*;

    const TIME_MS: i64 = 1_900_000_000_000;

    /// The expiry of a record with this time and one other header, and whether the record is a copy.
    fn read(time: &str, other: &str) -> (Option<i64>, bool) {
        let header = |name: &str| (name == KEY_EXPIRES_AT || name == other).then_some(time.as_bytes());
        (expiry_ms(header), is_copy(header))
    }

    #[test]
    fn only_milliseconds_are_an_expiry() {
        assert_eq!(read("1900000000000", "region"), (Some(TIME_MS), false));
        assert_eq!(read("9223372036854775807", "region"), (Some(i64::MAX), false));
        for time in ["", "0", "900", "1900000000", "1900000000000000", "-1", "soon"] {
            assert_eq!(read(time, "region"), (None, false), "{time}");
        }
    }

    #[test]
    fn a_copy_expires_unless_it_is_a_job() {
        for mark in [ORIGIN_HEADER, Shadow::HEADER, REPLAYED_HEADER, OUTBOX_SEQUENCE_HEADER] {
            assert_eq!(read("1900000000000", mark), (Some(TIME_MS), true), "{mark}");
        }
        assert_eq!(read("1900000000000", TOPIC_HEADER), (None, true));
        assert_eq!(read("1900000000000", ORIGINAL_HEADER).0, None);
    }
}
