//! `busbar topic create | set | config | list | describe | offsets | analyze | rename | copy | trim | delete | purge`.

mod analyze;
mod copy;
mod delete;
mod offsets;
mod part;
mod remote;
mod rename;
mod replicas;
mod select;
mod trim;
mod usage;
mod warnings;

use std::{collections::BTreeMap, convert::Infallible, process::ExitCode};

use anyhow::Context;
use busbar_broker::service::settings::CREATIONS_AT_ONCE;
use busbar_client::{
    Admin, Cleanup, Client, Durability, Retention, TopicChanges, TopicOptions,
    internal::{COSTLY_CALLS_AT_ONCE, check_topic_change, grow_topic},
};
use busbar_proto::{TopicName, ops::CheckTopicChangeRequest, v1};
use busbar_views::{
    ownership::{Links, Owned, Owner},
    topics::{Partition, Storage, Topic, TopicConfigs, TopicDetails, TopicSettings, topic_id_text},
    usage::Usage,
};
use clap::Subcommand;
use serde::Serialize;

use self::{
    remote::{RemoteArgs, settings_line},
    select::TargetArgs,
};
use crate::{
    consent::with_consent,
    output::{self, OutputArgs, Table, count, list},
    selection::{self, Kind, Selector},
    server::ServerArgs,
    units,
    view::{leader_text, replicas_with_lag, settings_text},
};

#[derive(clap::Args)]
pub(crate) struct Args {
    #[command(subcommand)]
    command: Command,
}

#[derive(Subcommand)]
enum Command {
    /// Create one or more topics
    ///
    /// After a failure the command goes on with the other topics, and exits with 1.
    Create(CreateArgs),
    /// Change the partition count, replicas, retention, batch size limit or remote storage of topics in use
    ///
    /// The changes are made in steps: the replicas, remote storage together with the retention, the partition count,
    /// and then the rest. If a step is refused, the command stops, and the earlier steps stay. `topic alter` is an
    /// alias.
    #[command(alias = "alter")]
    Set(SetArgs),
    /// Show or change all of a topic's settings, under the names of Kafka's topic configs
    ///
    /// Makes all changes or none.
    Config(ConfigArgs),
    /// List the topics, with their size, records, last write and last read
    List(usage::ListArgs),
    /// Show topics' partitions: leader, replicas, offsets, Raft group, size, uploads
    Describe(DescribeArgs),
    /// Show each partition's offset for a time
    ///
    /// That is the offset of the first record with this timestamp or a later one, or else the end of the partition.
    Offsets(offsets::Args),
    /// Read a topic, and show its hot partitions, its hot keys and the sizes of its records
    ///
    /// Reads the committed records. A size is that of the key, value and headers, without compression. Beyond 50,000
    /// keys, a key's count may be too low by at most one in 50,000 records.
    Analyze(analyze::Args),
    /// Rename a topic with its dead letters, replays and replies; for administrators
    ///
    /// Nothing is copied, and offsets and the groups' progress stay. Rules, policies and clients go by name, and
    /// --dry-run lists what would treat the topic differently.
    Rename(rename::Args),
    /// Copy a topic with its settings to a new topic or another cluster, whole or up to an earlier time
    Copy(copy::Args),
    /// Permanently delete a topic's oldest records, or all of them, and keep the topic
    ///
    /// A trim also deletes records that groups and queues have not finished, and --dry-run names those groups. The
    /// command asks about them only on a terminal, so a script deletes them.
    Trim(trim::Args),
    /// Move topics into the trash, with their dead letters, replays and replies; `restore --deleted` undoes that
    Delete(delete::DeleteArgs),
    /// Remove deleted topics from the trash, which frees their space
    ///
    /// A backup stays until the topic's time ends. Dead letters are set aside for the administrators, unless their
    /// topic was named in a deletion.
    Purge(delete::PurgeArgs),
}

#[derive(clap::Args)]
struct CommonArgs {
    #[command(flatten)]
    server: ServerArgs,
    #[command(flatten)]
    output: OutputArgs,
}

#[derive(clap::Args)]
struct DescribeArgs {
    /// The topics: names, patterns such as 'orders.*', and exclusions such as '!orders.test'
    #[arg(required = true, value_name = "TOPIC", value_parser = Selector::of_topic)]
    topics: Vec<Selector>,
    #[command(flatten)]
    common: CommonArgs,
}

#[derive(clap::Args)]
struct CreateArgs {
    /// Each topic's name: 1 to 249 characters of a-z A-Z 0-9 . _ -
    #[arg(required = true, value_name = "TOPIC")]
    topics: Vec<TopicName>,
    /// Number of partitions; records are ordered within a partition
    #[arg(long, default_value_t = 1, value_name = "N", value_parser = clap::value_parser!(u32).range(1..))]
    partitions: u32,
    /// Number of replicas of each partition, on different nodes [default: the cluster's, or 3]
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(u32).range(1..))]
    replicas: Option<u32>,
    /// Number of Raft groups that the partitions share, with at most 256 in each. Fewer make small publishes cheaper;
    /// the partitions of a group move together [default: see the settings raft.share_*]
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(u32).range(1..))]
    raft_groups: Option<u32>,
    /// When a record is acknowledged: once a quorum has it on stable storage (fsync) or in memory (replicated)
    #[arg(long, value_enum, default_value_t)]
    durability: DurabilityArg,
    /// How long to retain records, such as 7d or 12h; 0 = forever [default: the cluster's, or forever]
    #[arg(long, value_name = "TIME", value_parser = retention_ms)]
    retention: Option<u64>,
    /// The same as --retention, but a plain number is milliseconds
    #[arg(long, value_name = "MS", value_parser = units::millis, conflicts_with = "retention")]
    retention_ms: Option<u64>,
    /// How much to retain per partition, such as 10GiB, plus up to one segment; 0 = unlimited [default: the
    /// cluster's, or unlimited]
    #[arg(long, value_name = "SIZE", value_parser = units::size::<u64>)]
    retention_bytes: Option<u64>,
    /// Keep each record until these groups have finished it, and then delete it. A stated --retention still deletes
    /// unfinished records, and a partition of --retention-bytes refuses publishes
    #[arg(long, value_name = "GROUPS", value_delimiter = ',')]
    retention_groups: Vec<String>,
    /// With --retention-groups, how long to keep a finished record at least [default: 1d]
    #[arg(long, value_name = "TIME", value_parser = retention_ms, requires = "retention_groups")]
    retention_min_age: Option<u64>,
    /// Largest batch that a producer may send [default: the cluster's, or 1MiB]
    #[arg(long, value_name = "SIZE", value_parser = units::size::<u32>)]
    max_batch_bytes: Option<u32>,
    /// Which old records are removed: those past retention (delete), those with a newer record of the same key
    /// (compact), or both
    #[arg(long, value_enum, default_value_t)]
    cleanup: CleanupArg,
    /// Keep a key index, for reads by key, conditional publishes and locks. The topic can't grow, and takes no default
    /// retention
    #[arg(long)]
    key_index: bool,
    /// Make the topic a key-value store, also for locks and timers. It stands for --key-index --cleanup compact
    #[arg(long, conflicts_with_all = ["key_index", "cleanup"])]
    store: bool,
    #[command(flatten)]
    remote: RemoteArgs,
    /// A config, as in `topic config`. It overrides the options above; may be repeated
    #[arg(long = "set", value_name = "NAME=VALUE", value_parser = name_and_value)]
    configs: Vec<(String, String)>,
    #[command(flatten)]
    common: CommonArgs,
}

#[derive(clap::Args)]
struct ConfigArgs {
    /// The topic
    topic: TopicName,
    /// Set a config, such as `message.timestamp.type=LogAppendTime` or `busbar.retention.by=record_time`; may be
    /// repeated
    #[arg(long, value_name = "NAME=VALUE", value_parser = name_and_value)]
    set: Vec<(String, String)>,
    /// Return a config to its default; may be repeated
    #[arg(long, value_name = "NAME")]
    reset: Vec<String>,
    /// Also show the defaults
    #[arg(long)]
    all: bool,
    /// Make the change even if it loses unfinished records, dead letters, or the values or history of keys [default:
    /// ask on a terminal, otherwise refuse]
    #[arg(long)]
    allow_data_loss: bool,
    #[command(flatten)]
    common: CommonArgs,
}

fn name_and_value(text: &str) -> Result<(String, String), &'static str> {
    let (name, value) = text.split_once('=').ok_or("write NAME=VALUE, such as retention.ms=60000")?;
    Ok((name.to_owned(), value.to_owned()))
}

#[derive(clap::Args)]
#[command(group = clap::ArgGroup::new("change").required(true).multiple(true)
    .args(ChangeArgs::IDS).args(RemoteArgs::IDS))]
struct SetArgs {
    #[command(flatten)]
    targets: TargetArgs,
    #[command(flatten)]
    changes: ChangeArgs,
    #[command(flatten)]
    remote: RemoteArgs,
    /// Number of Raft groups that the new partitions share, as in `topic create`
    #[arg(long, value_name = "N", requires = "partitions", value_parser = clap::value_parser!(u32).range(1..))]
    raft_groups: Option<u32>,
    /// Make the change even if it loses unfinished records or their order, dead letters, replicas or the values of
    /// keys [default: ask on a terminal, otherwise refuse]
    #[arg(long)]
    allow_data_loss: bool,
    #[command(flatten)]
    _immutable: ImmutableArgs,
    #[command(flatten)]
    common: CommonArgs,
}

#[derive(clap::Args)]
#[group(skip)]
struct ChangeArgs {
    /// Add partitions until there are N. It can't be undone, and many keys change their partition
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(u32).range(1..))]
    partitions: Option<u32>,
    /// Add or remove replicas until each partition has N; they move in the background. For administrators
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(u32).range(1..))]
    replicas: Option<u32>,
    /// How long to retain records, such as 7d or 12h; 0 = forever
    #[arg(long, value_name = "TIME", value_parser = retention_ms)]
    retention: Option<u64>,
    /// The same as --retention, but a plain number is milliseconds
    #[arg(long, value_name = "MS", value_parser = units::millis, conflicts_with = "retention")]
    retention_ms: Option<u64>,
    /// How much to retain per partition, such as 10GiB, plus up to one segment; 0 = unlimited
    #[arg(long, value_name = "SIZE", value_parser = units::size::<u64>)]
    retention_bytes: Option<u64>,
    /// Keep each record until these groups have finished it, and then delete it; '' turns that off. A --retention still
    /// deletes unfinished records, and a partition of --retention-bytes refuses publishes
    #[arg(long, value_name = "GROUPS", value_delimiter = ',', conflicts_with = "partitions")]
    retention_groups: Option<Vec<String>>,
    /// With --retention-groups, how long to keep a finished record at least
    #[arg(long, value_name = "TIME", value_parser = retention_ms, conflicts_with = "partitions")]
    retention_min_age: Option<u64>,
    /// Largest batch that a producer may send; 0 = 1MiB
    #[arg(long, value_name = "SIZE", value_parser = units::size::<u32>)]
    max_batch_bytes: Option<u32>,
}

impl ChangeArgs {
    const IDS: [&str; 8] = [
        "partitions",
        "replicas",
        "retention",
        "retention_ms",
        "retention_bytes",
        "retention_groups",
        "retention_min_age",
        "max_batch_bytes",
    ];
}

/// The groups of `--retention-groups`, where an empty text stands for none.
fn named_groups(names: &[String]) -> Vec<String> {
    names.iter().map(|name| name.trim().to_owned()).filter(|name| !name.is_empty()).collect()
}

/// Parses `--retention`. It rounds up, because 0 ms means forever.
fn retention_ms(text: &str) -> Result<u64, String> {
    u64::try_from(units::duration(text)?.as_nanos().div_ceil(1_000_000)).map_err(|_| format!("{text:?} is too long"))
}

/// Options of `create` that can't be changed. `set` parses them only to explain the alternative.
#[derive(clap::Args)]
struct ImmutableArgs {
    #[arg(long = "durability", value_name = "WHICH", hide = true, value_parser = reject(DURABILITY_HINT))]
    _durability: Option<Infallible>,
    #[arg(long = "cleanup", value_name = "WHICH", hide = true, value_parser = reject(CLEANUP_HINT))]
    _cleanup: Option<Infallible>,
    #[arg(long = "key-index", hide = true, num_args = 0..=1, default_missing_value = "true")]
    #[arg(value_name = "WHETHER", value_parser = reject(KEY_INDEX_HINT))]
    _key_index: Option<Infallible>,
}

const DURABILITY_HINT: &str = "a topic keeps its durability: create another topic and publish there";
const KEY_INDEX_HINT: &str = "only a new topic can get a key index: `busbar topic copy FROM TO --key-index`";
const CLEANUP_HINT: &str = "the cleanup policy is a config: `busbar topic config TOPIC --set cleanup.policy=compact` \
                            compacts a topic that has no remote storage";

/// A value parser that rejects every value with this advice.
fn reject(advice: &'static str) -> impl Fn(&str) -> Result<Infallible, &'static str> + Clone + Send + Sync + 'static {
    move |_| Err(advice)
}

#[derive(Clone, Copy, Debug, Default, clap::ValueEnum)]
pub(crate) enum DurabilityArg {
    #[default]
    Fsync,
    Replicated,
}

impl From<DurabilityArg> for Durability {
    fn from(arg: DurabilityArg) -> Self {
        match arg {
            DurabilityArg::Fsync => Self::Fsync,
            DurabilityArg::Replicated => Self::Replicated,
        }
    }
}

#[derive(Clone, Copy, Debug, Default, clap::ValueEnum)]
enum CleanupArg {
    #[default]
    Delete,
    Compact,
    Both,
}

impl From<CleanupArg> for Cleanup {
    fn from(arg: CleanupArg) -> Self {
        match arg {
            CleanupArg::Delete => Self::Delete,
            CleanupArg::Compact => Self::Compact,
            CleanupArg::Both => Self::Both,
        }
    }
}

pub(crate) async fn run(args: Args) -> anyhow::Result<ExitCode> {
    match args.command {
        Command::Create(args) => create(args).await?,
        Command::Set(args) => set(args).await?,
        Command::Config(args) => config(args).await?,
        Command::List(args) => usage::list_topics(args).await?,
        Command::Offsets(args) => offsets::run(args).await?,
        Command::Analyze(args) => analyze::run(args).await?,
        Command::Rename(args) => rename::run(args).await?,
        Command::Copy(args) => copy::run(args).await?,
        Command::Trim(args) => trim::run(args).await?,
        Command::Describe(args) => describe(args).await?,
        Command::Delete(args) => delete::delete(args).await?,
        Command::Purge(args) => delete::purge(args).await?,
    }
    Ok(ExitCode::SUCCESS)
}

async fn create(args: CreateArgs) -> anyhow::Result<()> {
    args.remote.check(&Storage::default())?;

    let admin = args.common.server.connect().await?.admin();
    let names: Vec<String> = args.topics.iter().map(ToString::to_string).collect();
    let print = |created: TopicDetails| args.common.output.print(&created, created_text);
    Kind::Topic
        .for_each_at_once(CREATIONS_AT_ONCE, "create", &names, |name| create_one(&admin, &args, name), print)
        .await
}

async fn create_one(admin: &Admin, args: &CreateArgs, name: &str) -> anyhow::Result<TopicDetails> {
    let stated: Vec<String> = args.configs.iter().map(|(name, _)| name.clone()).collect();
    let flags = args.remote.of_new_topic();
    let configs: BTreeMap<_, _> = flags.chain(args.configs.iter().cloned()).collect();

    let options = TopicOptions {
        partitions: args.partitions,
        replicas: args.replicas.unwrap_or(0),
        durability: args.durability.into(),
        retention_bytes: args.retention_bytes.map_or(Retention::Unstated, Retention::Limit),
        retention_ms: args.retention.or(args.retention_ms).map_or(Retention::Unstated, Retention::Limit),
        retention_groups: named_groups(&args.retention_groups),
        retention_min_age_ms: args.retention_min_age,
        max_batch_bytes: args.max_batch_bytes,
        cleanup: if args.store { Cleanup::Compact } else { args.cleanup.into() },
        raft_groups: args.raft_groups.unwrap_or(0),
        key_index: args.key_index || args.store,
        configs,
    };

    let created = admin.create_topic(name, options).await;
    let created = created.map_err(|error| advise_on_replicas(error.into()))?;
    warnings::after_creation(admin, &created, &stated).await;

    // A caller may be allowed to create the topic but not to describe it. The topic exists, so an error is ignored.
    let storage = storage_of(admin, &created.id).await.unwrap_or_default();
    let topic = Topic::from(created);
    warnings::of_named_groups(admin, &topic).await;
    Ok(TopicDetails { topic, storage })
}

fn created_text(TopicDetails { topic, storage }: &TopicDetails) -> String {
    let remote = settings_line(storage);
    let partitions = count(topic.partitions as u64, "partition");
    format!("created {}: {partitions}, {}{remote}", topic.name, settings_text(&topic.settings))
}

/// Names the flag that a cluster of one node needs. The refusal has no code of its own, so its text is matched.
fn advise_on_replicas(error: anyhow::Error) -> anyhow::Error {
    if error.to_string().contains("nodes for its replicas, but there are 1:") {
        anyhow::anyhow!("{error} (--replicas 1 keeps a single copy)")
    } else {
        error
    }
}

async fn storage_of(admin: &Admin, topic_id: &[u8]) -> anyhow::Result<Storage> {
    Ok((&admin.topic_configs().remote_settings(topic_id).await?).into())
}

const GROWTH_NOTE: &str = "note: a key's new records may go to another partition than its earlier ones";

async fn set(args: SetArgs) -> anyhow::Result<()> {
    args.common.server.name_cluster();
    let admin = args.common.server.connect().await?.admin();
    let names = args.targets.confirmed(&admin, "change").await?;
    Kind::Topic.for_each("change", &names, |name| set_one(&admin, &args, name)).await
}

async fn set_one(admin: &Admin, args: &SetArgs, name: &str) -> anyhow::Result<()> {
    // The check covers all steps, so that a loss in a later one leaves the topic as it is.
    let mut check = CheckTopicChangeRequest::default();
    check.name = name.to_owned();
    // The groups decide whether a size deletes records, and only the change itself is checked with them.
    check.retention_bytes = args.changes.retention_bytes.filter(|_| args.changes.retention_groups.is_none());
    check.retention_ms = args.changes.retention.or(args.changes.retention_ms);
    check.partitions = args.changes.partitions;
    check.replicas = args.changes.replicas;

    let change = async |admin: &Admin| {
        check_topic_change(admin, &check).await?;
        set_in_steps(admin, args, name).await
    };
    with_consent(admin, args.allow_data_loss, change).await
}

/// Changes the replicas first, because a cluster often refuses that. These are separate requests, so an error says
/// which part has taken effect.
async fn set_in_steps(admin: &Admin, args: &SetArgs, name: &str) -> anyhow::Result<()> {
    let Some(wanted) = args.changes.replicas else {
        let changed = set_settings(admin, args, name).await?;
        return Ok(args.common.output.print(&changed, changed_text)?);
    };

    replicas::set(admin, name, wanted).await?;
    let changed = set_settings(admin, args, name).await.context("the replicas are set, but not all other settings")?;
    Ok(args.common.output.print(&changed, changed_text)?)
}

/// Changes remote storage first, and then the other settings but the replicas.
async fn set_settings(admin: &Admin, args: &SetArgs, name: &str) -> anyhow::Result<TopicDetails> {
    let ChangeArgs { partitions, retention, retention_ms, retention_bytes, max_batch_bytes, .. } = args.changes;
    let mut changes = TopicChanges {
        retention_bytes,
        retention_ms: retention.or(retention_ms),
        retention_groups: args.changes.retention_groups.as_deref().map(named_groups),
        retention_min_age_ms: args.changes.retention_min_age,
        max_batch_bytes,
        ..TopicChanges::default()
    };

    let storage = if args.remote.changes().is_empty() {
        Storage::default()
    } else {
        set_remote(admin, name, &args.remote, partitions, &mut changes).await?
    };
    let mut changed = set_others(admin, name, partitions, args.raft_groups, changes).await;
    if storage.remote.is_some() {
        changed = changed.context("remote storage is set, but not all other settings");
    }

    let topic = changed?;
    if args.changes.retention_min_age.is_some() && topic.settings.retention_groups.is_empty() {
        output::diagnose("warning: --retention-min-age has no effect without --retention-groups");
    }
    warnings::of_named_groups(admin, &topic).await;
    Ok(TopicDetails { topic, storage })
}

fn changed_text(TopicDetails { topic, storage }: &TopicDetails) -> String {
    let remote = settings_line(storage);
    let partitions = count(topic.partitions as u64, "partition");
    let settings = settings_text(&topic.settings);
    let batches = match u64::from(topic.settings.max_batch_bytes) {
        bytes if bytes.is_multiple_of(1 << 10) => format!("{} ({bytes} bytes)", units::size_text(bytes)),
        bytes => count(bytes, "byte"),
    };
    format!("changed {}: {partitions}, {settings}, batches of up to {batches}{remote}", topic.name)
}

/// Applies the changes other than remote storage: the partition count, and then `changes`.
async fn set_others(
    admin: &Admin,
    name: &str,
    partitions: Option<u32>,
    raft_groups: Option<u32>,
    changes: TopicChanges,
) -> anyhow::Result<Topic> {
    let has_changes = changes != TopicChanges::default();
    let Some(partitions) = partitions else {
        if has_changes {
            admin.alter_topic(name, changes).await?;
        }
        return Ok(admin.describe_topic(name).await?.into());
    };

    // Grow first, so that the other settings are unchanged if the growth is refused.
    let grown = grow(admin, name, partitions, raft_groups).await?;
    if !has_changes {
        return Ok(grown);
    }
    admin.alter_topic(name, changes).await.context("the partition count is set, but the other settings are not")?;
    Ok(admin.describe_topic(name).await?.into())
}

/// Applies the flags of remote storage. Takes the retention out of `changes` and sets it in the same request, because
/// the local retention must not exceed the topic's retention.
async fn set_remote(
    admin: &Admin,
    name: &str,
    flags: &RemoteArgs,
    partitions: Option<u32>,
    changes: &mut TopicChanges,
) -> anyhow::Result<Storage> {
    let topic = admin.describe_topic(name).await?;
    let mut remote = TopicChanges { configs: flags.changes(), ..TopicChanges::default() };
    flags.check(&storage_of(admin, &topic.id).await?)?;

    // The brokers refuse a lower partition count. Provoke that refusal now, before remote storage is turned on, which
    // can't be undone.
    if let Some(fewer) = partitions.filter(|count| (*count as usize) < topic.partitions.len()) {
        admin.grow_topic(name, fewer).await?;
    }

    // A topic that is only compacted has no retention, and would store these configs without an effect. So there the
    // limits stay in `changes`, and the caller's next request is refused.
    if topic.config.is_some_and(|config| config.cleanup() != v1::Cleanup::Compact) {
        remote.retention_ms = changes.retention_ms.take();
        remote.retention_bytes = changes.retention_bytes.take();
        // Without its groups, the size would delete records.
        remote.retention_groups = changes.retention_groups.take();
        remote.retention_min_age_ms = changes.retention_min_age_ms.take();
    }

    admin.alter_topic(name, remote).await?;
    storage_of(admin, &topic.id).await
}

async fn config(args: ConfigArgs) -> anyhow::Result<()> {
    if !args.set.is_empty() || !args.reset.is_empty() {
        args.common.server.name_cluster();
    }
    let admin = args.common.server.connect().await?.admin();
    let name = args.topic.as_str();
    let stated: Vec<String> = args.set.iter().map(|(name, _)| name.clone()).collect();
    for config in args.reset.iter().filter(|config| stated.contains(config)) {
        output::diagnose(format_args!("warning: --reset {config} has no effect, because --set names it too"));
    }

    let mut changes = TopicChanges::default();
    changes.configs.extend(args.reset.into_iter().map(|name| (name, None)));
    changes.configs.extend(args.set.into_iter().map(|(name, value)| (name, Some(value))));
    if !changes.configs.is_empty() {
        let change = async |admin: &Admin| anyhow::Ok(admin.alter_topic(name, changes.clone()).await?);
        with_consent(&admin, args.allow_data_loss, change).await?;
    }
    let mut entries = admin.topic_configs().describe(name).await?;
    warnings::after_change(&entries, &stated);

    entries.retain(|entry| args.all || !entry.is_default);
    args.common.output.print(&TopicConfigs::from(entries), |shown| {
        if shown.configs.is_empty() {
            return format!("{name} has only defaults; --all shows them");
        }
        let mut table = Table::new(["config", "value", "source", "effect"]);
        for config in &shown.configs {
            let source = if config.is_default { "default" } else { "topic" };
            let effect = if config.ignored { "ignored" } else { "applied" };
            table.row([config.name.clone(), config.value.clone(), source.to_owned(), effect.to_owned()]);
        }
        table.to_string()
    })?;
    Ok(())
}

async fn grow(admin: &Admin, name: &str, partitions: u32, raft_groups: Option<u32>) -> anyhow::Result<Topic> {
    let before = admin.describe_topic(name).await?;
    grow_topic(admin, name, partitions, raft_groups.unwrap_or(0)).await?;
    if before.partitions.len() < partitions as usize {
        output::diagnose(GROWTH_NOTE);
    }
    Ok(Topic { partitions: partitions as usize, ..before.into() })
}

#[derive(Serialize)]
struct Description {
    name: String,
    id: String,
    #[serde(flatten)]
    settings: TopicSettings,
    #[serde(flatten)]
    storage: Storage,
    /// In each, `log_start` is the first stored offset, and `high_watermark` the next one. `leader` is null without a
    /// quorum, and `epoch` grows with each new leader. `asleep` means that the partition hibernates.
    partitions: Vec<Partition>,
    #[serde(skip_serializing_if = "Option::is_none")]
    usage: Option<Usage>,
    /// The topics whose dead letters, replays, replies, copies or journal this topic holds.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    owners: Vec<Owner>,
    #[serde(skip_serializing_if = "Vec::is_empty")]
    owns: Vec<Owned>,
}

async fn describe(args: DescribeArgs) -> anyhow::Result<()> {
    let client = args.common.server.connect().await?;
    let names = select::resolve(&client.admin(), &args.topics).await?.into_names(Kind::Topic)?;
    let print = |topic: Description| {
        let gap = selection::gap_before(&topic.name, &names);
        args.common.output.print(&topic, |topic| format!("{gap}{}", description_text(topic)))
    };
    Kind::Topic
        .for_each_at_once(COSTLY_CALLS_AT_ONCE, "describe", &names, |name| describe_one(&client, name), print)
        .await
}

async fn describe_one(client: &Client, name: &str) -> anyhow::Result<Description> {
    let admin = client.admin();
    let topic = admin.describe_topic(name).await?;
    let sets = admin.placement().partition_sets(name).await?;
    let remote = admin.topic_configs().remote_status(&topic).await?;
    let mut partitions = Partition::of_topic(topic.partitions.clone(), &sets, &remote);
    let usage = usage::of_topic(client, &topic, &mut partitions).await;
    let links = Links::of(&admin, name).await?;

    Ok(Description {
        usage,
        owners: links.owners(name),
        owns: links.owned_by(name),
        id: topic_id_text(&topic.id),
        name: topic.name,
        settings: TopicSettings::new(topic.config.unwrap_or_default(), topic.key_index, topic.group_retention),
        storage: (&remote).into(),
        partitions,
    })
}

fn description_text(topic: &Description) -> String {
    let is_shared = topic.partitions.iter().any(|partition| partition.raft_group.is_some());
    let group_head = if is_shared { "raft group" } else { "" };
    let mut table = Table::new([
        "partition",
        "leader",
        "replicas",
        "in sync",
        "log start",
        "high watermark",
        "moving to",
        group_head,
        "size",
    ]);
    for partition in &topic.partitions {
        table.row([
            partition.partition.to_string(),
            leader_text(partition.leader),
            replicas_with_lag(partition),
            list(&partition.in_sync),
            partition.log_start.to_string(),
            partition.high_watermark.to_string(),
            list(&partition.moving_to),
            partition.raft_group.map(|group| group.to_string()).unwrap_or_default(),
            partition.local_bytes.map_or_else(|| "?".to_owned(), usage::size_field),
        ]);
    }

    let mut text = format!("{} ({}): {}\n{table}", topic.name, topic.id, settings_text(&topic.settings));
    let refusing_bytes = topic.settings.retention_bytes.filter(|_| !topic.settings.retention_groups.is_empty());
    let is_full = |it: &&Partition| it.local_bytes.zip(refusing_bytes).is_some_and(|(bytes, limit)| bytes >= limit);
    let full = Vec::from_iter(topic.partitions.iter().filter(is_full).map(|it| it.partition));
    if !full.is_empty() {
        text += &format!(
            "\nfull partitions: {}; publishes get TOPIC_FULL until the oldest records are finished and have the \
             minimum age (--retention-min-age)",
            list(&full)
        );
    }
    let uploads = settings_line(&topic.storage);
    if !uploads.is_empty() {
        text += &format!("\n{uploads}");
    }
    if topic.storage.remote.is_some() || topic.storage.backup_within_ms.is_some() {
        text += &format!("\n{}", remote::status_text(&topic.partitions));
    }
    if topic.storage.restoring.is_some() {
        text += "\n\nthe topic is being restored, and serves no client until that ends";
    }
    if !topic.owners.is_empty() {
        text += &format!("\n\nholds: {}", Vec::from_iter(topic.owners.iter().map(Owner::text)).join(", "));
    }
    if !topic.owns.is_empty() {
        let owned = topic.owns.iter().map(|it| format!("{} ({})", it.topic, it.role.replace('_', " ")));
        text += &format!("\n\nowns: {}", Vec::from_iter(owned).join(", "));
    }
    if let Some(usage) = &topic.usage {
        text += &format!("\n\n{}", usage::summary(usage, topic.partitions.len()));
    }
    text
}
