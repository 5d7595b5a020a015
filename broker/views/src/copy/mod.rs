//! Copies a topic to a new name or another cluster, with a shadow follower.
//!
//! ```text
//!   create the target ▸ copy ▸ compare ▸ set groups' offsets ▸ delete the journal ▸ apply the settings
//! ```
//! The same command continues after a crash in any step. Records are written only to a target that is open (see
//! `settings`), and is empty or has this copy's [`Plan`] in its journal. Any other target is only compared.

mod by_key;
mod comparison;
mod groups;
mod leftovers;
mod settings;
mod source;
mod watch;

use std::fmt;

use anyhow::{Context as _, anyhow, bail, ensure};
use busbar_client::{
    Client, ClientError, Reason, SendError, ShadowError, ShadowStats,
    internal::{self, CopyScope},
    v1,
};
use busbar_proto::GroupName;
use serde::{Deserialize, Serialize};

pub use self::groups::{CopiedGroup, CopiedPosition};
use self::{comparison::Comparison, settings::Settings, source::Source};
use crate::{
    carry,
    reporter::Reporter,
    stored::{Part, Stored},
    text::{count, printable},
    topics::topic_id_text,
};

/// What to copy, and how.
#[derive(Debug, Default)]
pub struct CopyOptions {
    pub part: Part,
    /// The groups that get the same position in the target.
    pub groups: Vec<GroupName>,
    /// Whether the target stays open for another run.
    pub keep_open: bool,
    /// `None` is the source's number, or the default of another cluster.
    pub replicas: Option<u32>,
    /// Whether the target gets a key index even if the source has none.
    pub key_index: bool,
    /// Whether a group may repeat finished records, and leave its replays and dead letters behind.
    pub allow_data_loss: bool,
}

impl CopyOptions {
    /// Refuses the `losses`, or warns of them if they are allowed.
    fn accept(&self, losses: &[String], reporter: &dyn Reporter) -> Result<(), ClientError> {
        if !self.allow_data_loss {
            return carry::refuse(losses);
        }
        losses.iter().for_each(|loss| reporter.note(&format!("warning: {loss}")));
        Ok(())
    }
}

/// The source and the target are one topic.
#[derive(Debug)]
pub struct SameTopic;

impl fmt::Display for SameTopic {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("FROM and TO are the same topic: choose another name, or --to-context")
    }
}

impl std::error::Error for SameTopic {}

/// What an unfinished copy was started with. Each checkpoint in the journal has it as JSON.
#[derive(Debug, PartialEq, Eq, Serialize, Deserialize)]
struct Plan {
    source_id: String,
    target_id: String,
    /// An age is resolved once, or each run would select other records.
    part: Part,
    /// The records that earlier runs have found removed. The follower stores this number in a header of its own.
    #[serde(skip)]
    removed: u64,
}

#[derive(Debug, Serialize)]
pub struct Copied {
    pub from: String,
    pub to: String,
    /// The records in the target.
    pub records: u64,
    /// The records that this run has copied.
    pub copied: u64,
    /// The records that a trim or retention removed from the source before this run or an earlier one could read them.
    pub removed: u64,
    pub groups: Vec<CopiedGroup>,
    pub finished: bool,
}

/// The two topics, and the clients of their clusters.
pub struct Topics<'a> {
    pub source: Client,
    pub from: &'a str,
    pub target: Client,
    pub to: &'a str,
    pub reporter: &'a dyn Reporter,
}

impl Topics<'_> {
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
                settings.create(&admin, self.to, replicas, is_same_cluster, self.reporter).await?;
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
        let Some(mut saved) = self.saved_plan().await?.filter(|saved| saved.target_id == wanted.target_id) else {
            return Ok(target.offsets.iter().all(|offsets| offsets.end == 0).then_some(wanted));
        };

        let Self { from, to, .. } = self;
        ensure!(saved.source_id == wanted.source_id, "{to} is a copy of another topic named {from}: delete {to} first");
        // A copy of a topic that stays in use can finish only by getting an end.
        if !saved.part.has_end() {
            saved.part.until = wanted.part.until.clone();
        }
        let [start, end] = [&saved.part.from, &saved.part.until].map(|bound| printable(&bound.text));
        ensure!(
            start == wanted.part.from.text && end == wanted.part.until.text,
            "the copy to {to} was started with --from {start} --until {end}: repeat these, or delete {to} first"
        );
        Ok(Some(saved))
    }

    /// The records that a finished copy lacks. Only an incomplete copy keeps its journal.
    async fn removed_earlier(&self, target: &Stored) -> anyhow::Result<u64> {
        let target_id = topic_id_text(&target.topic.id);
        Ok(self.saved_plan().await?.filter(|saved| saved.target_id == target_id).map_or(0, |saved| saved.removed))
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
        let plan: Plan =
            plan.with_context(|| format!("{journal} is not the journal of a copy: choose another name for the copy"))?;
        let removed = checkpoint.header(CopyScope::REMOVED_HEADER).and_then(|text| serde_json::from_slice(text).ok());
        Ok(Some(Plan { removed: removed.unwrap_or(0), ..plan }))
    }

    /// Copies the records, and marks the target as truncated if it lacks older ones. `is_truncated` is the source's mark.
    async fn copy_and_mark(
        &self,
        plan: &Plan,
        scope: &CopyScope,
        target: &Stored,
        is_truncated: bool,
    ) -> anyhow::Result<ShadowStats> {
        let Self { from, to, reporter, .. } = *self;
        let admin = self.target.admin();
        // Once the copy has begun, the source may lose records that the target has.
        let is_empty = target.offsets.iter().all(|offsets| offsets.end == 0);
        let lacks_start = is_truncated || (is_empty && scope.offsets.iter().any(|offsets| offsets.start > 0));
        if lacks_start {
            settings::mark_truncated(&admin, &target.topic, reporter).await?;
        }

        let stats = self.copy(plan, scope).await.with_context(|| format!("can't copy {from} to {to}"))?;
        if stats.removed > 0 && !lacks_start {
            settings::mark_truncated(&admin, &target.topic, reporter).await?;
        }
        Ok(stats)
    }

    async fn copy(&self, plan: &Plan, scope: &CopyScope) -> anyhow::Result<ShadowStats> {
        let Self { from, to, .. } = self;
        let compression = source::compression(self, scope).await?;
        let noted =
            CopyScope { note: serde_json::to_string(plan)?, compression, removed: plan.removed, ..scope.clone() };
        let follower = internal::copy_from(&self.target, &self.source, from, to, noted).build().await?;
        self.reporter.note(&format!("copying {from} to {to}; after an interruption, the same command continues"));
        tokio::select! {
            stats = follower.run(std::future::pending()) => stats.map_err(|error| self.advise(error)),
            never = watch::watch(self, scope) => match never {},
        }
    }

    /// Adds the remedies for a record without a key, at which every further run would stop too.
    fn advise(&self, error: ShadowError) -> anyhow::Error {
        let Self { from, to, .. } = self;
        let ShadowError::Store { source, .. } = &error else { return error.into() };
        if !matches!(source.downcast_ref::<SendError>(), Some(SendError::KeyRequired { .. })) {
            return error.into();
        }
        anyhow!(
            "{error}. Delete {to}, and copy with a --from that is behind the last record without a key. Or create {to} \
             again with --key-index, and pipe `busbar sub {from} --until end -o json` into `busbar pub {to} --input \
             json`, through a filter that adds the missing keys or drops those records"
        )
    }
}

/// Makes the copy, or continues it. The copy is complete only if it is finished, and no record was removed.
///
/// # Errors
/// [`SameTopic`]; the target differs from the source, or lacks its newest records; a step has failed.
pub async fn run(topics: &Topics<'_>, options: &CopyOptions) -> anyhow::Result<Copied> {
    let part = &options.part;
    let Topics { from, to, reporter, .. } = *topics;
    let source_admin = topics.source.admin();
    let target_admin = topics.target.admin();

    let source = Source::find(topics, part).await?;
    let described = &source.stored.topic;
    let settings = Settings::read(&source_admin, described, options.key_index).await?;
    check_groups(topics, options, described).await?;
    let target = topics.find_or_create(&settings, options.replicas).await?;
    check_pair(described, &target.topic, settings.key_index)?;

    let [source_id, target_id] = [described, &target.topic].map(|topic| topic_id_text(&topic.id));
    let wanted = Plan { source_id, target_id, part: part.clone(), removed: source.removed_from(part) };
    let plan = topics.plan(wanted, &target).await?;
    let part = plan.as_ref().map_or(part, |plan| &plan.part);
    let mut scope = part.scope(source.stored.offsets_of(&topics.source, part).await?);
    // Only a key index ensures that the source has each record in its key's partition already.
    scope.by_key = target.topic.key_index && !described.key_index && described.partitions.len() > 1;
    let (copied, removed) = match &plan {
        Some(plan) => {
            let stats = topics.copy_and_mark(plan, &scope, &target, settings.is_truncated).await?;
            (stats.copied, stats.removed)
        }
        None => (0, topics.removed_earlier(&target).await?),
    };
    warn_of_removed(topics, removed);

    let target = Stored::find(&topics.target, to).await?;
    let mut groups = CopiedGroup::read_all(&source_admin, &options.groups, described).await?;
    let comparison = Comparison::run(topics, &scope, &target.offsets, &mut groups).await?;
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
    comparison.check_key_order(from, to)?;

    // A script may delete the source after a success, so a success means that no record is missing.
    let is_open = settings::is_open(&target.topic);
    let finished = !is_open || !options.keep_open;
    let shortfall = if finished { source.shortfall(topics, part).await? } else { None };
    if let Some(cause) = shortfall.as_ref().filter(|_| plan.is_some()) {
        bail!("{to} lacks the newest records of {from}, and stays open for another run: {cause}");
    }

    // A key's newer value may lie beyond an end, so only a copy without one can tell.
    let is_compacted = described.config.as_ref().is_some_and(settings::is_compacted);
    let is_whole = finished && !part.has_end() && shortfall.is_none() && newer == 0;
    ensure!(
        comparison.deleted_keys == 0 || !is_compacted || !is_whole,
        "{to} has {} that {from} has deleted, because compaction removed the tombstones before they were copied: \
         delete {to}, and copy again",
        count(comparison.deleted_keys, "key")
    );

    let is_complete = plan.is_none();
    store_groups(topics, options, &mut groups, &target.topic, is_complete).await?;

    // The journal goes first. A run after a crash then finds an open target that retention has not changed. The
    // journal of an incomplete copy stays, because nothing else tells a later run of the loss.
    if plan.is_some() && !options.keep_open && removed == 0 {
        let purged = settings::purge_with_backup(&target_admin, &topics.journal()).await;
        purged.context("the records are copied, but the journal remains")?;
    }
    if is_open && !options.keep_open {
        let applied = settings.apply(&target_admin, to, comparison.partition_bytes_max, reporter).await;
        applied.context("the records are copied, but the settings are not")?;
    }

    ensure!(
        newer == 0,
        "an earlier run has finished the copy to {to}, which lacks {} of {from} and takes no more; to move a topic \
         that is in use, copy with --keep-open until its producers have stopped",
        count(newer, "newer record")
    );
    ensure!(
        shortfall.is_none(),
        "an earlier run has finished the copy to {to}, and {from} has newer records that can't be compared yet"
    );

    if !finished {
        source.stored.warn_if_held_back(reporter);
    }
    warn_of_omissions(part, &comparison, is_compacted, reporter);
    groups::report_others(topics, &groups).await;

    Ok(Copied { from: from.to_owned(), to: to.to_owned(), records: copies, copied, removed, groups, finished })
}

/// Refuses a wrong name of a group, and what a group would lose by the copy, before anything is created.
async fn check_groups(
    topics: &Topics<'_>,
    options: &CopyOptions,
    source: &v1::DescribeTopicResponse,
) -> anyhow::Result<()> {
    let groups = CopiedGroup::read_all(&topics.source.admin(), &options.groups, source).await?;
    if options.keep_open {
        return Ok(());
    }
    if !options.allow_data_loss {
        carry::refuse(&leftovers::losses(topics, &groups).await?)?;
    }
    groups::check_patterns(topics, &options.groups).await
}

async fn store_groups(
    topics: &Topics<'_>,
    options: &CopyOptions,
    groups: &mut [CopiedGroup],
    target: &v1::DescribeTopicResponse,
    is_complete: bool,
) -> anyhow::Result<()> {
    // The groups may have run during the copy.
    if !options.keep_open {
        options.accept(&leftovers::losses(topics, groups).await?, topics.reporter)?;
    }
    let admin = topics.target.admin();
    for group in groups {
        group.store(&admin, target, is_complete, options, topics.reporter).await?;
    }
    Ok(())
}

fn check_pair(
    source: &v1::DescribeTopicResponse,
    target: &v1::DescribeTopicResponse,
    needs_key_index: bool,
) -> anyhow::Result<()> {
    if source.id == target.id {
        return Err(SameTopic.into());
    }
    ensure!(target.key_index || !needs_key_index, "{} exists without a key index: choose another name", target.name);
    ensure!(
        source.partitions.len() == target.partitions.len(),
        "{} exists with {}, and {} has {}: a copy keeps each record's partition, so copy to a new name, and then add \
         partitions with `busbar topic set --partitions`",
        target.name,
        count(target.partitions.len() as u64, "partition"),
        source.name,
        source.partitions.len()
    );
    Ok(())
}

fn warn_of_removed(topics: &Topics<'_>, removed: u64) {
    if removed > 0 {
        let Topics { from, to, reporter, .. } = *topics;
        reporter.note(&format!(
            "warning: {to} lacks {}, which a trim or retention removed from {from} first; the journal {} keeps that \
             count, and can be deleted once the copy is finished",
            count(removed, "record"),
            topics.journal()
        ));
    }
}

fn warn_of_omissions(part: &Part, comparison: &Comparison, is_compacted: bool, reporter: &dyn Reporter) {
    if comparison.out_of_order > 0 {
        let records = count(comparison.out_of_order, "record");
        reporter.note(&format!("warning: left out {records} with a timestamp outside the range, between copied ones"));
    }

    if part.has_end() && is_compacted {
        reporter.note(
            "warning: the source is compacted, so a key that has changed since --until may lack its earlier value",
        );
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::stored::Bound;

    #[test]
    fn a_stored_plan_stays_readable() {
        let from = Bound { text: "7".to_owned(), offset: Some(7), time_ms: None };
        let until = Bound { text: "1h".to_owned(), offset: None, time_ms: Some(9) };
        let plan =
            Plan { source_id: "a".to_owned(), target_id: "b".to_owned(), part: Part { from, until }, removed: 0 };
        let stored = concat!(
            r#"{"source_id":"a","target_id":"b","started_ms":5,"part":{"from":{"text":"7","offset":7,"time_ms":null},"#,
            r#""until":{"text":"1h","offset":null,"time_ms":9}}}"#
        );
        assert_eq!(serde_json::to_string(&plan).unwrap(), stored.replace(r#""started_ms":5,"#, ""));
        assert_eq!(serde_json::from_str::<Plan>(stored).unwrap(), plan);
    }
}
