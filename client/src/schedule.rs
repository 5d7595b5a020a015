//! When a record is to be delivered, or expires.

use std::time::{Duration, SystemTime, UNIX_EPOCH};

use busbar_delivery::times::{DELIVER_AT, FINER_THAN_MS, MS_MIN};

/// The time of a record's delivery or expiry.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ScheduleTime {
    /// At this time, in milliseconds since the Unix epoch.
    AtMs(i64),
    /// This long after the call that sends the record.
    In(Duration),
}

impl ScheduleTime {
    /// At this time; one before the Unix epoch counts as the epoch.
    pub fn at(time: SystemTime) -> Self {
        let since_epoch = time.duration_since(UNIX_EPOCH).unwrap_or(Duration::ZERO);
        Self::AtMs(i64::try_from(since_epoch.as_millis()).unwrap_or(i64::MAX))
    }

    /// In milliseconds since the Unix epoch.
    pub(crate) fn unix_ms(self, now_ms: i64) -> i64 {
        match self {
            Self::AtMs(at) => at.max(0),
            Self::In(after) => now_ms.saturating_add(i64::try_from(after.as_millis()).unwrap_or(i64::MAX)).max(0),
        }
    }
}

impl From<Duration> for ScheduleTime {
    fn from(delay: Duration) -> Self {
        Self::In(delay)
    }
}

impl From<SystemTime> for ScheduleTime {
    fn from(time: SystemTime) -> Self {
        Self::at(time)
    }
}

/// A delivery or expiry time that is not in Unix milliseconds. Each variant has the name of its header.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub(crate) enum WrongTime {
    #[error("its {0} is no whole number, but must be Unix milliseconds, such as 1900000000000")]
    Malformed(&'static str),
    #[error("its {0} is in 1970: it looks like Unix seconds or a delay, but must be Unix milliseconds")]
    TooEarly(&'static str),
    #[error("its {0} looks like microseconds or nanoseconds, but must be Unix milliseconds")]
    TooLate(&'static str),
}

impl WrongTime {
    /// Judges a header's time, which is `None` if it can't be parsed.
    pub(crate) fn of(header: &'static str, time_ms: Option<i64>) -> Option<Self> {
        match time_ms {
            None => Some(Self::Malformed(header)),
            // This means "at once" in any unit. An expiry of 0 would discard the record, and not mean "never".
            Some(0) if header == DELIVER_AT => None,
            Some(..MS_MIN) => Some(Self::TooEarly(header)),
            Some(time_ms) if FINER_THAN_MS.contains(&time_ms) => Some(Self::TooLate(header)),
            Some(_) => None,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn at_once_and_never_are_no_wrong_times() {
        for time_ms in [0, 1_900_000_000_000, busbar_proto::time::MS_MAX, i64::MAX] {
            assert_eq!(WrongTime::of(DELIVER_AT, Some(time_ms)), None, "{time_ms}");
        }
        assert_eq!(WrongTime::of(DELIVER_AT, Some(1_900_000_000_000_000_000)), Some(WrongTime::TooLate(DELIVER_AT)));
    }

    #[test]
    fn schedule_times_convert_to_unix_time() {
        assert_eq!(ScheduleTime::at(UNIX_EPOCH + Duration::from_millis(17)), ScheduleTime::AtMs(17));
        assert_eq!(ScheduleTime::at(UNIX_EPOCH - Duration::from_secs(1)), ScheduleTime::AtMs(0));
        assert_eq!(ScheduleTime::AtMs(-5).unix_ms(9), 0);
        assert_eq!(ScheduleTime::In(Duration::from_secs(1)).unix_ms(9), 1009);
        assert_eq!(ScheduleTime::In(Duration::MAX).unix_ms(9), i64::MAX);
    }
}
