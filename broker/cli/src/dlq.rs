//! `busbar dlq list | show | replay | discard`: inspects dead letters, and publishes them again or gives them up. The
//! client library (`DeadLetters`) does the work; this module has the arguments and the output.

use std::{
    fs::File,
    io::Read as _,
    path::{Path, PathBuf},
    process::ExitCode,
};

use anyhow::{Context as _, bail, ensure};
use busbar_client::{
    Client, DeadLetterFilter, DeadLetterRecord, GroupReplay,
    internal::{COSTLY_CALLS_AT_ONCE, try_all},
};
use busbar_proto::{GroupName, TopicName, limits::LARGE_BATCH_BYTES_MAX, time::exact_time_text};
use busbar_views::{
    dead_letters::{self, DeadLetterTopic, Discard, Metadata, Recipient, Replay, ReplayTarget},
    record::RecordView,
};
use clap::{Subcommand, builder::NonEmptyStringValueParser};
use futures::FutureExt as _;
use serde::Serialize;

use crate::{
    batching,
    confirmation::ConfirmArgs,
    output::{self, Format, OutputArgs, Table, UsageError},
    record::{line_of, line_with_notice},
    server::ServerArgs,
    stakes::Stakes,
};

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
    /// Replay dead letters, each once, to the group or queue that gave them up
    ///
    /// It fails if it has to leave some out, unless those are from deleted topics and it has replayed others. The
    /// next replay finishes an interrupted one, even after a crash.
    Replay(ReplayArgs),
    /// Give up waiting dead letters, so that replays leave them out. They are erased with their originals
    ///
    /// Only `replay --all` publishes a discarded dead letter. An interrupted replay must be finished first.
    Discard(DiscardArgs),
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
    /// Only dead letters whose original record is from this topic, by its current name or its id
    #[arg(long, value_name = "TOPIC")]
    from_topic: Option<TopicName>,
    /// Only dead letters whose reason contains this text; case matters
    #[arg(long, value_name = "TEXT", value_parser = NonEmptyStringValueParser::new())]
    reason: Option<String>,
    /// Only this partition of the dead-letter topic
    #[arg(long, value_name = "N")]
    partition: Option<u32>,
    /// Only the dead letter at this offset; needs --partition if the topic has several
    #[arg(long, value_name = "N")]
    offset: Option<u64>,
}

#[derive(clap::Args)]
struct ShowArgs {
    #[command(flatten)]
    selection: SelectionArgs,
    /// Only dead letters that have been neither replayed nor discarded
    #[arg(long)]
    waiting: bool,
    /// Print at most N dead letters
    #[arg(long, short = 'n', value_name = "N", default_value_t = 20)]
    count: u64,
    /// Print only the exact bytes of each value, without a line end
    #[arg(long, conflicts_with = "format")]
    raw: bool,
    #[command(flatten)]
    common: CommonArgs,
}

#[derive(clap::Args)]
struct ReplayArgs {
    #[command(flatten)]
    selection: SelectionArgs,
    /// Replay to the group or queue that gave each record up, and to no other reader; this is the default
    #[arg(long, conflicts_with_all = ["to", "republish"])]
    to_group: bool,
    /// Correct the value of the one dead letter that is selected
    #[arg(long, value_name = "TEXT", conflicts_with_all = ["to", "republish"], allow_hyphen_values = true)]
    value: Option<String>,
    /// Like --value, with the exact bytes of this file
    #[arg(long, value_name = "FILE", conflicts_with_all = ["to", "republish", "value"])]
    value_file: Option<PathBuf>,
    /// Replay the dead letters from this topic even if they have no matching original record
    #[arg(long, value_name = "TOPIC", conflicts_with_all = ["to", "republish"])]
    trust: Option<TopicName>,
    /// Publish to each record's original topic and partition instead, for all groups of that topic
    #[arg(long, conflicts_with = "to")]
    republish: bool,
    /// Publish to this topic instead, partitioned by key, for all its groups
    #[arg(long, value_name = "TOPIC")]
    to: Option<TopicName>,
    /// Include dead letters that are replayed or discarded, or whose record the group may have finished since
    #[arg(long)]
    all: bool,
    /// Report what would be replayed, without publishing anything
    #[arg(long)]
    dry_run: bool,
    #[command(flatten)]
    common: CommonArgs,
}

#[derive(clap::Args)]
struct DiscardArgs {
    #[command(flatten)]
    selection: SelectionArgs,
    /// Report what would be discarded, and change nothing
    #[arg(long)]
    dry_run: bool,
    #[command(flatten)]
    confirm: ConfirmArgs,
    #[command(flatten)]
    common: CommonArgs,
}

impl ReplayArgs {
    fn recipient(&self) -> anyhow::Result<Recipient> {
        if let Some(topic) = &self.to {
            return Ok(Recipient::Topic(topic.to_string()));
        }
        if self.republish {
            return Ok(Recipient::Origin);
        }

        let mut options = GroupReplay::default();
        if let Some(value) = &self.value {
            options = options.value(value.clone());
        }
        if let Some(path) = &self.value_file {
            options = options.value(read_value(path).with_context(|| format!("--value-file {}", path.display()))?);
        }
        if let Some(topic) = &self.trust {
            options = options.trust(topic.as_str());
        }
        Ok(Recipient::Group(options))
    }
}

fn read_value(path: &Path) -> anyhow::Result<Vec<u8>> {
    let most = u64::from(LARGE_BATCH_BYTES_MAX);
    let mut value = Vec::new();
    let bytes = File::open(path)?.take(most + 1).read_to_end(&mut value)?;
    ensure!(bytes as u64 <= most, "no topic takes a value of more than {most} bytes");
    Ok(value)
}

impl SelectionArgs {
    /// Refuses an offset that could mean several dead letters, and warns of a partition that does not exist.
    async fn check_position(&self, client: &Client) -> anyhow::Result<()> {
        if self.partition.is_none() && self.offset.is_none() {
            return Ok(());
        }

        let topic = &self.topic;
        let partitions = client.admin().describe_topic(topic.as_str()).await?.partitions.len() as u64;
        let layout = format!("{topic} has {}", output::count(partitions, "partition"));
        if self.partition.is_none() && partitions > 1 {
            return Err(UsageError::new(format!("{layout}, so --offset needs --partition")).into());
        }
        if self.partition.is_some_and(|partition| u64::from(partition) >= partitions) {
            output::diagnose(format_args!("warning: --partition selects nothing: {layout}, numbered from 0"));
        }
        Ok(())
    }

    /// Names the likely mistake behind an empty selection. `others` counts the records that were not dead letters.
    fn warn_of_no_match(&self, others: u64) {
        let topic = &self.topic;
        if others > 0 {
            output::diagnose(format_args!(
                "warning: {topic} has records that are not dead letters; `busbar dlq list` names the dead-letter topics"
            ));
        } else if self.group.is_some() || self.from_topic.is_some() || self.reason.is_some() {
            output::diagnose(format_args!(
                "warning: no dead letter matches, or none of those waits; `busbar dlq show {topic}` prints the groups, \
                 reasons and states"
            ));
        }
    }

    fn narrow(&self, mut selection: DeadLetterFilter) -> DeadLetterFilter {
        if let Some(group) = &self.group {
            selection = selection.of_group(group.as_str());
        }
        if let Some(topic) = &self.from_topic {
            selection = selection.of_topic(topic.as_str());
        }
        if let Some(reason) = &self.reason {
            selection = selection.with_reason(reason.as_str());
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
        Command::Show(args) => batching::run(show(args).boxed_local()).await?,
        Command::Replay(args) => replay(args).await?,
        Command::Discard(args) => discard(args).await?,
    }
    Ok(ExitCode::SUCCESS)
}

#[derive(Serialize)]
struct Topics {
    topics: Vec<DeadLetterTopic>,
}

async fn list(args: ListArgs) -> anyhow::Result<()> {
    let client = args.common.server.connect().await?;
    let names = if args.topic.is_empty() {
        dead_letters::readable_topics(&client).await?
    } else {
        args.topic.iter().map(ToString::to_string).collect()
    };

    let counts = names.into_iter().map(|topic| DeadLetterTopic::count(&client, topic, args.newest));
    let topics = try_all(COSTLY_CALLS_AT_ONCE, counts).await?;
    args.common.output.print(&Topics { topics }, list_text)?;
    Ok(())
}

fn list_text(all: &Topics) -> String {
    let mut table = Table::new(["topic", "group", "from", "letters", "replayed", "oldest", "newest", "discarded"]);
    let mut notes = String::new();
    for topic in &all.topics {
        for group in &topic.groups {
            table.row([
                topic.topic.clone(),
                group.group.clone(),
                format!("{}{}", group.topic, if group.topic_deleted { " (deleted)" } else { "" }),
                group.letters.to_string(),
                group.replayed.to_string(),
                exact_time_text(group.oldest),
                exact_time_text(group.newest),
                group.discarded.to_string(),
            ]);
        }
        for (count, one, many) in [
            (topic.others, "record is not a dead letter", "records are not dead letters"),
            (topic.unread, "record is older and was not counted", "records are older and were not counted"),
        ] {
            if count > 0 {
                notes.push_str(&format!("\n{}: {count} {}", topic.topic, if count == 1 { one } else { many }));
            }
        }
    }
    format!("{table}{notes}")
}

#[derive(Serialize)]
struct DeadLetterView<'a> {
    #[serde(flatten)]
    record: RecordView<'a>,
    metadata: Metadata,
    /// The same value as `metadata`, under the key that existing scripts read.
    story: Metadata,
    replayed: bool,
    discarded: bool,
}

impl<'a> DeadLetterView<'a> {
    fn of(letter: &'a DeadLetterRecord) -> Self {
        let mut record = RecordView::of(letter);
        record.headers.filter = Some(DeadLetterRecord::is_original_header);
        let view = Self::new(record, Metadata::of(letter.metadata()));
        Self { replayed: letter.was_replayed(), discarded: letter.was_discarded(), ..view }
    }

    fn new(record: RecordView<'a>, metadata: Metadata) -> Self {
        Self { record, story: metadata.clone(), metadata, replayed: false, discarded: false }
    }

    /// Formats the position, the metadata and the record. Values are escaped, so that each field stays on one line.
    fn text(&self, letter: &DeadLetterRecord) -> String {
        let Metadata { first, last, left_out_bytes, .. } = self.metadata;
        let state = if self.replayed {
            " (replayed)"
        } else if self.discarded {
            " (discarded)"
        } else {
            ""
        };
        let mut text = format!("{}{state}\n  {}", letter.location(), line_of(letter.metadata().to_string().as_bytes()));

        let mut add_field = |what: &str, value: String| text.push_str(&format!("\n  {what}: {value}"));
        for (what, time) in [("first delivered", first), ("last failed", last)] {
            if let Some(time) = time {
                add_field(what, exact_time_text(time));
            }
        }
        if let Some(key) = self.record.key {
            add_field("key", line_of(key));
        }
        for (name, value) in self.record.headers.iter() {
            add_field(&format!("header {}", line_of(name.as_bytes())), line_of(value.unwrap_or_default()));
        }
        match left_out_bytes {
            Some(bytes) => add_field("value", format!("omitted ({bytes} bytes)")),
            None => add_field("value", line_with_notice(self.record.value.unwrap_or_default())),
        }
        text
    }
}

async fn show(args: ShowArgs) -> anyhow::Result<()> {
    let selection = if args.waiting { DeadLetterFilter::pending() } else { DeadLetterFilter::all() };
    let client = args.common.server.connect().await?;
    args.selection.check_position(&client).await?;
    let dead = client.dead_letters(args.selection.topic.as_str());
    let mut letters = dead.read(args.selection.narrow(selection)).await?;

    let mut shown = 0;
    while shown < args.count {
        let Some(letter) = letters.next().await? else { break };
        let view = DeadLetterView::of(&letter);
        match args.common.output.format {
            Format::Text if args.raw => {
                let has_value = view.metadata.left_out_bytes.is_none();
                ensure!(has_value, "{} was stored without its value", letter.location());
                output::bytes(view.record.value.unwrap_or_default())?;
            }
            Format::Text => output::line(view.text(&letter))?,
            Format::Json => output::json(&view)?,
        }
        shown += 1;
    }

    if shown == 0 {
        output::diagnose(format_args!("{} has no such dead letter", args.selection.topic));
        args.selection.warn_of_no_match(letters.non_dead_letters());
    } else if shown == args.count && matches!(letters.next().await, Ok(Some(_))) {
        output::diagnose(format_args!("there are more dead letters than the {shown} shown; -n prints more"));
    }
    Ok(())
}

async fn replay(args: ReplayArgs) -> anyhow::Result<()> {
    let selection = if args.all { DeadLetterFilter::all() } else { DeadLetterFilter::pending() };
    let selection = args.selection.narrow(selection);
    let recipient = args.recipient()?;
    let client = args.common.server.connect().await?;
    args.selection.check_position(&client).await?;
    if args.to.as_ref() == Some(&args.selection.topic) {
        output::diagnose("warning: --to names the dead-letter topic itself; without --to, records go to their group");
    }

    let dead = client.dead_letters(args.selection.topic.as_str());
    output::report_data_loss();
    let done = Replay::run(&dead, selection, recipient, args.dry_run, "--").await?;
    if done.dry_run {
        done.warnings.iter().for_each(|warning| output::diagnose(format_args!("warning: {warning}")));
    }
    done.group_warnings.iter().for_each(|warning| output::diagnose(format_args!("warning: {warning}")));

    if done.replayed == 0 && done.omissions.is_empty() {
        args.selection.warn_of_no_match(done.others);
        ensure!(
            args.selection.offset.is_none(),
            "no dead letter to replay at that offset; check it with `busbar dlq show`, or replay it again with --all"
        );
    }

    args.common.output.print(&done, replayed_text)?;
    if let Some(failure) = done.failure() {
        bail!(failure);
    }
    done.omissions.iter().for_each(|omission| output::diagnose(format_args!("warning: {omission}")));
    Ok(())
}

async fn discard(args: DiscardArgs) -> anyhow::Result<()> {
    args.common.server.name_cluster();
    let client = args.common.server.connect().await?;
    args.selection.check_position(&client).await?;

    let dead = client.dead_letters(args.selection.topic.as_str());
    let mut selection = args.selection.narrow(DeadLetterFilter::pending());
    if args.confirm.may_ask() && !args.dry_run {
        let dry_run = true;
        let plan = Discard::run(&dead, selection.clone(), dry_run).await?;
        let letters = output::count(plan.discarded, "dead letter");
        let fact = format!("replays will leave out {letters}; the records stay in {}", plan.topic);
        // An offset names the very letter.
        let stakes = Stakes { facts: vec![fact], is_in_use: plan.discarded > 0 && args.selection.offset.is_none() };
        args.confirm.confirm_stakes(&format!("discard {letters}?"), &stakes)?;
        selection = selection.before(plan.ends);
    }

    let done = Discard::run(&dead, selection, args.dry_run).await?;
    if done.discarded == 0 {
        args.selection.warn_of_no_match(done.others);
        ensure!(args.selection.offset.is_none(), "no dead letter waits at that offset; see `busbar dlq show`");
    }

    let verb = if done.dry_run { "would be discarded" } else { "discarded" };
    args.common.output.print(&done, |done| format!("{} {verb}", output::count(done.discarded, "letter")))?;
    Ok(())
}

fn replayed_text(done: &Replay) -> String {
    let verb = if done.dry_run { "would be replayed" } else { "replayed" };
    let noun = if done.replayed == 1 { "letter" } else { "letters" };
    let mut text = format!("{} {noun} {verb}", done.replayed);
    for (place, ReplayTarget { topic, group, letters }) in done.to.iter().enumerate() {
        let target = group.as_ref().map_or_else(|| topic.clone(), |group| format!("group {group} in {topic}"));
        text.push_str(&format!("{} {letters} to {target}", if place == 0 { ":" } else { "," }));
    }

    for (count, one, many) in [
        (
            done.taken_up,
            "of them was resumed from an interrupted replay",
            "of them were resumed from an interrupted replay",
        ),
        (done.compacted, "of them is for a compacted topic", "of them are for compacted topics"),
        (
            done.left_out + done.homeless + done.unverified + done.denied + done.refused + done.uncertain,
            "left out",
            "left out",
        ),
        (done.repeated + done.superseded + done.finished + done.due_again, "needs no replay", "need no replay"),
        (done.others, "record is not a dead letter", "records are not dead letters"),
    ] {
        if count > 0 {
            text.push_str(&format!("\n{count} {}", if count == 1 { one } else { many }));
        }
    }
    text
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn replay_summaries_are_formatted() {
        let done = |to: Vec<ReplayTarget>, taken_up, left_out, dry_run| {
            let replayed = to.iter().map(|target| target.letters).sum();
            replayed_text(&Replay { dry_run, replayed, taken_up, left_out, to, ..Replay::default() })
        };
        let target = |topic: &str, letters| ReplayTarget { topic: topic.to_owned(), group: None, letters };
        assert_eq!(done(vec![], 0, 0, false), "0 letters replayed");
        assert_eq!(done(vec![target("t", 1)], 0, 0, false), "1 letter replayed: 1 to t");
        assert_eq!(
            done(vec![target("t", 2), target("u", 1)], 0, 0, true),
            "3 letters would be replayed: 2 to t, 1 to u"
        );
        let text = done(vec![target("t", 2)], 1, 3, false);
        assert!(text.contains("\n1 of them was resumed from"), "{text}");
        assert!(text.contains("\n3 left out"), "{text}");
    }

    #[test]
    fn json_has_the_metadata_under_both_keys() {
        let record = RecordView {
            topic: "t.dlq",
            partition: 0,
            offset: 0,
            timestamp_ms: 0,
            key: None,
            headers: Default::default(),
            value: None,
        };
        let metadata = Metadata { group: "billing".to_owned(), ..Metadata::default() };
        let json = serde_json::to_value(DeadLetterView::new(record, metadata)).unwrap();
        assert_eq!(json["metadata"]["group"], "billing");
        assert_eq!(json["metadata"], json["story"]);
    }
}
