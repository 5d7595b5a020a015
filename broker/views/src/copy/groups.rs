//! Carries groups' positions from a copy's source to its target.
//!
//! Offsets differ between the two: a trim, compaction and transactions leave gaps in the source. So a group continues
//! behind the copies of the records before its committed offset. It repeats what it had finished out of order.

use anyhow::{Context as _, ensure};
use busbar_client::{Admin, ClientError, ConsumedRecord, GroupProgress, Reason, v1};
use busbar_proto::{GroupName, TopicSelection, derived::ReplayTopic, filter};
use serde::Serialize;

use super::{Topics, settings};
use crate::{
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
    has_replays: bool,
    /// The filter that the group has stored in the source, which is empty for all records.
    #[serde(skip)]
    filter: Option<String>,
}

#[derive(Debug, Serialize)]
pub struct CopiedPosition {
    pub partition: u32,
    /// The committed offset in the source, or 0 without one.
    pub from: u64,
    /// The offset in the target.
    pub to: u64,
    /// Whether the target has the copy of an unfinished record at `to`.
    #[serde(skip)]
    is_final: bool,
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

            let position = |partition: u32| {
                let committed =
                    states.iter().find(|state| state.partition == partition).and_then(|state| state.committed.as_ref());
                CopiedPosition {
                    partition,
                    from: committed.map_or(0, |committed| committed.offset),
                    to: 0,
                    is_final: false,
                }
            };
            let partitions = (0..source.partitions.len() as u32).map(position).collect();
            groups.push(Self { group: name.to_string(), partitions, has_replays, filter });
        }
        Ok(groups)
    }

    /// Moves past a copy if the group has finished its original, and those of all earlier copies in its partition.
    /// Copies come in order.
    pub(super) fn pass(&mut self, (partition, offset): (u32, u64), copy: &ConsumedRecord) {
        let is_finished = offset < self.partitions[partition as usize].from;
        let position = &mut self.partitions[copy.partition() as usize];
        position.is_final |= !is_finished;
        if !position.is_final {
            position.to = copy.offset() + 1;
        }
    }

    /// Sets the group's offsets in the target. Those in other topics stay.
    ///
    /// A group may have gone on in a copy that `is_complete`, so it keeps the offsets that it has there.
    pub(super) async fn store(
        &mut self,
        admin: &Admin,
        target: &v1::DescribeTopicResponse,
        is_complete: bool,
        reporter: &dyn Reporter,
    ) -> anyhow::Result<()> {
        let name = self.group.as_str();
        if self.has_replays {
            reporter
                .note(&format!("warning: group {name} has unfinished replays of dead letters, which are not copied"));
        }
        let described = match admin.describe_group(name).await {
            Err(error) if error.reason() == Some(Reason::UnknownGroup) => {
                admin.create_group(name).await?;
                v1::DescribeGroupResponse::default()
            }
            described => described?,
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

        let entry = |position: &CopiedPosition| v1::reset_group_request::Entry {
            topic_id: target.id.clone(),
            partition: position.partition,
            offset: position.to,
        };
        let is_forced = false;
        let reset = admin.reset_group(name, self.partitions.iter().map(entry).collect(), is_forced).await;
        reset.with_context(|| {
            format!("the records are copied, but not the position of group {name}; the same command continues")
        })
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
