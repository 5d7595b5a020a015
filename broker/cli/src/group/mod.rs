//! `busbar group list | describe | scheduled | set | reset | skip | wait | evict | pause | resume | lift-rollback | delete`.

mod delete;
mod evict;
mod filter;
mod forget;
mod offsets;
mod pause;
mod queue;
mod scheduled;
mod select;
mod settings;
mod wait;

use std::{
    process::ExitCode,
    time::{Duration, UNIX_EPOCH},
};

use busbar_client::{Client, ClientError, GroupProgress, RemovedRecords, internal};
use busbar_proto::GroupName;
use busbar_views::{
    group_figures,
    groups::{Group, GroupSummary, KafkaGroup},
    queues,
};
use clap::Subcommand;
use serde::Serialize;

use self::select::{FilterArgs, SelectArgs};
use crate::{
    canary,
    output::{OutputArgs, Table, count, diagnose, list, printable},
    selection::{self, Kind},
    server::ServerArgs,
    units::{age_text, duration_text},
};

#[derive(clap::Args)]
pub(crate) struct Args {
    #[command(subcommand)]
    command: Command,
}

#[derive(Subcommand)]
enum Command {
    /// List the consumer groups
    List(ListArgs),
    /// Show a group's members, partition assignment and lag, or a queue's workers and records
    ///
    /// The lag counts unfinished records that are due, and the markers, aborted records and held-back records that the
    /// group has not passed. A Kafka group has all partitions of its topics, and one without an offset counts from its start.
    Describe(DescribeArgs),
    /// List the records that wait for their delivery time in a group or a queue, the next one first
    ///
    /// Records that are due count as lag and are left out, as are retries and timers that were replaced or cancelled.
    /// The command needs the right to read the topics.
    Scheduled(scheduled::Args),
    /// Change a queue's settings and show them, or change a group's filter; neither need exist yet
    Set(Box<settings::Args>),
    /// Set a group's committed offsets, or start a new group at a position
    ///
    /// Sets all selected partitions atomically, and an offset must exist in each. A reset to an offset leaves out the
    /// partitions in which a Kafka group has neither an offset nor a member, unless no others are selected.
    ///
    /// With --topic, the reset also sets the partitions that the group does not have yet, and consumers of any kind
    /// start there. It can't create a group whose name only Kafka allows.
    Reset(offsets::ResetArgs),
    /// Give up one stuck record, and keep the progress of all others
    ///
    /// The record may be in flight, or wait for a retry or for its key. The other deliveries and leases go on. In a
    /// queue, a batch that can't be decoded counts as one record. In a Kafka group, only the next record can be
    /// skipped.
    ///
    /// The command waits, up to the request timeout, for a transaction that has offsets in the partition.
    Skip(offsets::SkipArgs),
    /// Wait until a group has finished the records that its topics have now
    ///
    /// Scheduled records count too. The command also waits for a group that does not exist yet, and after the timeout
    /// it says what is missing. It fails if a trim or retention has removed unfinished records.
    Wait(wait::Args),
    /// Take one member out of a group or a queue for a time; its records go to the others
    ///
    /// The member is banned, and gets records again when the ban ends. `describe` shows the bans, of which a group can
    /// have 100.
    ///
    /// In a native group, the member's partitions move at once. The ban is on its name, so an unnamed member returns if
    /// it is restarted.
    ///
    /// In a queue or a share group, the worker stays listed and loses its leases; under key order they run out first.
    /// An id bans one process. A name bans all workers that have it, and new ones fail to join. HTTP pulls can't be
    /// evicted.
    ///
    /// The members of a Kafka group can't be evicted. Stop the client, or deny its principal the group.
    Evict(evict::Args),
    /// Give a group's canary its share again after a rollback
    LiftRollback(NameArgs),
    /// Stop all deliveries to a group or a queue; its members stay, and finish the records that they hold
    Pause(pause::Args),
    /// End a group's pause
    Resume(NameArgs),
    /// Permanently delete groups and their offsets; a group must have no members
    Delete(delete::Args),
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
    #[arg(value_parser = GroupName::from_free_text)]
    group: GroupName,
    #[command(flatten)]
    common: CommonArgs,
}

#[derive(clap::Args)]
struct ListArgs {
    #[command(flatten)]
    select: SelectArgs,
    #[command(flatten)]
    filter: FilterArgs,
    #[command(flatten)]
    common: CommonArgs,
}

#[derive(clap::Args)]
#[command(group = SelectArgs::required())]
struct DescribeArgs {
    #[command(flatten)]
    select: SelectArgs,
    #[command(flatten)]
    common: CommonArgs,
}

pub(crate) async fn run(args: Args) -> anyhow::Result<ExitCode> {
    match args.command {
        Command::List(args) => list_groups(args).await?,
        Command::Describe(args) => describe(args).await?,
        Command::Scheduled(args) => scheduled::run(args).await?,
        Command::Set(args) => settings::run(*args).await?,
        Command::Reset(args) => offsets::reset(args).await?,
        Command::Skip(args) => offsets::skip(args).await?,
        Command::Wait(args) => wait::run(args).await?,
        Command::Evict(args) => evict::run(args).await?,
        Command::LiftRollback(args) => lift_rollback(args).await?,
        Command::Pause(args) => pause::pause(args).await?,
        Command::Resume(args) => pause::resume(args).await?,
        Command::Delete(args) => delete::run(args).await?,
    }
    Ok(ExitCode::SUCCESS)
}

#[derive(Serialize)]
struct Groups {
    groups: Vec<GroupSummary>,
    unanswered_shards: Vec<u32>,
}

async fn list_groups(args: ListArgs) -> anyhow::Result<()> {
    let selection = args.select.selection()?;
    let client = args.common.server.connect().await?;
    let mut response = client.admin().list_groups().await?;
    selection.narrow(&mut response.groups, |group| group.group.as_str());

    let mut groups = GroupSummary::list(response.groups, or_warn(internal::list_group_types(&client).await));
    if let Err(error) = group_figures::add_to_list(&client, &mut groups).await {
        diagnose(format_args!("warning: the lag, the last commits and the pauses are not known: {error}"));
    }
    let unknown = args.filter.narrow(&mut groups);
    let groups = Groups { groups, unanswered_shards: response.unanswered_shards };

    args.common.output.print(&groups, |all| {
        let mut table = Table::new([
            "group",
            "members",
            "topics",
            "shard",
            "protocol",
            "lag",
            "behind",
            "last commit",
            "paused",
            "delayed",
        ]);
        for group in &all.groups {
            table.row([
                group.group.clone(),
                group.members.to_string(),
                list(&group.topics),
                group.shard.to_string(),
                match &group.kafka {
                    Some(kafka) => format!("kafka {}", kafka.protocol),
                    None if group.queue => "queue".to_owned(),
                    None => "native".to_owned(),
                },
                number(group.lag),
                age_text(group.behind_seconds),
                group.last_commit_ms.map_or_else(|| "-".to_owned(), time_ago_text),
                group.paused.map_or("-", |is_paused| if is_paused { "yes" } else { "no" }).to_owned(),
                number(group.delayed),
            ]);
        }
        table.to_string()
    })?;

    let shards = &groups.unanswered_shards;
    anyhow::ensure!(shards.is_empty(), "the list is incomplete: shards {} did not respond", list(shards));
    anyhow::ensure!(unknown == 0, "left out {} whose state or idle time is not known", count(unknown as u64, "group"));
    Ok(())
}

fn time_ago_text(time_ms: i64) -> String {
    let now = UNIX_EPOCH.elapsed().unwrap_or_default();
    let age = now.saturating_sub(Duration::from_millis(time_ms.unsigned_abs()));
    format!("{} ago", duration_text(Duration::from_secs(age.as_secs())))
}

/// Turns an error into a warning and empty details, because the output is useful without the details of Kafka groups.
fn or_warn<T: Default>(details: Result<T, ClientError>) -> T {
    details.unwrap_or_else(|error| {
        if error.reason() != Some(busbar_proto::Reason::UnknownGroup) {
            diagnose(format_args!("warning: a group's protocol may be shown as native: {error}"));
        }
        T::default()
    })
}

async fn describe(args: DescribeArgs) -> anyhow::Result<()> {
    let client = args.common.server.connect().await?;
    let names = args.select.resolve(&client.admin()).await?.into_names(Kind::Group)?;
    let print = |(group, removed): (Group, Vec<RemovedRecords>)| -> std::io::Result<()> {
        let gap = selection::gap_before(&group.group, &names);
        args.common.output.print(&group, |group| format!("{gap}{}", description_text(group)))?;
        for removed in removed {
            diagnose(format_args!("warning: {removed}"));
        }
        Ok(())
    };
    let at_once = internal::COSTLY_CALLS_AT_ONCE;
    Kind::Group.for_each_at_once(at_once, "describe", &names, |name| describe_one(&client, name), print).await
}

async fn describe_one(client: &Client, name: &str) -> anyhow::Result<(Group, Vec<RemovedRecords>)> {
    let admin = client.admin();
    let described = admin.describe_group(name).await?;
    let removed: Vec<_> = described.partitions.iter().filter_map(|state| GroupProgress::of(state).removed).collect();

    let versions = canary::describe(&admin, name).await;
    let kafka = or_warn(admin.describe_kafka_group(name).await);
    let queue = queues::describe(client, name).await.unwrap_or_else(|error| {
        diagnose(format_args!("warning: a queue may be shown as a consumer group: {error}"));
        None
    });

    let mut group = Group::new(described, versions, kafka.as_ref(), queue.as_ref());
    if let Err(error) = group_figures::add_to_description(client, &mut group).await {
        diagnose(format_args!("warning: the age of the oldest unfinished record is not known: {error}"));
    }

    Ok((group, removed))
}

fn number(number: Option<u64>) -> String {
    number.map_or_else(|| "-".to_owned(), |number| number.to_string())
}

fn description_text(group: &Group) -> String {
    if let Some(queue) = &group.queue {
        return queue::description_text(group, queue);
    }

    format!("{}\n\n{}\n\n{}", heading_text(group), members_table(group), partitions_table(group))
}

fn members_table(group: &Group) -> Table {
    let last_head = if group.kafka.is_some() { "client" } else { "version" };
    let mut members = Table::new(["member", "name", "partitions", "topics", "silent", "session timeout", last_head]);
    for member in &group.members {
        let client = member.kafka.as_ref().map(|kafka| format!("{}{}", kafka.client_id, kafka.client_host));
        members.row([
            member.id.to_string(),
            member.name.clone().unwrap_or_else(|| "-".to_owned()),
            member.partitions.to_string(),
            list(&member.topics),
            duration_text(Duration::from_millis(member.silent_ms)),
            duration_text(Duration::from_millis(member.session_timeout_ms)),
            client.or(member.version.clone()).unwrap_or_else(|| "-".to_owned()),
        ]);
    }
    members
}

fn partitions_table(group: &Group) -> Table {
    let mut partitions =
        Table::new(["partition", "member", "committed", "high watermark", "lag", "lag in time", "behind", "delayed"]);
    for partition in &group.partitions {
        partitions.row([
            format!("{}/{}", partition.topic, partition.partition),
            number(partition.member),
            number(partition.committed),
            number(partition.high_watermark),
            number(partition.lag),
            partition.lag_seconds.map_or_else(|| "-".to_owned(), |seconds| format!("{seconds:.1} s")),
            age_text(partition.behind_seconds),
            number(partition.delayed),
        ]);
    }
    partitions
}

fn heading_text(group: &Group) -> String {
    let name = &group.group;
    let generation = group.generation;
    let mut lag = number(group.lag);
    lag.extend(group.delayed.filter(|records| *records > 0).map(|records| format!(", {records} delayed")));
    let size = count(group.members.len() as u64, "member");
    let shard = group.shard;
    let leader = number(group.leader);
    let removed = match group.removed_records {
        0 => String::new(),
        records => format!(", {} lost to retention", count(records, "unread record")),
    };
    let head = format!("{name}: {size}, generation {generation}, lag {lag}{removed}; shard {shard} on node {leader}");
    let canary = group.canary.as_ref().map(|canary| format!("\n{canary}")).unwrap_or_default();
    let kafka = group.kafka.as_ref().map(kafka_text).unwrap_or_default();
    let pause = group.pause.as_ref().map(|pause| format!("\n{pause}")).unwrap_or_default();
    let unavailable = unavailable_text(group).unwrap_or_default();
    let bans = evict::bans_text(group);
    let filter = filter::heading_text(group);
    format!("{head}{filter}{kafka}{canary}{pause}{bans}{unavailable}")
}

/// A further line of the heading, if records wait for a dependency.
fn unavailable_text(group: &Group) -> Option<String> {
    let unavailable = group.unavailable.as_ref()?;
    let reason = unavailable.reason.as_deref().map(|reason| format!(": {}", printable(reason))).unwrap_or_default();
    Some(format!("\na dependency is unavailable for {}{reason}", count(unavailable.records, "record")))
}

fn kafka_text(KafkaGroup { protocol, protocol_type, state, assignor }: &KafkaGroup) -> String {
    let named = |what, name: &Option<String>| name.as_ref().map(|name| format!(", {what} {name}")).unwrap_or_default();
    format!("\nKafka's {protocol} protocol: {state}{}{}", named("type", protocol_type), named("assignor", assignor))
}

#[derive(Serialize)]
struct Lifted {
    group: String,
    lifted: bool,
}

async fn lift_rollback(args: NameArgs) -> anyhow::Result<()> {
    let admin = args.common.server.connect().await?.admin();
    let lifted = admin.lift_canary_rollback(args.group.as_str()).await?;
    args.common.output.print(&Lifted { group: args.group.to_string(), lifted }, |result| {
        if result.lifted {
            format!("lifted the rollback of the canary of group {}", result.group)
        } else {
            format!("group {} has no canary that is rolled back", result.group)
        }
    })?;
    Ok(())
}
