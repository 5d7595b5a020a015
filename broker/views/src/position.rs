//! A position in a partition, as users write it.

use std::time::SystemTime;

use busbar_client::StartAt;
use busbar_proto::time::exact_time_text;

/// Parses `earliest`, `latest`, an offset, a time or an age.
///
/// # Errors
/// A message that lists these forms.
pub fn parse(text: &str) -> Result<StartAt, String> {
    parse_relative_to(text, SystemTime::now())
}

/// Advice for an offset of 13 digits, which is probably a Unix time in milliseconds.
pub fn time_hint(offset: u64) -> Option<String> {
    (1_000_000_000_000..10_000_000_000_000).contains(&offset).then(|| {
        let time = exact_time_text(offset.cast_signed());
        format!("a plain number is an offset; for that Unix time, write {time}")
    })
}

/// Whether a time in Unix milliseconds has not come yet.
pub fn is_future(time_ms: i64) -> bool {
    let now = SystemTime::UNIX_EPOCH.elapsed().unwrap_or_default();
    u128::try_from(time_ms).is_ok_and(|time_ms| time_ms > now.as_millis())
}

/// The warning for a start in the future, which is usually a local time without its zone.
pub fn future_warning(start: StartAt) -> Option<&'static str> {
    matches!(start, StartAt::Time(time_ms) if is_future(time_ms))
        .then_some("the time is in the future, so it means latest; check the time zone")
}

fn parse_relative_to(text: &str, now: SystemTime) -> Result<StartAt, String> {
    let at = |time: SystemTime| match time.duration_since(SystemTime::UNIX_EPOCH) {
        Ok(since) => Ok(StartAt::Time(i64::try_from(since.as_millis()).unwrap_or(i64::MAX))),
        Err(_) => Err("the time is before 1970".to_owned()),
    };

    match text {
        "earliest" => return Ok(StartAt::Earliest),
        "latest" => return Ok(StartAt::Latest),
        _ => {}
    }

    if let Ok(offset) = text.parse() {
        return Ok(StartAt::Offset(offset));
    }
    if let Ok(ago) = busbar_proto::duration::parse(text) {
        return now.checked_sub(ago).ok_or_else(|| "the duration is too long".to_owned()).and_then(at);
    }

    let forms = "write earliest, latest, an offset, a time such as 2026-11-20T12:00Z or 2026-11-20T13:00+01:00, or a \
                 duration such as 15m";
    crate::time::parse_ms(text).map(StartAt::Time).ok_or_else(|| forms.to_owned())
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;

    #[test]
    fn start_positions_are_parsed() {
        let now = SystemTime::UNIX_EPOCH + Duration::from_secs(1_000);
        let cases = [
            ("earliest", Some(StartAt::Earliest)),
            ("latest", Some(StartAt::Latest)),
            ("0", Some(StartAt::Offset(0))),
            ("18446744073709551615", Some(StartAt::Offset(u64::MAX))),
            ("15m", Some(StartAt::Time(100_000))),
            ("1970-01-01T00:01Z", Some(StartAt::Time(60_000))),
            ("1970-01-01T00:00:02.5Z", Some(StartAt::Time(2_500))),
            ("1970-01-01 00:00:03", Some(StartAt::Time(3_000))),
            ("1h", None),
            ("-1", None),
            ("18446744073709551616", None),
            ("2026-13-01T00:00Z", None),
            ("1970-01-01T02:01+02:00", Some(StartAt::Time(60_000))),
            ("18446744073709551615s 1000ms", None),
            ("noon", None),
            ("", None),
        ];
        for (text, want) in cases {
            assert_eq!(parse_relative_to(text, now).ok(), want, "{text:?}");
        }
    }
}
