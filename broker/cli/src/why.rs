//! `busbar why`: shows what has become of one record in each consumer group.

use std::{fmt::Write, process::ExitCode, time::Duration};

use busbar_client::{DeliveryState, GroupDelivery, RecordPresence, RecordReport, ops};
use busbar_proto::{GroupName, TopicName, time::time_text};
use busbar_views::why::RecordState;

use crate::{
    output::{OutputArgs, printable},
    server::ServerArgs,
    units::duration_text,
};

#[derive(clap::Args)]
pub(crate) struct Args {
    /// The record, such as orders/3/4711
    #[arg(value_name = "TOPIC/PARTITION/OFFSET", value_parser = location)]
    record: Location,
    /// Only this consumer group [default: all that read the topic]
    #[arg(long, value_name = "GROUP", value_parser = GroupName::from_free_text)]
    group: Option<GroupName>,
    /// Where to search for dead letters [default: the topic that the member names, or TOPIC.dlq]
    #[arg(long, value_name = "TOPIC")]
    dead_letter: Option<TopicName>,
    #[command(flatten)]
    server: ServerArgs,
    #[command(flatten)]
    output: OutputArgs,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Location {
    pub(crate) topic: String,
    pub(crate) partition: u32,
    pub(crate) offset: u64,
}

pub(crate) fn location(text: &str) -> Result<Location, String> {
    let [topic, partition, offset] = text.split('/').collect::<Vec<_>>()[..] else {
        return Err("write TOPIC/PARTITION/OFFSET, such as orders/3/4711".to_owned());
    };
    Ok(Location {
        topic: topic.parse::<TopicName>().map_err(|error| error.to_string())?.to_string(),
        partition: partition.parse().map_err(|_| format!("the partition {partition:?} is no number from 0 on"))?,
        offset: offset.parse().map_err(|_| format!("the offset {offset:?} is no number from 0 on"))?,
    })
}

/// Exits with 1 if the offset does not exist yet.
pub(crate) async fn run(args: Args) -> anyhow::Result<ExitCode> {
    let Location { topic, partition, offset } = &args.record;
    let mut query = args.server.connect().await?.admin().why(topic, *partition, *offset);
    if let Some(group) = &args.group {
        query = query.group(group.as_str());
    }
    if let Some(topic) = &args.dead_letter {
        query = query.dead_letter_topic(topic.as_str());
    }

    let report = query.run().await?;
    args.output.print(&RecordState::new(topic, *partition, *offset, &report), |_| text(&args.record, &report))?;
    Ok(if report.presence == RecordPresence::NoSuchOffset { ExitCode::FAILURE } else { ExitCode::SUCCESS })
}

fn text(Location { topic, partition, offset }: &Location, report: &RecordReport) -> String {
    let offsets = report.offsets.clone().unwrap_or_default();
    let presence = match report.presence {
        RecordPresence::Stored => "stored".to_owned(),
        RecordPresence::NoSuchOffset => format!("no such offset; the next record gets offset {}", offsets.end),
        RecordPresence::RemovedByRetention => {
            format!("removed by retention or a trim; the log starts at {}", offsets.start)
        }
        RecordPresence::RemovedByCompaction => "removed by compaction or an erasure".to_owned(),
        RecordPresence::Aborted => "its transaction was aborted, so readers skip it".to_owned(),
        RecordPresence::Marker => "no record: the offset marks the end of a transaction".to_owned(),
        RecordPresence::HeldBack => report.held_by.as_ref().map_or_else(|| "held back".to_owned(), held_back),
        _ => "not known whether it is stored: the partition has no leader".to_owned(),
    };

    let mut text = format!("{topic}/{partition}/{offset}: {presence}\n");
    for note in &report.unknown {
        let _ = writeln!(text, "note: {note}");
    }
    if report.groups.is_empty() && report.presence.is_for_groups() {
        let _ = writeln!(text, "no consumer group that you may see reads {topic}");
    }

    for delivery in &report.groups {
        let state = delivery.state.as_str().replace('_', " ");
        let kind = if delivery.is_queue { "queue" } else { "group" };
        let _ = writeln!(text, "\n{kind} {}: {state}: {}", delivery.group, delivery.detail);
        for (name, value) in details(delivery) {
            let _ = writeln!(text, "  {name:<12} {}", printable(&value));
        }
    }
    text
}

fn held_back(open: &ops::OpenTransaction) -> String {
    let owner = match open.transactional_id.as_str() {
        "" => format!("producer {}", open.producer_id),
        id => format!("'{id}'"),
    };
    let age = duration_text(Duration::from_millis(open.age_ms));
    format!("held back by the transaction of {owner}, open from offset {} for {age}", open.first_offset)
}

fn details(delivery: &GroupDelivery) -> impl Iterator<Item = (&'static str, String)> {
    let attempts = delivery.attempts.map(|attempts| {
        let limit = delivery.max_deliveries.map(|limit| format!(" of {limit}")).unwrap_or_default();
        match delivery.uncounted_attempts {
            0 => format!("{attempts}{limit}"),
            more => format!("{attempts}{limit}, and {more} that did not count"),
        }
    });
    let wait = delivery.wait.map(|wait| match wait.as_secs() {
        0..10 => humantime::format_duration(wait).to_string(),
        seconds => humantime::format_duration(Duration::from_secs(seconds)).to_string(),
    });
    let since = delivery.committed_at_ms.map(|ms| format!(", since {}", time_text(ms))).unwrap_or_default();

    let lines = [
        ("owner", delivery.owner.as_ref().map(ToString::to_string)),
        ("last commit", delivery.committed_offset.map(|offset| format!("offset {offset}{since}"))),
        (if delivery.state == DeliveryState::InFlight { "lease left" } else { "waits for" }, wait),
        ("attempts", attempts),
        ("last reason", delivery.last_reason.clone()),
        ("policy", delivery.policy.as_ref().map(|policy| format!("{} version {}", policy.name, policy.version))),
    ];
    let notes = delivery.unknown.iter().map(|note| ("note", note.clone()));
    lines.into_iter().filter_map(|(name, value)| Some((name, value?))).chain(notes)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_location_has_three_valid_parts() {
        assert_eq!(location("a.b/3/47"), Ok(Location { topic: "a.b".to_owned(), partition: 3, offset: 47 }));
        for text in ["", "a", "a/3", "a/3/4/5", "/3/4", "a b/3/4", "a/-1/4", "a/3/x", "a/4294967296/4"] {
            assert!(location(text).is_err(), "{text:?}");
        }
    }
}
