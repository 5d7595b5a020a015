//! Carries groups' progress from a copy's source to its target.
//!
//! Offsets differ between the two: a trim, compaction and transactions leave gaps in the source. So the progress is
//! translated record by record: a copy is finished, scheduled or unfinished if its original is.

use anyhow::{Context as _, ensure};
use busbar_client::{
    Admin, ClientError, ConsumedRecord, GroupProgress, Reason,
    internal::{Carried, Times, Translation},
    v1,
};
use busbar_proto::{GroupName, Offset, TopicSelection, derived::ReplayTopic, filter};
use serde::Serialize;

use super::{CopyOptions, Topics, settings};
use crate::{
    carry::{self, Capacity},
    reporter::Reporter,
    text::{list, printable},
};

#[derive(Debug, Serialize)]
pub struct CopiedGroup {
    pub group: String,
    /// One for each partition, in order.
    pub partitions: Vec<CopiedPosition>,
    /// Whether dead letters of the source were replayed to the group, and are not finished.
    #[serde(skip)]
    pub(super) has_replays: bool,
    /// The filter that the group has stored in the source, which is empty for all records.
    #[serde(skip)]
    filter: Option<String>,
    /// The progress in each partition of the source.
    #[serde(skip)]
    sources: Vec<Carried>,
    /// Whether only the offset of some partition is known.
    #[serde(skip)]
    is_partly_known: bool,
}

#[derive(Debug, Serialize)]
pub struct CopiedPosition {
    pub partition: u32,
    /// The committed offset in the source, or 0 without one.
    pub from: u64,
    /// The offset in the target.
    pub to: u64,
    #[serde(skip)]
    target: Translation,
}

impl CopiedGroup {
    pub(super) async fn read_all(
        admin: &Admin,
        names: &[GroupName],
        source: &v1::DescribeTopicResponse,
    ) -> anyhow::Result<Vec<Self>> {
        let mut groups = Vec::new();
        for name in names {
            let described = admin.describe_group(name.as_str()).await?;
            let filter = described.filter.and_then(|filter| filter.expression);
            let mut states = described.partitions;
            let has_replays = states.iter().any(|state| {
                let is_replay =
                    ReplayTopic::origin_for(&state.topic, name.as_str()).is_some_and(|origin| origin == source.name);
                is_replay && GroupProgress::of(state).unfinished != Some(0)
            });
            states.retain(|state| state.topic_id == source.id);
            ensure!(!states.is_empty(), "group {name} does not read {}", source.name);

            let mut is_partly_known = false;
            let mut partitions = Vec::new();
            let mut sources = Vec::new();
            for partition in 0..source.partitions.len() as u32 {
                let state = states.iter().find(|state| state.partition == partition).cloned().unwrap_or_default();
                let from = state.committed.as_ref().map_or(0, |committed| committed.offset);
                let known = carry::of_description(&state);
                is_partly_known |= known.is_none();
                let source = known.unwrap_or_else(|| Carried::at(Offset::new(from)));
                partitions.push(CopiedPosition { partition, from, to: 0, target: Translation::new(&source) });
                sources.push(source);
            }
            groups.push(Self { group: name.to_string(), partitions, has_replays, filter, sources, is_partly_known });
        }
        Ok(groups)
    }

    /// Gives a copy the standing of its original. The copies of a partition come in order.
    pub(super) fn pass(&mut self, (partition, offset): (u32, u64), copy: &ConsumedRecord) {
        let due_ms = Times { due_ms: copy.deliver_at_ms(), expires_ms: copy.expires_at_ms() }.waits_until();
        // The original may be in another partition than its copy.
        let source = &self.sources[partition as usize];
        let target = &mut self.partitions[copy.partition() as usize].target;
        target.add(Offset::new(copy.offset()), due_ms, source, Offset::new(offset));
    }

    /// Sets the group's progress in the target. That in other topics stays.
    ///
    /// A group may have gone on in a copy that `is_complete`, so it keeps the progress that it has there.
    pub(super) async fn store(
        &mut self,
        admin: &Admin,
        target: &v1::DescribeTopicResponse,
        is_complete: bool,
        options: &CopyOptions,
        reporter: &dyn Reporter,
    ) -> anyhow::Result<()> {
        let name = self.group.clone();
        let (described, capacity) = match admin.describe_group(name.as_str()).await {
            Err(error) if error.reason() == Some(Reason::UnknownGroup) => {
                admin.create_group(&name).await?;
                (v1::DescribeGroupResponse::default(), Capacity::default())
            }
            described => {
                let described = described?;
                let capacity = Capacity::of(&described);
                (described, capacity)
            }
        };
        self.carry_filter(admin, described.filter, reporter).await?;

        let mut states = described.partitions;
        states.retain(|state| state.topic_id == target.id && state.committed.is_some());
        if is_complete && !states.is_empty() {
            reporter.note(&format!("notice: group {name} keeps the position that it has in {}", target.name));
            for position in &mut self.partitions {
                let state = states.iter().find(|state| state.partition == position.partition);
                position.to = state.and_then(|state| state.committed.as_ref()).map_or(0, |committed| committed.offset);
            }
            return Ok(());
        }

        let (request, losses) = self.plan_reset(target, capacity);
        let reset = async {
            options.accept(&losses, reporter)?;
            carry::store(admin, request, options.allow_data_loss).await
        };
        reset.await.with_context(|| {
            format!("the records are copied, but not the position of group {name}; the same command continues")
        })
    }

    /// The reset to the translated progress, and what the group loses by it.
    fn plan_reset(
        &mut self,
        target: &v1::DescribeTopicResponse,
        capacity: Capacity,
    ) -> (v1::ResetGroupRequest, Vec<String>) {
        // A reset that goes back would keep what an earlier run of the copy left unfinished, although the source has
        // finished it since.
        let goes_back = Some(false);
        let mut request = v1::ResetGroupRequest { group: self.group.clone(), goes_back, ..Default::default() };
        let mut repeated = 0_u64;
        for position in &mut self.partitions {
            let carried = position.target.result();
            let progress = carried.progress();
            let state = capacity.state_of(&carried);
            if state.is_none() {
                repeated = repeated.saturating_add(progress.finished_from(progress.offset()));
            }

            position.to = progress.offset().get();
            let topic_id = target.id.clone();
            let partition = position.partition;
            request.entries.push(v1::reset_group_request::Entry { topic_id, partition, offset: position.to });
            request.states.push(state.unwrap_or_default());
        }

        let mut losses = Vec::from_iter((repeated > 0).then(|| capacity.loss(&self.group, repeated)));
        losses.extend(self.is_partly_known.then(|| carry::unknown_progress(&self.group)));
        (request, losses)
    }

    /// Gives the source's filter to a group that no member has used in the target. Any other keeps its own.
    async fn carry_filter(
        &self,
        admin: &Admin,
        in_target: Option<v1::describe_group_response::Filter>,
        reporter: &dyn Reporter,
    ) -> anyhow::Result<()> {
        let name = self.group.as_str();
        let Some(filter) = self.filter.as_deref() else { return Ok(()) };
        let cause = match in_target {
            Some(stored) if stored.expression.as_deref() == Some(filter) => return Ok(()),
            Some(_) => "the group is in use there".to_owned(),
            None => match admin.set_group_filter(name, Some(filter).filter(|text| !text.is_empty())).await {
                Ok(_) => return Ok(()),
                Err(error) if error.is_retryable() => return Err(error.into()),
                Err(error) => error.to_string(),
            },
        };
        let filter = printable(&filter::described(filter));
        reporter.note(&format!("warning: group {name} has {filter}, which is not stored in the target: {cause}"));
        Ok(())
    }
}

/// Refuses to finish a copy that a group would match by a pattern and read from its start, although it has read the
/// source. A group that the caller may not see is passed over.
pub(super) async fn check_patterns(topics: &Topics<'_>, carried: &[GroupName]) -> anyhow::Result<()> {
    let Topics { from, to, .. } = *topics;
    let admin = topics.source.admin();
    if from == to || topics.source.cluster_id() != topics.target.cluster_id() {
        return Ok(());
    }
    if admin.describe_topic(to).await.is_ok_and(|target| !settings::is_open(&target)) {
        return Ok(());
    }
    let Some(listed) = if_visible(admin.list_groups().await)? else { return Ok(()) };
    ensure!(listed.unanswered_shards.is_empty(), "can't tell which groups read {from}: some of their shards are down");

    let mut names = Vec::new();
    for summary in listed.groups.iter().filter(|summary| summary.topics.iter().any(|topic| topic == from)) {
        if carried.iter().any(|name| name.as_str() == summary.group) {
            continue;
        }
        let Some(group) = if_visible(admin.describe_group(summary.group.as_str()).await)? else { continue };
        let has_position = group.partitions.iter().any(|state| state.topic == from && state.committed.is_some());
        if has_position && TopicSelection::parse(&group.patterns).is_ok_and(|selection| selection.matches(to)) {
            names.push(printable(&summary.group));
        }
    }
    ensure!(
        names.is_empty(),
        "these groups read {from} and have a pattern that matches {to}, so they would get its records twice: {}; \
         name each with --group, or choose a name that they don't match",
        list(&names)
    );
    Ok(())
}

fn if_visible<T>(result: Result<T, ClientError>) -> Result<Option<T>, ClientError> {
    match result {
        Err(ClientError::Refused(refusal)) if refusal.denies_access() => Ok(None),
        Err(error) if error.reason() == Some(Reason::UnknownGroup) => Ok(None),
        other => other.map(Some),
    }
}

/// Names the groups of the source that get no position in the target. A caller may be unable to list them.
pub(super) async fn report_others(topics: &Topics<'_>, carried: &[CopiedGroup]) {
    let Topics { from: source, to, reporter, .. } = *topics;
    let admin = topics.source.admin();
    let Ok(listed) = admin.list_groups().await else { return };
    let readers = listed.groups.into_iter().filter(|summary| summary.topics.iter().any(|topic| topic == source));
    let others = readers.filter(|summary| carried.iter().all(|group| group.group != summary.group));
    let names: Vec<_> = others.map(|summary| printable(&summary.group)).collect();
    if !names.is_empty() {
        reporter.note(&format!(
            "notice: these groups read {source}, and need --group to keep their position: {}",
            list(&names)
        ));
        if topics.source.cluster_id() == topics.target.cluster_id() {
            reporter.note(&format!(
                "notice: without it, a group whose pattern matches {to} reads the finished copy from its start"
            ));
        }
    }
}
