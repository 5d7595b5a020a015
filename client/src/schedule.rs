//! When a record is to be delivered, or expires.

use std::time::{Duration, SystemTime, UNIX_EPOCH};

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

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn schedule_times_convert_to_unix_time() {
        assert_eq!(ScheduleTime::at(UNIX_EPOCH + Duration::from_millis(17)), ScheduleTime::AtMs(17));
        assert_eq!(ScheduleTime::at(UNIX_EPOCH - Duration::from_secs(1)), ScheduleTime::AtMs(0));
        assert_eq!(ScheduleTime::AtMs(-5).unix_ms(9), 0);
        assert_eq!(ScheduleTime::In(Duration::from_secs(1)).unix_ms(9), 1009);
        assert_eq!(ScheduleTime::In(Duration::MAX).unix_ms(9), i64::MAX);
    }
}
