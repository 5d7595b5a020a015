//! `busbar group list | describe | reset | delete`.

use std::{
    process::ExitCode,
    time::{Duration, SystemTime, UNIX_EPOCH},
};

use anyhow::{Context, bail, ensure};
use busbar_client::{Admin, GroupProgress, RemovedRecords, StartAt};
use busbar_proto::{GroupName, TopicId, TopicName, ops, v1};
use clap::Subcommand;
use serde::Serialize;

use crate::{
    canary::{self, CanaryView},
    output::{OutputArgs, Table, count, diagnose, list},
    server::ServerArgs,
    subscribe,
    units::duration_text,
    view::{some_unless_zero, topic_id_text},
};

#[derive(clap::Args)]
pub(crate) struct Args {
    #[command(subcommand)]
    command: Command,
}

#[derive(Subcommand)]
enum Command {
    /// List the consumer groups
    List(CommonArgs),
    /// Show a group's members, partition assignment and lag
    Describe(NameArgs),
    /// Set a group's committed offsets
    Reset(ResetArgs),
    /// Permanently delete a group and its offsets; the group must have no members
    Delete(NameArgs),
}

#[derive(clap::Args)]
struct CommonArgs {
    #[command(flatten)]
    server: ServerArgs,
    #[command(flatten)]
    output: OutputArgs,
}

#[derive(clap::Args)]
struct NameArgs {
    /// The group
    group: GroupName,
    #[command(flatten)]
    common: CommonArgs,
}

#[derive(clap::Args)]
struct ResetArgs {
    /// The group
    group: GroupName,
    /// The new position: earliest, latest, an offset, a time such as 2026-11-20T12:00Z, or an age such as 15m
    #[arg(long, value_name = "POSITION", value_parser = subscribe::start_at)]
    to: StartAt,
    /// Only this topic; may be repeated [default: all topics of the group]
    #[arg(long, value_name = "TOPIC")]
    topic: Vec<TopicName>,
    /// Only this partition
    #[arg(long, value_name = "N")]
    partition: Option<u32>,
    /// Reset even if the group has members; they restart at the new position
    #[arg(long)]
    force: bool,
    #[command(flatten)]
    common: CommonArgs,
}

pub(crate) async fn run(args: Args) -> anyhow::Result<ExitCode> {
    match args.command {
        Command::List(args) => list_groups(args).await?,
        Command::Describe(args) => describe(args).await?,
        Command::Reset(args) => reset(args).await?,
        Command::Delete(args) => delete(args).await?,
    }
    Ok(ExitCode::SUCCESS)
}

#[derive(Serialize)]
struct Groups {
    groups: Vec<Summary>,
    unanswered_shards: Vec<u32>,
}

#[derive(Serialize)]
struct Summary {
    group: String,
    shard: u32,
    members: u32,
    generation: u64,
    topics: Vec<String>,
}

async fn list_groups(args: CommonArgs) -> anyhow::Result<()> {
    let response = args.server.connect().await?.admin().list_groups().await?;
    let summary = |group: v1::list_groups_response::Summary| {
        let v1::list_groups_response::Summary { group, shard, members, generation, topics } = group;
        Summary { group, shard, members, generation, topics }
    };
    let groups = response.groups.into_iter().map(summary).collect();
    let groups = Groups { groups, unanswered_shards: response.unanswered_shards };
    args.output.print(&groups, |all| {
        let mut table = Table::new(["group", "members", "topics", "shard"]);
        for group in &all.groups {
            table.row([group.group.clone(), group.members.to_string(), list(&group.topics), group.shard.to_string()]);
        }
        table.to_string()
    })?;
    if !groups.unanswered_shards.is_empty() {
        let shards = list(&groups.unanswered_shards);
        diagnose(format_args!("the list is incomplete: shards {shards} did not respond"));
    }
    Ok(())
}

#[derive(Serialize)]
struct Description {
    group: String,
    shard: u32,
    leader: Option<u64>,
    generation: u64,
    members: Vec<MemberView>,
    partitions: Vec<PartitionView>,
    lag: Option<u64>,
    /// Unread records that retention removed, in all partitions.
    removed_records: u64,
    canary: Option<CanaryView>,
}

#[derive(Serialize)]
struct MemberView {
    id: u64,
    name: Option<String>,
    version: Option<String>,
    topics: Vec<String>,
    session_timeout_ms: u64,
    silent_ms: u64,
    partitions: usize,
}

#[derive(Serialize)]
struct PartitionView {
    topic: String,
    topic_id: String,
    partition: u32,
    member: Option<u64>,
    committed: Option<u64>,
    log_start: Option<u64>,
    high_watermark: Option<u64>,
    lag: Option<u64>,
    lag_seconds: Option<f64>,
    removed: Option<RemovedView>,
}

/// Records that retention removed before the group had read them.
#[derive(Serialize)]
pub(crate) struct RemovedView {
    records: u64,
    first_offset: u64,
    last_offset: u64,
}

impl RemovedView {
    pub(crate) fn of(removed: &RemovedRecords) -> Self {
        let RemovedRecords { records, offsets, .. } = removed;
        Self { records: *records, first_offset: offsets.start, last_offset: offsets.end.saturating_sub(1) }
    }
}

impl PartitionView {
    fn new(wire: v1::describe_group_response::Partition, now_ms: i64) -> Self {
        let committed = wire.committed.as_ref().map(|committed| committed.offset);
        let GroupProgress { lag, removed, .. } = GroupProgress::of(&wire);
        let done_ms = wire.committed.map(|committed| committed.record_time_ms).filter(|time| *time > 0);
        let lag_seconds = match lag {
            Some(0) => Some(0.0),
            Some(_) => done_ms.map(|time| now_ms.saturating_sub(time).max(0) as f64 / 1e3),
            None => None,
        };
        Self {
            topic: wire.topic,
            topic_id: topic_id_text(&wire.topic_id),
            partition: wire.partition,
            member: some_unless_zero(wire.member_id),
            committed,
            log_start: wire.log_start,
            high_watermark: wire.high_watermark,
            lag,
            lag_seconds,
            removed: removed.as_ref().map(RemovedView::of),
        }
    }
}

impl Description {
    fn new(wire: v1::DescribeGroupResponse, versions: ops::DescribeCanaryResponse, now_ms: i64) -> Self {
        let partitions: Vec<_> =
            wire.partitions.into_iter().map(|partition| PartitionView::new(partition, now_ms)).collect();
        let version =
            |id| versions.members.iter().find(|named| named.member_id == id).map(|named| named.version.clone());
        let member = |member: v1::describe_group_response::Member| MemberView {
            partitions: partitions.iter().filter(|held| held.member == Some(member.member_id)).count(),
            id: member.member_id,
            name: Some(member.member_name).filter(|name| !name.is_empty()),
            version: version(member.member_id),
            topics: member.topics,
            session_timeout_ms: member.session_timeout_ms,
            silent_ms: member.silent_ms,
        };
        Self {
            members: wire.members.into_iter().map(member).collect(),
            lag: partitions.iter().map(|partition| partition.lag).sum(),
            removed_records: partitions.iter().flat_map(|partition| &partition.removed).map(|gone| gone.records).sum(),
            canary: versions.canary.map(|status| CanaryView::new(&wire.group, status)),
            group: wire.group,
            shard: wire.shard,
            leader: some_unless_zero(wire.leader),
            generation: wire.generation,
            partitions,
        }
    }
}

async fn describe(args: NameArgs) -> anyhow::Result<()> {
    let admin = args.common.server.connect().await?.admin();
    let described = admin.describe_group(args.group.as_str()).await?;
    let removed: Vec<_> = described.partitions.iter().filter_map(|state| GroupProgress::of(state).removed).collect();
    let versions = canary::describe(&admin, args.group.as_str()).await;
    args.common.output.print(&Description::new(described, versions, now_ms()), description_text)?;
    for removed in removed {
        diagnose(format_args!("warning: {removed}"));
    }
    Ok(())
}

fn description_text(group: &Description) -> String {
    let number = |number: Option<u64>| number.map_or_else(|| "-".to_owned(), |number| number.to_string());
    let mut members = Table::new(["member", "name", "partitions", "topics", "silent", "session timeout", "version"]);
    for member in &group.members {
        members.row([
            member.id.to_string(),
            member.name.clone().unwrap_or_else(|| "-".to_owned()),
            member.partitions.to_string(),
            list(&member.topics),
            duration_text(Duration::from_millis(member.silent_ms)),
            duration_text(Duration::from_millis(member.session_timeout_ms)),
            member.version.clone().unwrap_or_else(|| "-".to_owned()),
        ]);
    }
    let mut partitions = Table::new(["partition", "member", "committed", "high watermark", "lag", "lag in time"]);
    for partition in &group.partitions {
        partitions.row([
            format!("{}/{}", partition.topic, partition.partition),
            number(partition.member),
            number(partition.committed),
            number(partition.high_watermark),
            number(partition.lag),
            partition.lag_seconds.map_or_else(|| "-".to_owned(), |seconds| format!("{seconds:.1} s")),
        ]);
    }
    let (name, generation, lag) = (&group.group, group.generation, number(group.lag));
    let (size, shard, leader) = (count(group.members.len() as u64, "member"), group.shard, number(group.leader));
    let removed = match group.removed_records {
        0 => String::new(),
        records => format!(", {} lost to retention", count(records, "unread record")),
    };
    let head = format!("{name}: {size}, generation {generation}, lag {lag}{removed}; shard {shard} on node {leader}");
    let canary = group.canary.as_ref().map(|canary| format!("\n{canary}")).unwrap_or_default();
    format!("{head}{canary}\n\n{members}\n\n{partitions}")
}

#[derive(Serialize)]
struct Reset {
    group: String,
    offsets: Vec<ResetOffset>,
}

#[derive(Serialize)]
struct ResetOffset {
    topic: String,
    partition: u32,
    offset: u64,
}

async fn reset(args: ResetArgs) -> anyhow::Result<()> {
    let admin = args.common.server.connect().await?.admin();
    let described = admin.describe_group(args.group.as_str()).await?;
    let mut offsets = Vec::new();
    let mut entries = Vec::new();
    for partition in described.partitions {
        let is_selected = args.topic.is_empty() || args.topic.iter().any(|topic| topic.as_str() == partition.topic);
        if !is_selected || args.partition.is_some_and(|only| only != partition.partition) {
            continue;
        }
        let offset = resolve(&admin, args.to, &partition).await?;
        let v1::describe_group_response::Partition { topic_id, topic, partition, .. } = partition;
        entries.push(v1::reset_group_request::Entry { topic_id, partition, offset });
        offsets.push(ResetOffset { topic, partition, offset });
    }
    ensure!(!entries.is_empty(), "group {} reads no such partition; `busbar group describe` lists them", args.group);
    admin.reset_group(args.group.as_str(), entries, args.force).await?;
    let done = Reset { group: args.group.to_string(), offsets };
    args.common.output.print(&done, |reset| {
        let mut table = Table::new(["partition", "offset"]);
        for to in &reset.offsets {
            table.row([format!("{}/{}", to.topic, to.partition), to.offset.to_string()]);
        }
        format!("reset {}\n{table}", reset.group)
    })?;
    Ok(())
}

/// Resolves a position to an offset in one partition.
async fn resolve(
    admin: &Admin,
    position: StartAt,
    partition: &v1::describe_group_response::Partition,
) -> anyhow::Result<u64> {
    let name = format!("{}/{}", partition.topic, partition.partition);
    let bounds = partition.log_start.zip(partition.high_watermark);
    let (start, end) = bounds.with_context(|| format!("the leader of {name} does not respond: try again"))?;
    let time_ms = match position {
        StartAt::Earliest => return Ok(start),
        StartAt::Latest => return Ok(end),
        StartAt::Offset(offset) if (start..=end).contains(&offset) => return Ok(offset),
        StartAt::Offset(offset) => bail!(
            "{name} has no offset {offset}: it holds {start} to {end}; name a partition with --topic and --partition"
        ),
        StartAt::Time(time_ms) => time_ms,
    };
    let topic = TopicId::from_slice(&partition.topic_id).context("the response has no valid topic id")?;
    Ok(admin.offset_at(topic, partition.partition, time_ms).await?.clamp(start, end))
}

#[derive(Serialize)]
struct Deleted<'a> {
    deleted: &'a str,
}

async fn delete(args: NameArgs) -> anyhow::Result<()> {
    let admin = args.common.server.connect().await?.admin();
    admin.delete_group(args.group.as_str()).await?;
    args.common
        .output
        .print(&Deleted { deleted: args.group.as_str() }, |group| format!("deleted {}", group.deleted))?;
    Ok(())
}

fn now_ms() -> i64 {
    let since = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default();
    i64::try_from(since.as_millis()).unwrap_or(i64::MAX)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn lag_is_what_a_member_would_still_read() {
        let at = |committed: Option<(u64, i64)>, log_start, high_watermark| {
            let committed = committed.map(|(offset, record_time_ms)| v1::Committed {
                offset,
                record_time_ms,
                ..Default::default()
            });
            let wire =
                v1::describe_group_response::Partition { committed, log_start, high_watermark, ..Default::default() };
            let view = PartitionView::new(wire, 10_000);
            (view.lag, view.lag_seconds)
        };
        assert_eq!(at(Some((7, 4_000)), Some(0), Some(10)), (Some(3), Some(6.0)));
        assert_eq!(at(Some((10, 4_000)), Some(0), Some(10)), (Some(0), Some(0.0)), "nothing is left");
        assert_eq!(at(None, Some(4), Some(10)), (Some(6), None), "nothing is done yet");
        assert_eq!(
            at(Some((2, 4_000)), Some(4), Some(10)),
            (Some(6), Some(6.0)),
            "retention passed the committed offset"
        );
        assert_eq!(at(Some((2, 4_000)), None, None), (None, None), "the leader does not respond");
    }
}
