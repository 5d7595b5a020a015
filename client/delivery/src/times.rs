//! The times in a record's headers: two for consumer groups and queues, and one for the record's key.
//!
//! | header | value |
//! |---|---|
//! | `busbar-deliver-at` | the earliest delivery time, in decimal milliseconds since the Unix epoch |
//! | `busbar-expires-at` | the time from which the record is not delivered, in the same form |
//! | `busbar-key-expires-at` | the time from which the leader deletes the key, unless a later record has replaced this one |
//!
//! Invariants: a malformed header is treated as absent; the last header of a name wins.

use std::{ops::Range, time::Duration};

use busbar_proto::batch::RecordView;

use crate::key_expiry;

pub const DELIVER_AT: &str = "busbar-deliver-at";
pub const EXPIRES_AT: &str = "busbar-expires-at";
pub const KEY_EXPIRES_AT: &str = "busbar-key-expires-at";

/// A queue's leader sends a timer only after a check that began at most this long before the request arrived.
pub const LEASED_TIMER_CHECK_AGE_MAX: Duration = Duration::from_millis(250);

/// A smaller number is in early 1970, so it is a delay or a time in seconds.
pub const MS_MIN: i64 = 10_000_000_000;
/// The years from 2001 to 2255 in microseconds and nanoseconds. Larger numbers stand for "never".
pub const FINER_THAN_MS: Range<i64> = 1_000_000_000_000_000..9_000_000_000_000_000_000;

/// The delivery and expiry times in a record's headers.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Times {
    /// The earliest delivery time, in milliseconds since the Unix epoch.
    pub due_ms: Option<i64>,
    /// The time from which the record is not delivered.
    pub expires_ms: Option<i64>,
}

impl Times {
    /// Reads the times from a record's headers. Also returns the number of malformed ones.
    pub fn read<'a>(header: impl Fn(&str) -> Option<&'a [u8]>) -> (Self, u32) {
        let mut times = Self::default();
        let mut malformed = 0;
        for (name, time) in [(DELIVER_AT, &mut times.due_ms), (EXPIRES_AT, &mut times.expires_ms)] {
            if let Some(text) = header(name) {
                *time = parse(text);
                malformed += u32::from(time.is_none());
            }
        }
        (times, malformed)
    }

    /// Whether the record is not due yet.
    pub fn is_early(&self, now_ms: i64) -> bool {
        self.due_ms.is_some_and(|due_ms| due_ms > now_ms)
    }

    /// The due time, unless the record expires by then and so waits for nothing. Always below `i64::MAX`.
    pub fn waits_until(&self) -> Option<i64> {
        self.due_ms.filter(|&due_ms| !self.is_expired(due_ms)).map(|due_ms| due_ms.min(i64::MAX - 1))
    }

    /// Whether the record has expired, or will have by the time it is due.
    pub fn is_expired(&self, now_ms: i64) -> bool {
        let earliest_ms = self.due_ms.map_or(now_ms, |due_ms| due_ms.max(now_ms));
        self.expires_ms.is_some_and(|expires_ms| expires_ms <= earliest_ms)
    }
}

/// When a record's key expires, in milliseconds since the Unix epoch. A tombstone has no value that could expire.
pub fn key_expiry_ms(record: &RecordView) -> Option<i64> {
    record.value.as_ref()?;
    key_expiry::expiry_ms(|name| record.header(name).map(|value| &value[..]))
}

/// Parses a header's value. Only digits are allowed, so that a time has one spelling.
pub fn parse(text: &[u8]) -> Option<i64> {
    let digits = text.iter().all(u8::is_ascii_digit);
    str::from_utf8(text).ok().filter(|_| digits)?.parse().ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_digits_that_fit_are_a_time() {
        for (text, want) in [
            ("0", Some(0)),
            ("1764000000000", Some(1_764_000_000_000)),
            ("9223372036854775807", Some(i64::MAX)),
            ("9223372036854775808", None),
            ("", None),
            ("-1", None),
            ("+1", None),
            ("1 ", None),
            ("1e3", None),
            ("soon", None),
        ] {
            assert_eq!(parse(text.as_bytes()), want, "{text:?}");
        }
        assert_eq!(parse(b"\xff"), None);
    }

    #[test]
    fn malformed_headers_count_and_change_nothing() {
        let due = b"x";
        let expires = b"7";
        let header = |name: &str| match name {
            DELIVER_AT => Some(&due[..]),
            EXPIRES_AT => Some(&expires[..]),
            _ => None,
        };
        assert_eq!(Times::read(header), (Times { due_ms: None, expires_ms: Some(7) }, 1));
        assert_eq!(Times::read(|_| None), (Times::default(), 0));
    }

    #[test]
    fn early_and_over() {
        let times = |due_ms, expires_ms| Times { due_ms, expires_ms };
        for (times, now_ms, early, over) in [
            (times(None, None), 5, false, false),
            (times(Some(5), None), 4, true, false),
            (times(Some(5), None), 5, false, false),
            (times(None, Some(5)), 4, false, false),
            (times(None, Some(5)), 5, false, true),
            (times(Some(5), Some(6)), 1, true, false),
            (times(Some(6), Some(6)), 1, true, true),
            (times(Some(2), Some(6)), 6, false, true),
        ] {
            assert_eq!((times.is_early(now_ms), times.is_expired(now_ms)), (early, over), "{times:?} at {now_ms}");
        }
    }
}
