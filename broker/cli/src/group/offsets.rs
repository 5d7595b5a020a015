//! `busbar group reset` and `busbar group skip`.

use std::{
    fs::File,
    io::{self, Read},
};

use anyhow::{Context as _, anyhow, ensure};
use busbar_client::{Admin, ClientError, StartAt};
use busbar_proto::{GroupName, TopicName};
use busbar_views::{
    json,
    reset::{Reset, SavedOffset, Selection, Target},
    skip::{SkipOptions, SkippedRecord},
};
use serde::Deserialize;

use super::CommonArgs;
use crate::{
    confirmation::ConfirmArgs,
    consent::ask_for_consent,
    output::{Table, count, diagnose},
    stakes::Stakes,
    subscribe,
    why::{self, Location},
};

/// Enough for the description of the largest group.
const FILE_BYTES_MAX: u64 = 64 << 20;
const FILE_FORMAT: &str = concat!(
    "expected the output of `busbar group describe GROUP -o json`, or JSON such as ",
    r#"{"partitions":[{"topic":"orders","partition":0,"committed":42}]}"#
);

#[derive(clap::Args)]
#[command(group(clap::ArgGroup::new("target").required(true).args(["to", "to_group", "to_file"])))]
pub(super) struct ResetArgs {
    /// The group
    #[arg(value_parser = GroupName::from_free_text)]
    group: GroupName,
    /// The new position: earliest, latest, an offset, a time such as 2026-11-20T12:00Z, or an age such as 15m
    #[arg(long, value_name = "POSITION", value_parser = subscribe::start_at)]
    to: Option<StartAt>,
    /// Copy the progress of this group; GROUP may be new
    #[arg(long, value_name = "SOURCE", value_parser = GroupName::from_free_text)]
    to_group: Option<GroupName>,
    /// Restore the progress that `busbar group describe -o json` has printed, where - is stdin; GROUP may be new
    ///
    /// The file needs only `{"partitions":[{"topic":"orders","partition":0,"committed":42}]}`. An offset below the
    /// log's start moves up to it.
    #[arg(long, value_name = "FILE")]
    to_file: Option<String>,
    /// Only this topic; may be repeated. With it, GROUP may be new [default: all topics of the group]
    #[arg(long, value_name = "TOPIC")]
    topic: Vec<TopicName>,
    /// Only this partition
    #[arg(long, value_name = "N")]
    partition: Option<u32>,
    /// Reset even if the group has members; they restart at the new position
    #[arg(long)]
    force: bool,
    /// Reset even if the group repeats records that the source has finished, or misses its waiting replays [default:
    /// ask on a terminal, otherwise refuse]
    #[arg(long)]
    allow_data_loss: bool,
    /// Show the new offsets and the records that they skip or repeat, and change nothing
    #[arg(long)]
    dry_run: bool,
    #[command(flatten)]
    confirm: ConfirmArgs,
    #[command(flatten)]
    common: CommonArgs,
}

#[derive(clap::Args)]
pub(super) struct SkipArgs {
    /// The group or queue
    #[arg(value_parser = GroupName::from_free_text)]
    group: GroupName,
    /// The record, such as orders/3/4711
    #[arg(value_name = "TOPIC/PARTITION/OFFSET", value_parser = why::location)]
    record: Location,
    /// Skip even if the group has Kafka members; they all join again
    #[arg(long)]
    force: bool,
    /// Show what the skip would do, and change nothing
    #[arg(long)]
    dry_run: bool,
    #[command(flatten)]
    confirm: ConfirmArgs,
    #[command(flatten)]
    common: CommonArgs,
}

/// The part of `busbar group describe -o json` that a reset reads.
#[derive(Deserialize)]
struct SavedGroup {
    partitions: Vec<SavedOffset>,
}

impl ResetArgs {
    fn target(&self) -> anyhow::Result<Target> {
        if let Some(path) = &self.to_file {
            return read_offsets(path).map(Target::Saved).with_context(|| format!("can't read offsets from {path}"));
        }

        let group = self.to_group.as_ref().map(|group| Target::Group(group.to_string()));
        group.or(self.to.map(Target::Position)).context("give --to, --to-group or --to-file")
    }
}

fn read_offsets(path: &str) -> anyhow::Result<Vec<SavedOffset>> {
    let source: Box<dyn Read> = if path == "-" { Box::new(io::stdin()) } else { Box::new(File::open(path)?) };
    let mut json = Vec::new();
    source.take(FILE_BYTES_MAX + 1).read_to_end(&mut json)?;
    ensure!(json.len() as u64 <= FILE_BYTES_MAX, "the file is larger than {} MiB", FILE_BYTES_MAX >> 20);

    let text = busbar_proto::text::decode(&json)?;
    let explained = |error| anyhow!("{error}{}", json::advice(text.as_bytes(), &error));
    let mut document: serde_json::Value = serde_json::from_str(&text).map_err(explained).context(FILE_FORMAT)?;
    json::convert_whole_floats(&mut document);
    ensure!(document.is_object(), "{FILE_FORMAT}");
    let saved: SavedGroup = serde_path_to_error::deserialize(&document).context(FILE_FORMAT)?;

    // A null leaves a partition unchanged, but a missing key is probably misspelled.
    for (index, entry) in document["partitions"].as_array().into_iter().flatten().enumerate() {
        ensure!(entry.get("committed").is_some(), "{FILE_FORMAT}: partitions[{index}]: missing field `committed`");
    }
    Ok(saved.partitions)
}

pub(super) async fn reset(args: ResetArgs) -> anyhow::Result<()> {
    let target = args.target()?;
    let selection =
        Selection { topics: args.topic.iter().map(ToString::to_string).collect(), partition: args.partition };

    args.common.server.name_cluster();
    let admin = args.common.server.connect().await?.admin();
    let mut done = Reset::plan(&admin, args.group.as_str(), target, &selection).await?;
    done.warnings.iter().for_each(|warning| diagnose(format_args!("warning: {warning}")));
    if args.dry_run || args.allow_data_loss {
        done.losses.iter().for_each(|loss| diagnose(format_args!("warning: {loss}")));
    }
    if args.dry_run && done.repeated > 0 {
        diagnose(format_args!("notice: the group would get about {} again", count(done.repeated, "record")));
    }
    if !args.dry_run {
        let question = format!("reset group {}?", done.group);
        args.confirm.confirm_lookup(&question, stakes_of_reset(&admin, &done, args.force)).await?;
        let apply = async |is_allowed: bool| {
            done.allows_data_loss = is_allowed;
            done.apply(&admin, args.force).await.map_err(anyhow::Error::from)
        };
        ask_for_consent(args.allow_data_loss, apply).await?;
    }

    args.common.output.print(&done, |reset| {
        let mut table = Table::new(["partition", "offset"]);
        for to in &reset.offsets {
            table.row([format!("{}/{}", to.topic, to.partition), to.offset.to_string()]);
        }
        let verb = if reset.dry_run { "would reset" } else { "reset" };
        let note = if reset.new_group { ", a new group" } else { "" };
        format!("{verb} {}{note}\n{table}", reset.group)
    })?;
    Ok(())
}

/// The plan's warnings have been shown already.
async fn stakes_of_reset(admin: &Admin, plan: &Reset, force: bool) -> Result<Stakes, ClientError> {
    let mut stakes = Stakes { facts: Vec::new(), is_in_use: plan.skipped > 0 };
    if force && !plan.new_group {
        let members = admin.describe_group(plan.group.as_str()).await?.members.len() as u64;
        if members > 0 {
            stakes.note_use(format!("this restarts {} at the new offsets", count(members, "running member")));
        }
    }
    if stakes.is_in_use {
        let moves = plan.offsets.iter().map(|to| format!("{}/{} goes to offset {}", to.topic, to.partition, to.offset));
        stakes.facts.extend(moves);
    }
    Ok(stakes)
}

async fn stakes_of_skip(admin: &Admin, group: &str, options: SkipOptions) -> Result<Stakes, ClientError> {
    let plan = SkippedRecord::run(admin, group, SkipOptions { dry_run: true, ..options }).await?;
    let mut stakes = Stakes::default();
    if plan.skipped {
        let SkippedRecord { topic, partition, offset, warnings, .. } = plan;
        stakes.note(format!(
            "group {group} gives up {topic}/{partition}/{offset}, without a dead letter; it stays stored"
        ));
        // A skip warns only if it disturbs running members.
        warnings.into_iter().for_each(|warning| stakes.note_use(warning));
    }
    Ok(stakes)
}

pub(super) async fn skip(args: SkipArgs) -> anyhow::Result<()> {
    args.common.server.name_cluster();
    let admin = args.common.server.connect().await?.admin();
    let Location { topic, partition, offset } = args.record;
    let options = SkipOptions { topic, partition, offset, force: args.force, dry_run: args.dry_run };
    if !args.dry_run {
        let stakes = stakes_of_skip(&admin, args.group.as_str(), options.clone());
        args.confirm.confirm_lookup("skip the record?", stakes).await?;
    }
    let result = SkippedRecord::run(&admin, args.group.as_str(), options).await?;

    result.warnings.iter().for_each(|warning| diagnose(format_args!("warning: {warning}")));
    args.common.output.print(&result, skip_text)?;
    Ok(())
}

fn skip_text(result: &SkippedRecord) -> String {
    let SkippedRecord { group, topic, partition, offset, committed, .. } = result;
    if !result.skipped {
        return format!("group {group} has already finished {topic}/{partition}/{offset}; its offset is {committed}");
    }

    let verb = if result.dry_run { "would skip" } else { "skipped" };
    format!("{verb} {topic}/{partition}/{offset} in group {group}")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn offsets_may_have_a_byte_order_mark_and_floats() {
        let file = tempfile::NamedTempFile::new().unwrap();
        let json = r#"{"partitions":[{"topic":"t","partition":0.0,"committed":4.2e1}]}"#;
        std::fs::write(&file, format!("\u{feff}{json}")).unwrap();

        let offsets = format!("{:?}", read_offsets(file.path().to_str().unwrap()).unwrap());
        assert!(offsets.contains("committed: Some(42)"), "{offsets}");
    }
}
