//! `busbar dlq list | show | replay`: inspects dead letters and publishes them again. The client library
//! (`DeadLetters`) does the reading and replaying; this module has the arguments and the output.

use std::{
    collections::{BTreeMap, BTreeSet},
    process::ExitCode,
    time::{Duration, UNIX_EPOCH},
};

use anyhow::ensure;
use busbar_client::{DeadLetterFilter, DeadLetterMetadata, DeadLetterRecord, Permission, ReplayReport};
use busbar_proto::{GroupName, TopicName};
use clap::Subcommand;
use serde::Serialize;

use crate::{
    output::{self, Format, OutputArgs, Table},
    record::{RecordView, line_of},
    server::ServerArgs,
};

/// The suffix of a dead-letter topic's default name.
const SUFFIX: &str = ".dlq";
/// The last second that can be formatted as a date.
const YEAR_9999_ENDS_SECS: u64 = 253_402_300_799;

#[derive(clap::Args)]
pub(crate) struct Args {
    #[command(subcommand)]
    command: Command,
}

#[derive(Subcommand)]
enum Command {
    /// List dead-letter topics, with counts and times per group and source topic
    List(ListArgs),
    /// Print dead letters with their metadata, oldest first
    Show(ShowArgs),
    /// Publish dead letters again, each once, to their source topic or another one. The next replay finishes an
    /// interrupted one, even after a crash
    Replay(ReplayArgs),
}

#[derive(clap::Args)]
struct CommonArgs {
    #[command(flatten)]
    server: ServerArgs,
    #[command(flatten)]
    output: OutputArgs,
}

#[derive(clap::Args)]
struct ListArgs {
    /// A dead-letter topic; may be repeated [default: all topics whose names end in .dlq]
    #[arg(long, value_name = "TOPIC")]
    topic: Vec<TopicName>,
    /// Count only the last N records of each partition
    #[arg(long, value_name = "N", default_value_t = 100_000)]
    newest: u64,
    #[command(flatten)]
    common: CommonArgs,
}

/// The options that select dead letters.
#[derive(clap::Args)]
struct SelectionArgs {
    /// The dead-letter topic
    topic: TopicName,
    /// Only dead letters of this consumer group
    #[arg(long, value_name = "GROUP")]
    group: Option<GroupName>,
    /// Only this partition of the dead-letter topic
    #[arg(long, value_name = "N")]
    partition: Option<u32>,
    /// Only the dead letter at this offset
    #[arg(long, value_name = "N", requires = "partition")]
    offset: Option<u64>,
}

#[derive(clap::Args)]
struct ShowArgs {
    #[command(flatten)]
    selection: SelectionArgs,
    /// Only dead letters that have not been replayed
    #[arg(long)]
    waiting: bool,
    /// Print at most N dead letters
    #[arg(long, short = 'n', value_name = "N", default_value_t = 20)]
    count: u64,
    #[command(flatten)]
    common: CommonArgs,
}

#[derive(clap::Args)]
struct ReplayArgs {
    #[command(flatten)]
    selection: SelectionArgs,
    /// Publish to this topic, partitioned by key [default: each dead letter's source topic and partition]
    #[arg(long, value_name = "TOPIC")]
    to: Option<TopicName>,
    /// Include dead letters that have already been replayed
    #[arg(long)]
    all: bool,
    /// Report what would be replayed, without publishing anything
    #[arg(long)]
    dry_run: bool,
    #[command(flatten)]
    common: CommonArgs,
}

impl SelectionArgs {
    fn narrow(&self, mut selection: DeadLetterFilter) -> DeadLetterFilter {
        if let Some(group) = &self.group {
            selection = selection.of_group(group.as_str());
        }
        if let Some(partition) = self.partition {
            selection = selection.in_partition(partition);
        }
        if let Some(offset) = self.offset {
            selection = selection.at_offset(offset);
        }
        selection
    }
}

pub(crate) async fn run(args: Args) -> anyhow::Result<ExitCode> {
    match args.command {
        Command::List(args) => list(args).await?,
        Command::Show(args) => show(args).await?,
        Command::Replay(args) => replay(args).await?,
    }
    Ok(ExitCode::SUCCESS)
}

#[derive(Serialize)]
struct Topics {
    topics: Vec<TopicView>,
}

#[derive(Serialize)]
struct TopicView {
    topic: String,
    letters: u64,
    replayed: u64,
    others: u64,
    unread: u64,
    groups: Vec<GroupView>,
}

#[derive(Serialize)]
struct GroupView {
    group: String,
    topic: String,
    letters: u64,
    replayed: u64,
    oldest: i64,
    newest: i64,
}

impl GroupView {
    fn count(&mut self, letter: &DeadLetterRecord) {
        self.letters += 1;
        self.replayed += u64::from(letter.was_replayed());
        self.oldest = self.oldest.min(letter.timestamp_ms());
        self.newest = self.newest.max(letter.timestamp_ms());
    }
}

async fn list(args: ListArgs) -> anyhow::Result<()> {
    let client = args.common.server.connect().await?;
    let names: Vec<String> = match args.topic.is_empty() {
        true => {
            let topics = client.admin().list_topics().await?.into_iter().map(|topic| topic.name);
            topics.filter(|name| name.ends_with(SUFFIX)).collect()
        }
        false => args.topic.iter().map(ToString::to_string).collect(),
    };
    let mut topics = Vec::new();
    for topic in names {
        // The caller may see a topic that it may not read.
        let (acls, permission) = (client.admin().acls(), Permission::Subscribe(topic.clone()));
        if args.topic.is_empty()
            && acls.check(None, permission).await.is_ok_and(|checked| checked.enforced && !checked.allowed)
        {
            continue;
        }
        let mut letters = client.dead_letters(&topic).read(DeadLetterFilter::all().newest(args.newest)).await?;
        let mut groups: BTreeMap<(String, String), GroupView> = BTreeMap::new();
        while let Some(letter) = letters.next().await? {
            let DeadLetterMetadata { group, topic, .. } = letter.story();
            let (oldest, newest) = (i64::MAX, i64::MIN);
            let fresh =
                || GroupView { group: group.clone(), topic: topic.clone(), letters: 0, replayed: 0, oldest, newest };
            groups.entry((group.clone(), topic.clone())).or_insert_with(fresh).count(&letter);
        }
        let groups: Vec<_> = groups.into_values().collect();
        topics.push(TopicView {
            topic,
            letters: groups.iter().map(|group| group.letters).sum(),
            replayed: groups.iter().map(|group| group.replayed).sum(),
            others: letters.others(),
            unread: letters.unread(),
            groups,
        });
    }
    args.common.output.print(&Topics { topics }, list_text)?;
    Ok(())
}

fn list_text(all: &Topics) -> String {
    let mut table = Table::new(["topic", "group", "from", "letters", "replayed", "oldest", "newest"]);
    let mut notes = String::new();
    for topic in &all.topics {
        for group in &topic.groups {
            table.row([
                topic.topic.clone(),
                group.group.clone(),
                group.topic.clone(),
                group.letters.to_string(),
                group.replayed.to_string(),
                time_text(group.oldest),
                time_text(group.newest),
            ]);
        }
        for (count, what) in [(topic.others, "are not dead letters"), (topic.unread, "are older and were not counted")]
        {
            if count > 0 {
                notes.push_str(&format!("\n{}: {count} records {what}", topic.topic));
            }
        }
    }
    format!("{table}{notes}")
}

#[derive(Serialize)]
struct DeadLetterView<'a> {
    #[serde(flatten)]
    record: RecordView<'a>,
    metadata: MetadataView<'a>,
    /// The same value as `metadata`, under the key that existing scripts read.
    story: MetadataView<'a>,
    replayed: bool,
}

#[derive(Clone, Copy, Serialize)]
struct MetadataView<'a> {
    group: &'a str,
    topic: &'a str,
    partition: u32,
    offset: u64,
    timestamp: Option<i64>,
    attempts: Option<u32>,
    reason: &'a str,
    first: Option<i64>,
    last: Option<i64>,
    left_out_bytes: Option<u64>,
    #[serde(skip_serializing_if = "Option::is_none")]
    policy: Option<&'a str>,
    #[serde(skip_serializing_if = "Option::is_none")]
    policy_version: Option<u64>,
}

impl<'a> MetadataView<'a> {
    fn of(metadata: &'a DeadLetterMetadata) -> Self {
        Self {
            group: &metadata.group,
            topic: &metadata.topic,
            partition: metadata.partition,
            offset: metadata.offset,
            timestamp: metadata.timestamp_ms,
            attempts: metadata.attempts,
            reason: &metadata.reason,
            first: metadata.first_ms,
            last: metadata.last_ms,
            left_out_bytes: metadata.left_out_bytes,
            policy: metadata.policy.as_ref().map(|policy| &*policy.name),
            policy_version: metadata.policy.as_ref().map(|policy| policy.version),
        }
    }
}

impl<'a> DeadLetterView<'a> {
    fn of(letter: &'a DeadLetterRecord) -> Self {
        let mut record = RecordView::of(letter);
        let own: BTreeSet<_> = letter.own_headers().map(|(name, _)| name).collect();
        record.headers.retain(|(name, _)| own.contains(name));
        Self::new(record, MetadataView::of(letter.story()), letter.was_replayed())
    }

    fn new(record: RecordView<'a>, metadata: MetadataView<'a>, replayed: bool) -> Self {
        Self { record, metadata, story: metadata, replayed }
    }

    /// Formats the position, the metadata and the record. Values are escaped, so that each field stays on one line.
    fn text(&self, letter: &DeadLetterRecord) -> String {
        let MetadataView { first, last, left_out_bytes, .. } = self.metadata;
        let replayed = if self.replayed { " (replayed)" } else { "" };
        let mut text = format!("{}{replayed}\n  {}", letter.place(), line_of(letter.story().to_string().as_bytes()));
        let mut add_field = |what: &str, value: String| text.push_str(&format!("\n  {what}: {value}"));
        for (what, time) in [("first delivered", first), ("last failed", last)] {
            if let Some(time) = time {
                add_field(what, time_text(time));
            }
        }
        if let Some(key) = self.record.key {
            add_field("key", line_of(key));
        }
        for (name, value) in &self.record.headers {
            add_field(&format!("header {}", line_of(name.as_bytes())), line_of(value.unwrap_or_default()));
        }
        match left_out_bytes {
            Some(bytes) => add_field("value", format!("omitted: too large ({bytes} bytes)")),
            None => add_field("value", self.record.line()),
        }
        text
    }
}

async fn show(args: ShowArgs) -> anyhow::Result<()> {
    let selection = if args.waiting { DeadLetterFilter::waiting() } else { DeadLetterFilter::all() };
    let client = args.common.server.connect().await?;
    let dead = client.dead_letters(args.selection.topic.as_str());
    let mut letters = dead.read(args.selection.narrow(selection)).await?;
    let mut shown = 0;
    while shown < args.count {
        let Some(letter) = letters.next().await? else { break };
        let view = DeadLetterView::of(&letter);
        match args.common.output.format {
            Format::Text => output::line(view.text(&letter))?,
            Format::Json => output::json(&view)?,
        }
        shown += 1;
    }
    if shown == 0 {
        output::diagnose(format_args!("{} has no such dead letter", args.selection.topic));
    }
    Ok(())
}

#[derive(Serialize)]
struct Replayed<'a> {
    topic: &'a str,
    dry_run: bool,
    replayed: u64,
    taken_up: u64,
    left_out: u64,
    homeless: u64,
    unverified: u64,
    others: u64,
    to: Vec<Target<'a>>,
}

#[derive(Serialize)]
struct Target<'a> {
    topic: &'a str,
    letters: u64,
}

async fn replay(args: ReplayArgs) -> anyhow::Result<()> {
    let selection = if args.all { DeadLetterFilter::all() } else { DeadLetterFilter::waiting() };
    let selection = args.selection.narrow(selection);
    let topic = args.selection.topic.as_str();
    let client = args.common.server.connect().await?;
    let dead = client.dead_letters(topic);
    let to = args.to.as_ref().map(ToString::to_string);
    let mut report = ReplayReport::default();
    if args.dry_run {
        let mut letters = dead.read(selection).await?;
        while let Some(letter) = letters.next().await? {
            match letter.story().is_replayable() {
                false => report.left_out += 1,
                true => *report.to.entry(to.clone().unwrap_or_else(|| letter.story().topic.clone())).or_default() += 1,
            }
        }
        report.others = letters.others();
    } else {
        report = dead.replay(selection, to).await?;
    }
    let one = args.selection.offset;
    ensure!(
        one.is_none() || report.replayed() + report.left_out + report.homeless + report.unverified > 0,
        "no dead letter to replay at that offset; check it with `busbar dlq show`, or replay it again with --all"
    );
    let done = Replayed {
        topic,
        dry_run: args.dry_run,
        replayed: report.replayed(),
        taken_up: report.taken_up,
        left_out: report.left_out,
        homeless: report.homeless,
        unverified: report.unverified,
        others: report.others,
        to: report.to.iter().map(|(topic, &letters)| Target { topic, letters }).collect(),
    };
    args.common.output.print(&done, replayed_text)?;
    Ok(())
}

fn replayed_text(done: &Replayed<'_>) -> String {
    let verb = if done.dry_run { "would be replayed" } else { "replayed" };
    let noun = if done.replayed == 1 { "letter" } else { "letters" };
    let mut text = format!("{} {noun} {verb}", done.replayed);
    for (place, Target { topic, letters }) in done.to.iter().enumerate() {
        text.push_str(&format!("{} {letters} to {topic}", if place == 0 { ":" } else { "," }));
    }
    for (count, what) in [
        (done.taken_up, "of them were resumed from an interrupted replay"),
        (done.left_out, "can't be replayed: they are too large, truncated or undecodable, or lack a required key"),
        (done.homeless, "came from deleted topics: replay them to another topic with --to"),
        (done.unverified, "have no matching original record: if you trust them, name the topic with --to"),
        (done.others, "records are not dead letters"),
    ] {
        if count > 0 {
            text.push_str(&format!("\n{count} {what}"));
        }
    }
    text
}

fn time_text(time_ms: i64) -> String {
    let since = Duration::from_millis(u64::try_from(time_ms).unwrap_or(0));
    // The format has only four digits for the year.
    let time = UNIX_EPOCH.checked_add(since).filter(|_| since.as_secs() <= YEAR_9999_ENDS_SECS);
    time.map_or_else(|| time_ms.to_string(), |time| humantime::format_rfc3339_millis(time).to_string())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn replay_summaries_are_formatted() {
        let done = |to: Vec<Target<'static>>, taken_up, left_out, dry_run| {
            let replayed = to.iter().map(|target| target.letters).sum();
            let (topic, homeless, unverified, others) = ("t.dlq", 0, 0, 0);
            replayed_text(&Replayed { topic, dry_run, replayed, taken_up, left_out, homeless, unverified, others, to })
        };
        let target = |topic, letters| Target { topic, letters };
        assert_eq!(done(vec![], 0, 0, false), "0 letters replayed");
        assert_eq!(done(vec![target("t", 1)], 0, 0, false), "1 letter replayed: 1 to t");
        assert_eq!(
            done(vec![target("t", 2), target("u", 1)], 0, 0, true),
            "3 letters would be replayed: 2 to t, 1 to u"
        );
        let text = done(vec![target("t", 2)], 1, 3, false);
        assert!(text.contains("\n1 of them were resumed from") && text.contains("\n3 can't be replayed"), "{text}");
    }

    #[test]
    fn json_has_the_metadata_under_both_keys() {
        let record = RecordView {
            topic: "t.dlq",
            partition: 0,
            offset: 0,
            timestamp_ms: 0,
            key: None,
            headers: vec![],
            value: None,
        };
        let metadata = MetadataView {
            group: "billing",
            topic: "t",
            partition: 1,
            offset: 4,
            timestamp: None,
            attempts: Some(5),
            reason: "failed",
            first: None,
            last: None,
            left_out_bytes: None,
            policy: None,
            policy_version: None,
        };
        let json = serde_json::to_value(DeadLetterView::new(record, metadata, false)).unwrap();
        assert_eq!(json["metadata"]["group"], "billing");
        assert_eq!(json["metadata"], json["story"]);
    }

    #[test]
    fn times_are_dates_within_the_formats_range() {
        assert_eq!(time_text(0), "1970-01-01T00:00:00.000Z");
        assert_eq!(time_text(i64::MAX), i64::MAX.to_string());
        assert_eq!(time_text(-5), "1970-01-01T00:00:00.000Z");
    }
}
