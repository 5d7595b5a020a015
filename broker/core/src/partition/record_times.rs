//! The range of the timestamps in a batch, as read from its records. The header's maximum is only the producer's word.

use busbar_machine::catalog::TimeConfig;
use busbar_proto::{ErrorCode, Refusal};

/// The batch format's value for a time that is not set.
pub(super) const NO_TIMESTAMP: i64 = -1;

/// The earliest and the latest timestamp of the records that have one.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) struct RecordTimes(Option<(i64, i64)>);

impl RecordTimes {
    /// The maximum timestamp that the header should have.
    pub(super) fn max_ms(self) -> i64 {
        self.0.map_or(NO_TIMESTAMP, |(_, max)| max)
    }

    /// Checks the timestamps against a topic's bounds.
    pub(super) fn check(self, config: &TimeConfig, now_ms: i64) -> Result<(), Refusal> {
        let allowed = config.allowed_timestamps(now_ms);
        let (found, side, bound) = match self.0 {
            Some((min, _)) if min < *allowed.start() => (min, "before", *allowed.start()),
            Some((_, max)) if max > *allowed.end() => (max, "after", *allowed.end()),
            _ => return Ok(()),
        };
        let limit = bound.abs_diff(now_ms);
        Err(ErrorCode::InvalidTimestamp.refusal(format_args!(
            "a record of the batch has the timestamp {found}, more than {limit} ms {side} the leader's time {now_ms} \
             (the topic's message.timestamp.{side}.max.ms)"
        )))
    }
}

impl FromIterator<i64> for RecordTimes {
    fn from_iter<I: IntoIterator<Item = i64>>(timestamps: I) -> Self {
        let ranges = timestamps.into_iter().filter(|&ms| ms != NO_TIMESTAMP).map(|ms| (ms, ms));
        Self(ranges.reduce(|(min, max), (ms, _)| (min.min(ms), max.max(ms))))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn bounds_are_inclusive_and_skip_records_without_a_timestamp() {
        for (before, after, timestamps, is_valid) in [
            (Some(10), Some(5), &[90, 105, NO_TIMESTAMP][..], true),
            (Some(10), Some(5), &[100, 89, 100], false),
            (Some(10), Some(5), &[100, 106, 100], false),
            (Some(0), Some(0), &[NO_TIMESTAMP], true),
            (None, Some(5), &[i64::MIN], true),
            (Some(10), None, &[i64::MAX], true),
        ] {
            let config =
                TimeConfig { timestamp_before_max_ms: before, timestamp_after_max_ms: after, ..TimeConfig::default() };
            let times: RecordTimes = timestamps.iter().copied().collect();
            assert_eq!(times.check(&config, 100).is_ok(), is_valid, "{timestamps:?}");
        }
    }
}
