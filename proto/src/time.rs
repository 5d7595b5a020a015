//! Unix times as RFC 3339 text.

use std::time::{Duration, SystemTime, UNIX_EPOCH};

use humantime::Rfc3339Timestamp;

/// The end of the year 9999, after which the format has no text.
pub const MS_MAX: i64 = 253_402_300_799_999;

/// To the second. A time before 1970 is shown as its start, and one beyond [`MS_MAX`] as a number.
pub fn time_text(unix_ms: i64) -> String {
    text(unix_ms, humantime::format_rfc3339_seconds)
}

/// Like [`time_text`], but to the millisecond.
pub fn exact_time_text(unix_ms: i64) -> String {
    text(unix_ms, humantime::format_rfc3339_millis)
}

fn text(unix_ms: i64, format: fn(SystemTime) -> Rfc3339Timestamp) -> String {
    if unix_ms > MS_MAX {
        return unix_ms.to_string();
    }
    format(UNIX_EPOCH + Duration::from_millis(unix_ms.max(0).unsigned_abs())).to_string()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn any_time_has_a_text() {
        assert_eq!(exact_time_text(-5), "1970-01-01T00:00:00.000Z");
        assert_eq!(time_text(MS_MAX), "9999-12-31T23:59:59Z");
        assert_eq!(time_text(MS_MAX + 1), "253402300800000");
    }
}
