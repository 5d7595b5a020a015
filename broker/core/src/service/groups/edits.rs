//! Skips single records, creates empty groups, and sets filters. Only a group's coordinator serves these requests.
//!
//! The member that holds the partition is asked to skip the record, so that its other deliveries go on. Without such a
//! member, or if it hangs, the skip edits the partition's last commit. The member or the queue then restarts from the
//! edited commit.

use std::{
    sync::{Arc, atomic::Ordering},
    time::Duration,
};

use busbar_delivery::skip::{self, Skip};
use busbar_machine::{
    catalog::Access,
    group::{Command, Committed, Edit, Group, Outcome, PartitionKey, ReplaceCommit},
};
use busbar_macros::boxed;
use busbar_proto::{
    GroupName, MemberId, Offset, PartitionId, Reason, Refusal, TopicId, TopicName, ops::SkipRecordResponse,
};

use super::{
    admin::LedGroups,
    handler::require_native_name,
    inspection::InspectionHandler,
    record_times,
    router::{ShardRouter, unknown_group},
};
use crate::{
    cluster::LocalNode,
    env::clock::{deadline_after, timer_now},
    groups::Shard,
    service::{
        RequestContext,
        audit::Changes,
        authorization::{Authorizer, topics::require_readable},
    },
};

/// How often a skip is computed again because a commit has overtaken it. The second attempt usually succeeds.
const ATTEMPTS_MAX: usize = 4;
/// How long a member gets to skip a record and to commit that.
const MEMBER_TIMEOUT: Duration = Duration::from_secs(3);
/// How often the coordinator looks for that commit.
const COMMIT_CHECK_INTERVAL: Duration = Duration::from_millis(20);

/// A request to mark one record as finished in a group.
pub struct SkipRecord {
    pub group: GroupName,
    pub topic: TopicName,
    pub partition: PartitionId,
    pub offset: Offset,
    /// Skip even if the group has Kafka members.
    pub force: bool,
    pub dry_run: bool,
}

impl SkipRecord {
    fn location(&self) -> String {
        format!("{}/{}/{}", self.topic, self.partition, self.offset)
    }

    fn refusal(&self, why: &str) -> Refusal {
        let message = format!("group '{}' can't skip {}: {why}", self.group, self.location());
        Refusal::new(Reason::FailedPrecondition, message)
    }

    /// A refusal that names the reset which passes the record.
    fn needs_reset(&self, why: &str) -> Refusal {
        let Self { group, topic, partition, offset, .. } = self;
        let reset = format!("busbar group reset {group} --topic {topic} --partition {partition}");
        self.refusal(&format!("{why}; `{reset} --to {}` skips the earlier records too", offset.advance(1)))
    }
}

/// What a skip would do to the current commit.
struct Plan {
    response: SkipRecordResponse,
    /// `None` if the record is already finished.
    replacement: Option<ReplaceCommit>,
    /// The native member that holds the partition.
    holder: Option<MemberId>,
}

/// Serves `busbar group skip`, `busbar group set --filter`, and the creation of a group for a reset.
pub struct GroupEditHandler {
    node: Arc<LocalNode>,
    router: ShardRouter,
    authorizer: Arc<Authorizer>,
    inspections: Arc<InspectionHandler>,
}

impl GroupEditHandler {
    pub(crate) fn new(node: Arc<LocalNode>, authorizer: Arc<Authorizer>, inspections: Arc<InspectionHandler>) -> Self {
        Self { router: ShardRouter::new(node.clone()), node, authorizer, inspections }
    }

    /// Creates a group without members and offsets. Idempotent.
    #[boxed]
    pub async fn create(&self, context: &RequestContext, group: &GroupName) -> Result<(), Refusal> {
        self.authorizer.require(context, Access::Group(group.as_str())).await?;
        require_native_name(group)?;
        let shard = self.router.led_shard(group)?;

        shard.reach_level_14().await?;
        let edit = Edit::Create { group: group.clone(), now_ms: self.node.clock.unix_ms() };
        let command = Command::Edit(Box::new(edit));
        self.authorizer
            .audit()
            .record(context, "group.create", group.as_str(), shard.propose(&command))
            .await
            .map(drop)?;
        Ok(())
    }

    /// Stores a group's filter, given as its canonical `text`, and creates the group if needed. Idempotent.
    #[boxed]
    pub async fn set_filter(&self, context: &RequestContext, group: &GroupName, text: String) -> Result<(), Refusal> {
        self.authorizer.require(context, Access::Group(group.as_str())).await?;
        require_native_name(group)?;
        let shard = self.router.led_shard(group)?;

        // A filter passes records as a reset does, so it needs the same rights.
        let topics = shard.read().group(group).map(|found| found.topics().collect()).unwrap_or_default();
        require_readable(&self.authorizer, context, topics).await?;

        shard.reach_level_14().await?;
        let current = shard.read().group(group).and_then(|found| found.filter().map(str::to_owned));
        let mut changes = Changes::default();
        let new = (!text.is_empty()).then_some(text.as_str());
        changes.replace("filter", current.as_deref().filter(|old| !old.is_empty()), new);

        let edit = Edit::SetFilter { group: group.clone(), text, now_ms: self.node.clock.unix_ms() };
        let command = Command::Edit(Box::new(edit));
        let stored = shard.propose(&command);
        self.authorizer
            .audit()
            .record_changes(context, ("group.set_filter", group.as_str()), changes, stored)
            .await
            .map(drop)
    }

    /// Marks one record as finished. Idempotent.
    #[boxed]
    pub async fn skip(&self, context: &RequestContext, request: &SkipRecord) -> Result<SkipRecordResponse, Refusal> {
        self.authorizer.require(context, Access::Group(request.group.as_str())).await?;
        self.authorizer.require(context, Access::Subscribe(request.topic.as_str())).await?;

        // A deposed coordinator could report a record as finished that a reset has brought back.
        let shard = self.router.led_shard_of_existing(&request.group)?;
        shard.read_barrier().await?;
        let key = self.locate(request).await?;
        if request.dry_run {
            return self.try_skip(&shard, key, request).await;
        }

        let resource = format!("{} {}", request.group, request.location());
        self.authorizer.audit().record(context, "group.skip", &resource, self.try_skip(&shard, key, request)).await
    }

    /// Finds the record's partition. An offset beyond the log's end is refused, or a future record would be skipped.
    async fn locate(&self, request: &SkipRecord) -> Result<PartitionKey, Refusal> {
        let SkipRecord { group, topic, partition, offset, .. } = request;
        let described = LedGroups::new(self.node.clone()).describe(group).await?;
        let found = described
            .partitions
            .iter()
            .find(|state| state.topic == topic.as_str() && state.partition == partition.get());
        let Some((id, state)) = found.and_then(|state| Some((TopicId::from_slice(&state.topic_id)?, state))) else {
            let message = format!("group '{group}' does not read {topic}/{partition}: see `busbar group describe`");
            return Err(Refusal::new(Reason::UnknownPartition, message));
        };

        let silent = || Refusal::new(Reason::NoLeader, format!("the leader of {topic}/{partition} does not respond"));
        let end = state.high_watermark.ok_or_else(silent)?;
        if offset.get() >= end {
            let message = format!("{topic}/{partition} has no offset {offset}: the next record gets offset {end}");
            return Err(Refusal::new(Reason::OffsetOutOfRange, message));
        }
        Ok(PartitionKey { topic: id, partition: *partition })
    }

    /// Skips the record through the partition's holder if possible, and otherwise by an edit. A dry run changes nothing.
    async fn try_skip(
        &self,
        shard: &Shard,
        key: PartitionKey,
        request: &SkipRecord,
    ) -> Result<SkipRecordResponse, Refusal> {
        let gap_start = self.gap_start(shard, key, request).await;
        let was_held = false;
        let Plan { mut response, holder, .. } = self.plan(shard, key, request, gap_start, was_held)?;
        if !response.skipped {
            return Ok(response);
        }

        if let Some(holder) = holder
            && self.skip_by_member(shard, key, request, holder).await?
        {
            response.restarts_members = false;
        } else if !request.dry_run {
            response = self.edit_commit(shard, key, request, gap_start).await?;
        }

        if response.skipped && !request.dry_run {
            tracing::warn!(group = %request.group, record = %request.location(), "skipped a record on request");
            self.node.metrics.reset_skipped_records.fetch_add(1, Ordering::Relaxed);
        }
        Ok(response)
    }

    /// A Kafka group's committed offset, if no record lies between it and the record to skip: only markers, aborted
    /// records or a gap from compaction. Otherwise the record's own offset.
    async fn gap_start(&self, shard: &Shard, key: PartitionKey, request: &SkipRecord) -> Offset {
        let committed_of = |group: &Group| Some(group.partitions().get(&key)?.committed.as_ref()?.offset);
        let committed = shard.read().group(&request.group).filter(|it| it.kafka().is_some()).and_then(committed_of);
        let Some(committed) = committed.filter(|committed| *committed < request.offset) else { return request.offset };

        let next = Box::pin(record_times::first_offset(&self.node, key, committed)).await;
        if next == Some(request.offset) { committed } else { request.offset }
    }

    /// Returns whether the member has committed the skip in time or, in a dry run, is able to skip.
    async fn skip_by_member(
        &self,
        shard: &Shard,
        key: PartitionKey,
        request: &SkipRecord,
        holder: MemberId,
    ) -> Result<bool, Refusal> {
        let deadline = deadline_after(MEMBER_TIMEOUT);
        let member = (request.group.clone(), holder);
        let has_agreed = self.inspections.offer_skip(member, (key, request.offset), request.dry_run, deadline).await?;
        if !has_agreed || request.dry_run {
            return Ok(has_agreed);
        }

        // Only a commit outlasts a crash of the member.
        while timer_now() < deadline {
            tokio::time::sleep(COMMIT_CHECK_INTERVAL).await;
            let position = shard.read().group(&request.group).and_then(|group| group.partitions().get(&key).cloned());
            let Some(current) = position.and_then(|position| position.committed) else { break };
            let skipped = skip::in_group(current.offset, &current.state, request.offset);
            if matches!(skipped, Ok(Skip::AlreadyFinished | Skip::InDelayedRange)) {
                return Ok(true);
            }
        }
        Ok(false)
    }

    /// Proposes the edited commit, which applies only if the commit that `plan` has read is still the current one. A
    /// busy reader would outdate every attempt. So outside Kafka groups, a failed attempt also ends the reader's claim
    /// on the partition, which lets the next attempt through.
    async fn edit_commit(
        &self,
        shard: &Shard,
        key: PartitionKey,
        request: &SkipRecord,
        gap_start: Offset,
    ) -> Result<SkipRecordResponse, Refusal> {
        let mut was_held = false;
        for _ in 0..ATTEMPTS_MAX {
            let Plan { response, replacement, holder } = self.plan(shard, key, request, gap_start, was_held)?;
            let Some(replacement) = replacement else { return Ok(response) };
            was_held |= holder.is_some();

            let outcome = shard.propose(&Command::Edit(Box::new(Edit::Replace(replacement)))).await?;
            if outcome == Outcome::Edited {
                return Ok(response);
            }
        }

        // The refusal is not retryable, because each attempt restarts the partition's member.
        Err(request.refusal("new commits overtake each attempt; try again, or stop the group first"))
    }

    /// `was_held` says that an earlier attempt has taken the partition from a running member.
    fn plan(
        &self,
        shard: &Shard,
        key: PartitionKey,
        request: &SkipRecord,
        gap_start: Offset,
        was_held: bool,
    ) -> Result<Plan, Refusal> {
        let machine = shard.read();
        let group = machine.group(&request.group).ok_or_else(|| unknown_group(&request.group))?;
        let is_queue = group.queue().is_some();
        let is_kafka = group.kafka().is_some();
        let position = group.partitions().get(&key).cloned().unwrap_or_default();
        let holder = position.holder.filter(|_| !is_queue && !is_kafka);
        let restarts_members = was_held || position.holder.is_some() || (is_kafka && group.member_count() > 0);
        // A queue's state takes long to decode.
        drop(machine);

        let current = position.committed.ok_or_else(|| request.needs_reset("nothing is committed in the partition"))?;
        if is_kafka && gap_start > current.offset {
            let why = format!("a Kafka group can skip only its next record, from offset {} on", current.offset);
            return Err(request.needs_reset(&why));
        }

        let skipped = if is_queue {
            skip::in_queue(current.offset, &current.state, request.offset, self.node.clock.unix_ms())
        } else if is_kafka && request.offset > current.offset {
            skip::in_group(request.offset, &[], request.offset)
        } else if was_held || holder.is_some() {
            // A running member's commit looks like a crash to the next owner, and crashes make dead letters.
            let released = skip::as_released(current.offset, &current.state);
            released.and_then(|state| skip::in_group(current.offset, &state, request.offset))
        } else {
            skip::in_group(current.offset, &current.state, request.offset)
        };
        let committed = match skipped {
            Ok(Skip::Commit { offset, state }) => {
                Some(Committed { offset, state, record_time_ms: current.record_time_ms })
            }
            Ok(Skip::AlreadyFinished) => None,
            Ok(Skip::InDelayedRange) => {
                return Err(request.refusal("the record is finished or waits for its delivery time; see `busbar why`"));
            }
            Err(error) => return Err(request.needs_reset(&format!("the committed state can't be read ({error})"))),
        };

        let mut response = SkipRecordResponse::default();
        response.skipped = committed.is_some();
        response.committed = committed.as_ref().unwrap_or(&current).offset.get();
        response.restarts_members = response.skipped && restarts_members;

        let replacement = committed.map(|committed| ReplaceCommit {
            group: request.group.clone(),
            key,
            expected: current.digest(),
            committed,
            force: request.force,
        });
        Ok(Plan { response, replacement, holder })
    }
}
