//! `busbar sub`: prints a topic's records, one per line, until `--count` or `--until` is reached or a signal arrives.
//! The `group` module reads with `--group`, and `consumer` without.

mod consumer;
mod group;
mod idle;
mod notices;
mod until;

use std::{io, process::ExitCode, time::SystemTime};

use busbar_client::{ConsumedRecord, Filter, FilterError, ReadFrom, StartAt};
use busbar_proto::TopicName;

use crate::{output::OutputArgs, record::RecordView, server::ServerArgs, signals::ShutdownSignals};

#[derive(clap::Args)]
pub(crate) struct Args {
    /// The topic
    topic: TopicName,
    /// Where to start: earliest, latest, an offset, a time such as 2026-11-20T12:00Z, or an age such as 15m
    #[arg(long, default_value = "earliest", value_name = "WHERE", value_parser = start_at)]
    from: StartAt,
    /// Exit with 0 at this point, which is not included: end (of what is stored now), an offset, a time or an age
    #[arg(long, value_name = "WHERE", value_parser = until::parse)]
    until: Option<until::Until>,
    /// Only this partition [default: all; records are ordered within a partition]
    #[arg(long, value_name = "N", conflicts_with = "group")]
    partition: Option<u32>,
    /// Only records whose headers match, such as "ce_type = 'order.created' and region in ('eu', 'us')": =, !=, ^=
    /// (begins with), in (...), exists(...), and, or, not, parentheses
    #[arg(long, value_name = "EXPRESSION", value_parser = filter)]
    filter: Option<Filter>,
    /// Which replica of each partition to read from: leader or any
    #[arg(long, default_value = "leader", value_name = "WHICH", value_parser = read_from)]
    read_from: ReadFrom,
    /// Exit with 0 after N records [default: run until Ctrl-C]
    #[arg(long, short = 'n', value_name = "N")]
    count: Option<u64>,
    #[command(flatten)]
    group: group::GroupArgs,
    #[command(flatten)]
    server: ServerArgs,
    #[command(flatten)]
    output: OutputArgs,
}

impl Args {
    /// The result after a signal. With `--until` the output is incomplete, and a script must not take it for whole.
    fn interrupted(&self) -> anyhow::Result<()> {
        anyhow::ensure!(self.until.is_none(), "interrupted by a signal before --until was reached");
        Ok(())
    }
}

pub(crate) async fn run(args: Args) -> anyhow::Result<ExitCode> {
    let signals = ShutdownSignals::listen()?;
    match args.group.group {
        Some(_) => group::run(args, signals).await,
        None => consumer::run(args, signals).await.map(|()| ExitCode::SUCCESS),
    }
}

fn print(record: &ConsumedRecord, output: OutputArgs) -> io::Result<()> {
    RecordView::of(record).print(output)
}

/// Parses the filter before connecting. The error points at the position.
fn filter(text: &str) -> Result<Filter, FilterError> {
    text.parse()
}

fn read_from(text: &str) -> Result<ReadFrom, String> {
    match text {
        "leader" => Ok(ReadFrom::Leader),
        "any" => Ok(ReadFrom::Any),
        _ => Err("write leader or any".to_owned()),
    }
}

/// Parses `earliest`, `latest`, an offset, a time or an age.
pub(crate) fn start_at(text: &str) -> Result<StartAt, String> {
    start_relative_to(text, SystemTime::now())
}

fn start_relative_to(text: &str, now: SystemTime) -> Result<StartAt, String> {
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
    if let Ok(ago) = humantime::parse_duration(text) {
        return now.checked_sub(ago).ok_or_else(|| "the duration is too long".to_owned()).and_then(at);
    }
    // Accept a time without seconds.
    let whole = match text.strip_suffix('Z') {
        Some(time) if time.len() == "2026-11-20T12:00".len() => format!("{time}:00Z"),
        _ => text.to_owned(),
    };
    match humantime::parse_rfc3339_weak(&whole) {
        Ok(time) => at(time),
        Err(_) => {
            Err("write earliest, latest, an offset, a time in UTC such as 2026-11-20T12:00Z, or a duration such \
                       as 15m"
                .to_owned())
        }
    }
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
            ("2026-11-20T12:00+02:00", None),
            ("noon", None),
            ("", None),
        ];
        for (text, want) in cases {
            assert_eq!(start_relative_to(text, now).ok(), want, "{text:?}");
        }
    }
}
