//! `busbar topic copy`: copies a topic to a new name or another cluster, with a shadow follower.
//!
//! ```text
//!   create the target ▸ copy ▸ compare ▸ set groups' offsets ▸ delete the journal ▸ apply the settings
//! ```
//! The same command continues after a crash in any step. Records are written only to a target that is open (see
//! `settings`), and is empty or has this copy's [`Plan`] in its journal. Any other target is only compared.

mod comparison;
mod groups;
mod settings;
mod watch;

use std::time::SystemTime;

use anyhow::{Context as _, ensure};
use busbar_client::{Client, CopyScope, Reason, ShadowStats, target::Contexts, v1};
use busbar_proto::{GroupName, TopicName};
use busbar_views::topics::topic_id_text;
use serde::{Deserialize, Serialize};

use self::{comparison::Comparison, groups::Group, settings::Settings};
use super::{
    CommonArgs,
    reader::{Part, PartArgs, Stored},
};
use crate::{
    connection,
    credentials::Credentials,
    output::{UsageError, count, diagnose, printable},
};

#[derive(clap::Args)]
#[group(skip)]
pub(super) struct Args {
    /// The topic to read; it is not changed
    #[arg(value_name = "FROM")]
    source: TopicName,
    /// The topic to create
    #[arg(value_name = "TO")]
    target: TopicName,
    #[command(flatten)]
    part: PartArgs,
    /// Give this group the same position in TO; it may repeat records, and skips none. May be repeated
    ///
    /// The group continues at its first unfinished record, and must have no members in the cluster of TO. In a finished
    /// copy, it keeps a position that it has.
    #[arg(long, value_name = "GROUP", value_parser = GroupName::from_free_text)]
    group: Vec<GroupName>,
    /// Don't apply retention and compaction yet, so that another run can add the records that FROM gets meanwhile
    ///
    /// Nothing else may publish to TO until a run without this flag has finished the copy.
    #[arg(long)]
    keep_open: bool,
    /// Create TO in the cluster of this context, with only that context's credentials
    #[arg(long, value_name = "NAME")]
    to_context: Option<String>,
    /// Create TO in the cluster of these nodes, without credentials
    #[arg(long, value_name = "ADDRESS,..", conflicts_with = "to_context")]
    to_server: Option<String>,
    /// Number of replicas of each partition of TO [default: as FROM; in another cluster, that cluster's default]
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(u32).range(1..))]
    replicas: Option<u32>,
    #[command(flatten)]
    common: CommonArgs,
}

/// What an unfinished copy was started with. Each checkpoint in the journal has it as JSON.
#[derive(Debug, PartialEq, Eq, Serialize, Deserialize)]
struct Plan {
    source_id: String,
    target_id: String,
    started_ms: u64,
    /// An age is resolved once, or each run would select other records.
    part: Part,
}

#[derive(Serialize)]
struct Copied {
    from: String,
    to: String,
    /// The records in the target.
    records: u64,
    /// The records that this run has copied.
    copied: u64,
    /// The records that the source's retention removed before this run could read them.
    removed: u64,
    groups: Vec<Group>,
    finished: bool,
}

/// The two topics, and the clients of their clusters.
struct Topics<'a> {
    source: Client,
    from: &'a str,
    target: Client,
    to: &'a str,
}

impl<'a> Topics<'a> {
    async fn connect(args: &'a Args) -> anyhow::Result<Self> {
        let source = args.common.server.connect().await?;
        // The credentials in flags and variables are the source's, and must not be sent to another cluster.
        let target = if let Some(name) = &args.to_context {
            let contexts = Contexts::load()?;
            let context = contexts.get(name)?;
            connection::connect(&context.server, &context.credentials()).await?
        } else if let Some(servers) = &args.to_server {
            connection::connect(servers, &Credentials::default()).await?
        } else {
            source.clone()
        };
        Ok(Self { source, from: args.source.as_str(), target, to: args.target.as_str() })
    }

    /// The topic in which the shadow follower keeps its checkpoints.
    fn journal(&self) -> String {
        format!("{}.from.{}", self.to, self.from)
    }

    /// Describes the target, which is created if it is missing.
    async fn find_or_create(&self, settings: &Settings, replicas: Option<u32>) -> anyhow::Result<Stored> {
        let admin = self.target.admin();
        match admin.describe_topic(self.to).await {
            Err(error) if error.reason() == Some(Reason::UnknownTopic) => {
                let is_same_cluster = self.source.cluster_id() == self.target.cluster_id();
                settings.create(&admin, self.to, replicas, is_same_cluster).await?;
            }
            described => drop(described?),
        }
        Stored::find(&self.target, self.to).await
    }

    /// The plan under which records may be written to `target`: the journal's, or else `wanted` for an empty target.
    async fn plan(&self, wanted: Plan, target: &Stored) -> anyhow::Result<Option<Plan>> {
        if !settings::is_open(&target.topic) {
            return Ok(None);
        }
        let Some(saved) = self.saved_plan().await?.filter(|saved| saved.target_id == wanted.target_id) else {
            return Ok(target.offsets.iter().all(|offsets| offsets.end == 0).then_some(wanted));
        };

        let Self { from, to, .. } = self;
        ensure!(saved.source_id == wanted.source_id, "{to} is a copy of another topic named {from}: delete {to} first");
        let [start, end] = [&saved.part.from, &saved.part.until].map(|bound| printable(&bound.text));
        ensure!(
            start == wanted.part.from.text && end == wanted.part.until.text,
            "the copy to {to} was started with --from {start} --until {end}: repeat these, or delete {to} first"
        );
        Ok(Some(saved))
    }

    async fn saved_plan(&self) -> anyhow::Result<Option<Plan>> {
        let journal = self.journal();
        match self.target.admin().describe_topic(journal.as_str()).await {
            Err(error) if error.reason() == Some(Reason::UnknownTopic) => return Ok(None),
            described => drop(described?),
        }

        let checkpoints = self.target.consumer(journal.as_str()).last(1).read().await?;
        let Some(checkpoint) = checkpoints.first() else { return Ok(None) };
        let plan = checkpoint.header(CopyScope::NOTE_HEADER).and_then(|json| serde_json::from_slice(json).ok());
        plan.map(Some)
            .with_context(|| format!("{journal} is not the journal of a copy: choose another name for the copy"))
    }

    async fn copy(&self, plan: &Plan, scope: &CopyScope) -> anyhow::Result<ShadowStats> {
        let Self { from, to, .. } = self;
        let noted = CopyScope { note: serde_json::to_string(plan)?, ..scope.clone() };
        let follower = self.target.copy_from(&self.source, from, to, noted).build().await?;
        diagnose(format_args!("copying {from} to {to}; after an interruption, the same command continues"));
        tokio::select! {
            stats = follower.run(std::future::pending()) => Ok(stats?),
            never = watch::watch(self, scope) => match never {},
        }
    }
}

pub(super) async fn run(args: Args) -> anyhow::Result<()> {
    let part = args.part.part()?;
    let topics = Topics::connect(&args).await?;
    let Topics { from, to, .. } = topics;
    let source_admin = topics.source.admin();
    let target_admin = topics.target.admin();

    let source = Stored::find(&topics.source, from).await?;
    let settings = Settings::read(&source_admin, &source.topic).await?;
    // A wrong name of a group is refused before anything is created.
    Group::read_all(&source_admin, &args.group, &source.topic).await?;
    let target = topics.find_or_create(&settings, args.replicas).await?;
    check_pair(&source.topic, &target.topic)?;

    let [source_id, target_id] = [&source, &target].map(|stored| topic_id_text(&stored.topic.id));
    let plan = topics.plan(Plan { source_id, target_id, started_ms: now_ms(), part: part.clone() }, &target).await?;
    let part = plan.as_ref().map_or(&part, |plan| &plan.part);
    let scope = part.scope(source.offsets_of(&topics.source, part).await?);
    let stats = match &plan {
        Some(plan) => topics.copy(plan, &scope).await.with_context(|| format!("can't copy {from} to {to}"))?,
        None => ShadowStats::default(),
    };

    let target = Stored::find(&topics.target, to).await?;
    let mut groups = Group::read_all(&source_admin, &args.group, &source.topic).await?;
    let comparison = Comparison::run(&topics, &scope, &target.offsets, &mut groups).await?;
    let Comparison { originals, copies, missing, newer, unexpected, .. } = comparison;
    // The source may have grown since an earlier run deleted the journal. The target may still need its settings.
    let is_outgrown = plan.is_none() && copies > 0 && missing == newer;
    let cause = if plan.is_some() { "differs from" } else { "exists, and is no open or complete copy of" };
    ensure!(
        (missing == 0 || is_outgrown) && unexpected == 0,
        "{to} {cause} {from}: it has {} for {originals}, of which {missing} are missing and {unexpected} unexpected; \
         choose another name, or delete {to}",
        count(copies, "record")
    );

    // Compaction may have removed a tombstone before it was read, after an earlier value of its key had been copied.
    let duration_ms = plan.as_ref().map_or(0, |plan| now_ms().saturating_sub(plan.started_ms));
    if comparison.orphans > 0 && settings.may_drop_tombstones_within(duration_ms) {
        diagnose(format_args!(
            "warning: the copy has taken longer than {from} keeps tombstones, so {to} may have keys that were deleted \
             meanwhile; raise delete.retention.ms, and copy again"
        ));
    }

    let is_complete = plan.is_none();
    for group in &mut groups {
        group.store(&target_admin, &target.topic, is_complete).await?;
    }

    // The journal goes first. A run after a crash then finds an open target that retention has not changed.
    let is_open = settings::is_open(&target.topic);
    if plan.is_some() && !args.keep_open {
        target_admin.delete_topic(topics.journal()).await.context("the records are copied, but the journal remains")?;
    }
    if is_open && !args.keep_open {
        settings.apply(&target_admin, to).await.context("the records are copied, but the settings are not")?;
    }

    // A script may delete the source after a success, so a success means that no record is missing.
    ensure!(
        newer == 0,
        "an earlier run has finished the copy to {to}, which lacks {} of {from} and takes no more; to move a topic \
         that is in use, copy with --keep-open until its producers have stopped",
        count(newer, "newer record")
    );

    let finished = !is_open || !args.keep_open;
    warn_of_omissions(&source, part, &comparison, stats);
    if finished && part.until.offset.is_none() && part.until.time_ms.is_none() {
        warn_if_grown(&topics, &source).await;
    }
    groups::report_others(&source_admin, from, &groups).await;

    let ShadowStats { copied, removed, .. } = stats;
    let result =
        Copied { from: from.to_owned(), to: to.to_owned(), records: copies, copied, removed, groups, finished };
    Ok(args.common.output.print(&result, text)?)
}

fn now_ms() -> u64 {
    SystemTime::UNIX_EPOCH.elapsed().unwrap_or_default().as_millis() as u64
}

fn check_pair(source: &v1::DescribeTopicResponse, target: &v1::DescribeTopicResponse) -> anyhow::Result<()> {
    if source.id == target.id {
        return Err(UsageError::new("FROM and TO are the same topic: choose another name, or --to-context").into());
    }
    ensure!(
        source.partitions.len() == target.partitions.len(),
        "{} exists with {}, and {} has {}: choose another name",
        target.name,
        count(target.partitions.len() as u64, "partition"),
        source.name,
        source.partitions.len()
    );
    Ok(())
}

fn warn_of_omissions(source: &Stored, part: &Part, comparison: &Comparison, stats: ShadowStats) {
    source.warn_if_held_back();
    if stats.removed > 0 {
        diagnose(format_args!(
            "warning: a trim or retention removed {} before they were read",
            count(stats.removed, "record")
        ));
    }
    if comparison.out_of_order > 0 {
        let records = count(comparison.out_of_order, "record");
        diagnose(format_args!("warning: left out {records} with a timestamp outside the range, between copied ones"));
    }

    let has_end = part.until.offset.is_some() || part.until.time_ms.is_some();
    if has_end && source.topic.config.as_ref().is_some_and(settings::is_compacted) {
        diagnose(
            "warning: the source is compacted, so a key that has changed since --until may lack its earlier value",
        );
    }
}

/// The copy is finished either way, so an error only costs the warning.
async fn warn_if_grown(topics: &Topics<'_>, before: &Stored) {
    let Ok(now) = topics.source.admin().describe_topic(topics.from).await else { return };
    let total =
        |topic: &v1::DescribeTopicResponse| topic.partitions.iter().map(|state| state.high_watermark).sum::<u64>();
    if total(&now) > total(&before.topic) {
        let Topics { from, to, .. } = topics;
        diagnose(format_args!(
            "warning: {from} got records during the copy, which {to} lacks; to move a topic that is in use, copy with \
             --keep-open until its producers have stopped"
        ));
    }
}

fn text(result: &Copied) -> String {
    let Copied { from, to, records, copied, groups, finished, .. } = result;
    let mut text = format!("copied {}; {to} has {records}, and matches {from}", count(*copied, "record"));
    for group in groups {
        text += &format!("\ngroup {} has its position in {to}", printable(&group.group));
    }
    if !finished {
        text += "\nthe copy stays open; a run without --keep-open adds the newer records, and applies the settings";
    }
    text
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::topic::reader::Bound;

    #[test]
    fn the_stored_form_of_a_plan_does_not_change() {
        let from = Bound { text: "7".to_owned(), offset: Some(7), time_ms: None };
        let until = Bound { text: "1h".to_owned(), offset: None, time_ms: Some(9) };
        let plan =
            Plan { source_id: "a".to_owned(), target_id: "b".to_owned(), started_ms: 5, part: Part { from, until } };
        let stored = concat!(
            r#"{"source_id":"a","target_id":"b","started_ms":5,"part":{"from":{"text":"7","offset":7,"time_ms":null},"#,
            r#""until":{"text":"1h","offset":null,"time_ms":9}}}"#
        );
        assert_eq!(serde_json::to_string(&plan).unwrap(), stored);
        assert_eq!(serde_json::from_str::<Plan>(stored).unwrap(), plan);
    }
}
