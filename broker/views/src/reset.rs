//! Plans and applies a reset of a group's offsets: to a position, to another group's progress, or to a saved one.

use std::collections::{BTreeMap, BTreeSet};

use busbar_client::{
    Admin, ClientError, GroupProgress, StartAt,
    internal::{self, Carried, LOOKUPS_AT_ONCE, LossWarning, Progress, progress},
};
use busbar_proto::{
    Offset, Reason, Refusal, TopicId,
    derived::ReplayTopic,
    limits,
    v1::{self, describe_group_response::Partition},
};
use bytes::Bytes;
use futures::{StreamExt as _, TryStreamExt as _, stream};
use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

use super::{
    carry::{self, Capacity},
    position::{future_warning, time_hint},
    text::printable,
    topics::topic_id_text,
};

/// How many partitions are asked for their offsets at once.
const LOOKUPS_MAX: usize = 16;

/// Where a reset takes the new offsets from.
#[derive(Debug)]
pub enum Target {
    Position(StartAt),
    /// The progress of another group.
    Group(String),
    Saved(Vec<SavedOffset>),
}

impl Target {
    /// Offsets alone can't tell: where nothing was published since a time, that time has the offset of `latest`.
    fn goes_back(&self) -> Option<bool> {
        match self {
            Self::Position(StartAt::Time(_)) => Some(true),
            // Nothing is stored below the earliest offset, so nothing can be kept.
            Self::Position(StartAt::Earliest | StartAt::Latest) => Some(false),
            Self::Position(StartAt::Offset(_)) | Self::Group(_) | Self::Saved(_) => None,
        }
    }
}

/// A partition of a group's description. The description's other keys are ignored.
#[derive(Debug, Deserialize, ToSchema)]
pub struct SavedOffset {
    topic: String,
    partition: u32,
    /// Null leaves the partition unchanged.
    committed: Option<u64>,
    /// For a warning if the topic was created again.
    topic_id: Option<String>,
    /// The records that are finished or scheduled. It is ignored if `committed` was changed.
    progress: Option<String>,
    /// With `lag` and `delayed`, tells whether the offset repeats finished records if `progress` is missing.
    high_watermark: Option<u64>,
    lag: Option<u64>,
    delayed: Option<u64>,
    /// A running group's progress, which needs no text.
    #[serde(skip)]
    carried: Option<Carried>,
}

/// What a source says about the records from its offset on.
enum Beyond {
    Known(Box<Carried>),
    /// Only an upper bound of the finished ones.
    Counted(u64),
    /// The description had no room for it.
    Unknown,
    /// Someone has changed the saved offset, and so means that offset alone.
    Edited,
}

impl SavedOffset {
    fn of(state: &Partition) -> Self {
        let carried = carry::of_description(state);
        Self {
            topic: state.topic.clone(),
            partition: state.partition,
            committed: state.committed.as_ref().map(|committed| committed.offset),
            topic_id: None,
            progress: if carried.is_some() { None } else { carry::text(state) },
            high_watermark: state.high_watermark,
            lag: GroupProgress::of(state).lag,
            delayed: Some(state.delayed),
            carried,
        }
    }

    fn beyond(&self) -> Result<Beyond, Refusal> {
        let committed = self.committed.unwrap_or(0);
        let Some(text) = &self.progress else {
            let known = self.carried.clone().map(|carried| Beyond::Known(Box::new(carried)));
            return Ok(known.unwrap_or_else(|| Beyond::Counted(self.finished_from(committed))));
        };

        let Some((described, carried)) = carry::parse(text) else {
            let Self { topic, partition, .. } = self;
            let message = format!("the saved progress of {topic:.249}/{partition} is damaged");
            return Err(Refusal::new(Reason::InvalidArgument, message));
        };
        if described != committed {
            return Ok(Beyond::Edited);
        }
        Ok(carried.map_or(Beyond::Unknown, |carried| Beyond::Known(Box::new(carried))))
    }

    /// The source's group and topic, if this is a partition of a replay topic in which replays wait.
    fn waiting_replays(&self) -> Option<ReplayTopic<'_>> {
        ReplayTopic::of(&self.topic).filter(|_| self.lag.max(self.delayed) > Some(0))
    }

    /// An upper bound of the records from `offset` on that the group had finished out of order.
    fn finished_from(&self, offset: u64) -> u64 {
        let unfinished = self.lag.map(|lag| lag.saturating_add(self.delayed.unwrap_or(0)));
        self.high_watermark.zip(unfinished).map_or(0, |(end, left)| end.saturating_sub(offset).saturating_sub(left))
    }
}

/// The partitions that a reset may change.
#[derive(Debug)]
pub struct Selection {
    /// Empty selects all topics but the replay topics.
    pub topics: BTreeSet<String>,
    pub partition: Option<u32>,
}

impl Selection {
    fn has(&self, topic: &str, partition: u32) -> bool {
        // Rewinding a replay topic repeats finished replays, so that must be asked for by name.
        let is_among_all = self.topics.is_empty() && ReplayTopic::of(topic).is_none();
        (is_among_all || self.topics.contains(topic)) && self.partition.is_none_or(|only| only == partition)
    }
}

/// The offsets that a reset sets.
#[derive(Debug, Default, Serialize, ToSchema)]
pub struct Reset {
    pub group: String,
    pub offsets: Vec<ResetOffset>,
    /// Whether the offsets are only planned.
    pub dry_run: bool,
    /// An upper bound of the unfinished records that the reset passes, such as scheduled jobs. The group won't get them.
    pub skipped: u64,
    /// About how many records the group has finished, and gets again.
    pub repeated: u64,
    /// What the reset discards, repeats or leaves out, for people.
    pub warnings: Vec<String>,
    /// What the group can't take over from the source, for people. With any, the reset needs `allow_data_loss`.
    pub losses: Vec<String>,
    /// Whether the caller accepts the `losses`.
    #[serde(skip)]
    pub allows_data_loss: bool,
    /// Whether the reset creates the group.
    pub new_group: bool,
    /// Whether the reset goes back, and so keeps unfinished records. `None` lets its offsets decide.
    #[serde(skip)]
    goes_back: Option<bool>,
    #[serde(skip)]
    capacity: Capacity,
}

#[derive(Debug, Serialize, Deserialize, ToSchema)]
pub struct ResetOffset {
    pub topic: String,
    pub partition: u32,
    pub offset: u64,
    #[serde(skip)]
    topic_id: Bytes,
    /// What is stored beside the offset.
    #[serde(skip)]
    state: Bytes,
}

impl Reset {
    /// Resolves the target in the selected partitions. Nothing is changed.
    ///
    /// # Errors
    /// No partition is selected, one does not have the offset, or its leader does not respond. For a position, the
    /// group must exist unless the selection names topics.
    pub async fn plan(admin: &Admin, group: &str, to: Target, selection: &Selection) -> Result<Self, ClientError> {
        Self::plan_confirmed(admin, group, to, selection, None).await
    }

    /// Like [`Self::plan`]. With the `confirmed` offsets of an earlier plan, it goes to those and to no others, although
    /// a target such as `latest` has moved on.
    ///
    /// # Errors
    /// As for [`Self::plan`], or a confirmed offset is not of this target.
    pub async fn plan_confirmed(
        admin: &Admin,
        group: &str,
        to: Target,
        selection: &Selection,
        confirmed: Option<&[ResetOffset]>,
    ) -> Result<Self, ClientError> {
        let mut reset = Self { group: group.to_owned(), dry_run: true, ..Self::default() };
        let mut current = match admin.describe_group(group).await {
            Err(error) if error.reason() == Some(Reason::UnknownGroup) => {
                if matches!(to, Target::Position(_)) && selection.topics.is_empty() {
                    let message = format!("there is no consumer group '{group}': to create it, name its topics");
                    return Err(Refusal::new(Reason::UnknownGroup, message).into());
                }
                reset.new_group = true;
                Vec::new()
            }
            described => {
                let described = described?;
                reset.goes_back = if described.can_rewind { to.goes_back() } else { Some(false) };
                reset.capacity = Capacity::of(&described);
                described.partitions
            }
        };
        let mut added = Vec::new();
        if let Target::Position(position) = &to {
            added = reset.new_partitions(admin, *position, &current, selection).await?;
        }
        current.retain(|state| selection.has(&state.topic, state.partition));
        if matches!(to, Target::Position(StartAt::Offset(_))) {
            reset.leave_out_unread(admin, &mut current).await?;
        }

        match to {
            Target::Position(position) => {
                let partitions = [current.as_slice(), added.as_slice()].concat();
                reset.plan_position(admin, position, &partitions).await?;
            }
            Target::Saved(saved) => reset.plan_saved(admin, saved, selection).await?,
            Target::Group(source) => {
                let described = admin.describe_group(source).await?;
                let saved: Vec<_> = described.partitions.iter().map(SavedOffset::of).collect();
                reset.plan_saved(admin, saved, selection).await?;
            }
        }

        if let Some(confirmed) = confirmed {
            reset.keep_confirmed(confirmed)?;
        }
        reset.require_resettable(&current)?;
        reset.compare(&current, selection);
        Ok(reset)
    }

    /// A target only moves forward, so an offset beyond the planned one can't be from an earlier plan.
    fn keep_confirmed(&mut self, confirmed: &[ResetOffset]) -> Result<(), Refusal> {
        let planned = std::mem::take(&mut self.offsets);
        let mut planned: BTreeMap<_, _> =
            planned.into_iter().map(|to| ((to.topic.clone(), to.partition), to)).collect();
        for ResetOffset { topic, partition, offset, .. } in confirmed {
            // A state holds only for its own offset.
            let is_reached = |to: &ResetOffset| *offset == to.offset || (*offset < to.offset && to.state.is_empty());
            let Some(to) = planned.remove(&(topic.clone(), *partition)).filter(is_reached) else {
                let message = format!("the reset does not reach {topic:.249}/{partition}/{offset}: repeat its dry run");
                return Err(Refusal::new(Reason::FailedPrecondition, message));
            };
            self.offsets.push(ResetOffset { offset: *offset, ..to });
        }
        Ok(())
    }

    /// The selected partitions of the named topics that the group does not have yet.
    async fn new_partitions(
        &mut self,
        admin: &Admin,
        to: StartAt,
        current: &[Partition],
        selection: &Selection,
    ) -> Result<Vec<Partition>, ClientError> {
        let descriptions = Vec::from_iter(selection.topics.iter().map(|topic| admin.describe_topic(topic.clone())));
        let descriptions = internal::all(LOOKUPS_AT_ONCE, descriptions).await;

        let mut lookups = Vec::new();
        for (topic, described) in selection.topics.iter().zip(descriptions) {
            let described = match described {
                // For a group that exists, `compare` warns of the name.
                Err(error) if error.reason() == Some(Reason::UnknownTopic) && !self.new_group => continue,
                described => described?,
            };
            let known: BTreeSet<u32> = current.iter().filter(|it| it.topic == *topic).map(|it| it.partition).collect();
            // An explicit offset is meant for the partitions that the group reads, as in `leave_out_unread`.
            if matches!(to, StartAt::Offset(_)) && !known.is_empty() && selection.partition.is_none() {
                continue;
            }
            if known.is_empty() && !self.new_group {
                self.warnings.push(format!(
                    "the group had no offset in topic {topic}, and now gets one in each selected partition"
                ));
            }

            let numbers = described.partitions.iter().map(|state| state.partition);
            let missing: Vec<u32> = numbers.filter(|it| !known.contains(it) && selection.has(topic, *it)).collect();
            let id = parse_topic_id(&described.id)?;
            lookups.extend(missing.into_iter().map(|number| unread_partition(admin, topic, id, number)));
        }
        stream::iter(lookups).buffered(LOOKUPS_MAX).try_collect().await
    }

    /// Refuses what the coordinator would refuse, so that a dry run does not promise it.
    fn require_resettable(&self, current: &[Partition]) -> Result<(), Refusal> {
        let is_planned = |state: &Partition| {
            self.offsets.iter().any(|to| to.partition == state.partition && to.topic == state.topic)
        };
        if current.iter().any(|state| GroupProgress::of(state).has_stored_offsets && is_planned(state)) {
            let message = format!(
                "group '{}' takes its offsets from the application's database, so a reset would have no effect: stop \
                 the members, and change the offsets there. If the group no longer uses the database, delete the group \
                 first",
                self.group
            );
            return Err(Refusal::new(Reason::FailedPrecondition, message));
        }
        Ok(())
    }

    /// Removes the partitions in which a Kafka group has neither an offset nor a member, unless no others are selected.
    /// An explicit offset is meant for the partitions that the group reads. Elsewhere it would skip unrelated records.
    async fn leave_out_unread(&mut self, admin: &Admin, current: &mut Vec<Partition>) -> Result<(), ClientError> {
        let is_read = |state: &Partition| state.committed.is_some() || state.member_id != 0;
        let selected = current.len();
        let unread = current.iter().filter(|state| !is_read(state)).count();
        if unread == 0 || unread == selected {
            return Ok(());
        }

        let kafka = admin.describe_kafka_group(self.group.as_str()).await?;
        if kafka.is_some() {
            current.retain(is_read);
            self.warnings.push(format!(
                "the reset leaves out {unread} of {selected} partitions, where the group has no offset; to reset one, \
                 name its topic and partition"
            ));
        }
        Ok(())
    }

    async fn plan_position(&mut self, admin: &Admin, to: StartAt, current: &[Partition]) -> Result<(), ClientError> {
        if current.is_empty() {
            let message = format!("group {} reads no such partition; `busbar group describe` lists them", self.group);
            return Err(Refusal::new(Reason::UnknownPartition, message).into());
        }

        let lookups: Vec<_> = current.iter().map(|state| resolve(admin, to, state.clone())).collect();
        self.offsets = stream::iter(lookups).buffered(LOOKUPS_MAX).try_collect().await?;

        match to {
            StartAt::Offset(offset) if offset > 0 && current.len() > 1 => self.warnings.push(format!(
                "offset {offset} is a different record in each of {} partitions; name one partition, or a time",
                current.len()
            )),
            _ => self.warnings.extend(future_warning(to).map(str::to_owned)),
        }
        Ok(())
    }

    /// Plans a reset to the progress of a *source*: another group, or a saved description of a group.
    async fn plan_saved(
        &mut self,
        admin: &Admin,
        mut saved: Vec<SavedOffset>,
        selection: &Selection,
    ) -> Result<(), ClientError> {
        self.check_replays(&saved, selection);
        saved.retain(|entry| selection.has(&entry.topic, entry.partition));
        let selected = saved.len();
        saved.retain(|entry| entry.committed.is_some());
        check_saved(&saved)?;
        if saved.len() < selected {
            let partitions = selected - saved.len();
            self.warnings.push(format!("the source has committed nothing in {partitions} of {selected} partitions"));
        }

        // Look up each topic once, and then check each offset against its partition's log.
        let mut names = BTreeSet::new();
        let firsts = Vec::from_iter(saved.iter().filter(|entry| names.insert(entry.topic.clone())));
        let descriptions = Vec::from_iter(firsts.iter().map(|entry| admin.describe_topic(entry.topic.clone())));
        let descriptions = internal::try_all(LOOKUPS_AT_ONCE, descriptions).await?;
        let mut topics: BTreeMap<String, TopicId> = BTreeMap::new();
        for (entry, described) in firsts.into_iter().zip(descriptions) {
            topics.insert(entry.topic.clone(), self.check_topic(entry, &described.id)?);
        }

        let lookups = Vec::from_iter(saved.iter().map(|entry| resolve_saved(admin, topics[&entry.topic], entry)));
        let resolved: Vec<_> = stream::iter(lookups).buffered(LOOKUPS_MAX).try_collect().await?;
        // A source's progress replaces the group's own, so nothing stays unfinished that the source has finished. An
        // offset that someone has written is no such progress, and may go back like any other.
        if resolved.iter().all(|it| matches!(it.beyond, Beyond::Known(_) | Beyond::Unknown)) {
            self.goes_back = Some(false);
        }
        self.take_over(&saved, resolved);
        Ok(())
    }

    /// A replay is a record in a topic of its own group, so no other group can take it over.
    fn check_replays(&mut self, saved: &[SavedOffset], selection: &Selection) {
        let mut stranded = BTreeSet::new();
        for entry in saved {
            let Some(ReplayTopic { origin, group }) = entry.waiting_replays() else { continue };
            if group != self.group && selection.has(origin, entry.partition) {
                stranded.insert([group, origin].map(printable));
            }
        }
        for [source, origin] in stranded {
            let group = printable(&self.group);
            self.losses.push(format!(
                "group {source} has waiting replays of {origin}, which group {group} would not get: run it first"
            ));
        }
    }

    /// Plans the offsets with their states, and notes what the group will miss or repeat, compared with the source.
    /// `resolved` is in the order of `saved`.
    fn take_over(&mut self, saved: &[SavedOffset], resolved: Vec<Resolved>) {
        let mut removed = 0_u64;
        let mut not_saved = 0_u64;
        let mut not_stored = 0_u64;
        let mut is_unknown = false;
        for (entry, Resolved { mut to, beyond, removed: removed_here }) in saved.iter().zip(resolved) {
            removed = removed.saturating_add(removed_here);
            match beyond {
                Beyond::Known(carried) => match self.capacity.state_of(&carried) {
                    Some(state) => to.state = state,
                    None => {
                        not_stored = not_stored.saturating_add(carried.progress().finished_from(Offset::new(to.offset)))
                    }
                },
                Beyond::Counted(records) => not_saved = not_saved.saturating_add(records),
                Beyond::Unknown => is_unknown = true,
                Beyond::Edited => self.warnings.push(format!(
                    "the offset of {}/{} was changed in the file, so the group gets all records from there on",
                    entry.topic, entry.partition
                )),
            }
            self.offsets.push(to);
        }

        if removed > 0 {
            self.warnings.push(format!(
                "up to {removed} records after the source's offsets are deleted; the group starts after them"
            ));
        }
        let group = self.group.as_str();
        self.losses.extend((not_saved > 0).then(|| carry::repeats("only offsets were saved", group, not_saved)));
        self.losses.extend((not_stored > 0).then(|| self.capacity.loss(group, not_stored)));
        self.losses.extend(is_unknown.then(|| carry::unknown_progress(group)));
    }

    /// Parses the current `id` of a saved offset's topic, and warns if the offset is from another topic.
    fn check_topic(&mut self, saved: &SavedOffset, id: &[u8]) -> Result<TopicId, ClientError> {
        if saved.topic_id.as_ref().is_some_and(|saved_id| *saved_id != topic_id_text(id)) {
            self.warnings.push(format!(
                "the offsets were saved for another topic named {}; unless this one is a copy, reset to a time instead",
                saved.topic
            ));
        }
        parse_topic_id(id)
    }

    /// Compares the new offsets with the group's `current` partitions, and warns of what is skipped or left out.
    fn compare(&mut self, current: &[Partition], selection: &Selection) {
        let planned: BTreeMap<_, _> = self.offsets.iter().map(|to| ((to.topic.as_str(), to.partition), to)).collect();
        let targets = current.iter().filter_map(|it| Some((it, *planned.get(&(it.topic.as_str(), it.partition))?)));
        let targets = Vec::from_iter(targets);
        let unchanged = current.len() - targets.len();
        let Effects { repeated, skipped, kept } = Effects::of(&targets, self.goes_back);
        self.repeated = repeated;
        self.skipped = skipped;

        if kept > 0 {
            self.warnings.push(format!(
                "the group keeps up to {kept} scheduled or waiting records below the new offsets; a reset to latest \
                 would skip them"
            ));
        }
        if self.skipped > 0 {
            self.warnings.push(LossWarning::Reset { group: &self.group, records: self.skipped }.to_string());
        }
        if unchanged > 0 {
            self.warnings
                .push(format!("the group keeps its position in {unchanged} of its partitions, which the source lacks"));
        }

        let planned_topics: BTreeSet<&str> = planned.keys().map(|(topic, _)| *topic).collect();
        for topic in selection.topics.iter().filter(|topic| !planned_topics.contains(topic.as_str())) {
            self.warnings
                .push(format!("nothing is reset in topic {topic}; `busbar group describe` lists a group's topics"));
        }
    }

    /// Sets all the offsets, or none.
    ///
    /// # Errors
    /// `WOULD_LOSE_DATA` for losses that are not accepted; the errors of [`Admin::create_group`] and [`Admin::reset_group`].
    pub async fn apply(&mut self, admin: &Admin, force: bool) -> Result<(), ClientError> {
        if !self.allows_data_loss {
            carry::refuse(&self.losses)?;
        }
        if self.new_group {
            admin.create_group(&self.group).await?;
        }

        let entry = |to: &ResetOffset| v1::reset_group_request::Entry {
            topic_id: to.topic_id.clone(),
            partition: to.partition,
            offset: to.offset,
        };
        let entries = self.offsets.iter().map(entry).collect();
        let group = self.group.clone();
        let states = self.offsets.iter().map(|to| to.state.clone()).collect();
        let request = v1::ResetGroupRequest { group, entries, force, goes_back: self.goes_back, states, direct: false };
        carry::store(admin, request, self.allows_data_loss).await?;
        self.dry_run = false;
        Ok(())
    }
}

/// What a reset does to the records of the partitions that the group has.
#[derive(Debug, Default)]
struct Effects {
    repeated: u64,
    skipped: u64,
    /// The unfinished records that stay below the new offsets.
    kept: u64,
}

impl Effects {
    fn of(targets: &[(&Partition, &ResetOffset)], goes_back: Option<bool>) -> Self {
        let moves = Vec::from_iter(targets.iter().map(|(it, to)| (Progress::described(it), Offset::new(to.offset))));
        let goes_back = progress::goes_back(moves.iter().map(|(current, offset)| (current, *offset)), goes_back);

        let mut effects = Self::default();
        for ((partition, to), (current, offset)) in targets.iter().zip(moves) {
            let next =
                if to.state.is_empty() { current.reset_to(offset, goes_back) } else { Progress::of(offset, &to.state) };
            let start = Offset::new(partition.log_start.unwrap_or(0));
            let stored = start..Offset::new(partition.high_watermark.unwrap_or(u64::MAX));
            let change = current.change_to(&next, &stored);
            effects.repeated = effects.repeated.saturating_add(change.repeated);
            effects.skipped = effects.skipped.saturating_add(change.skipped);
            effects.kept = effects.kept.saturating_add(next.unfinished_within(start, offset));
        }
        effects
    }
}

/// A saved partition, fitted to its log.
struct Resolved {
    to: ResetOffset,
    beyond: Beyond,
    /// The unfinished records that the log no longer has.
    removed: u64,
}

fn check_saved(saved: &[SavedOffset]) -> Result<(), Refusal> {
    let distinct: BTreeSet<_> = saved.iter().map(|entry| (&entry.topic, entry.partition)).collect();
    let message = if saved.is_empty() {
        "the source has no committed offset in the selected partitions".to_owned()
    } else if saved.len() > limits::GROUP_PARTITIONS_MAX {
        format!("a group may have at most {} partitions", limits::GROUP_PARTITIONS_MAX)
    } else if distinct.len() < saved.len() {
        "the source lists a partition twice".to_owned()
    } else {
        return Ok(());
    };
    Err(Refusal::new(Reason::InvalidArgument, message))
}

fn parse_topic_id(bytes: &[u8]) -> Result<TopicId, ClientError> {
    TopicId::from_slice(bytes).ok_or_else(|| ClientError::Protocol("the response has no valid topic id".to_owned()))
}

/// Describes a partition in which the group has no offset.
async fn unread_partition(admin: &Admin, topic: &str, id: TopicId, partition: u32) -> Result<Partition, ClientError> {
    let bounds = admin.transactions().stable_offsets(id, partition, None).await?;
    Ok(Partition {
        topic_id: Bytes::copy_from_slice(id.as_bytes()),
        topic: topic.to_owned(),
        partition,
        log_start: Some(bounds.log_start),
        high_watermark: Some(bounds.high_watermark),
        ..Partition::default()
    })
}

/// Raises a saved progress to the log's start. One beyond the end is refused, because it would skip future records.
async fn resolve_saved(admin: &Admin, id: TopicId, saved: &SavedOffset) -> Result<Resolved, ClientError> {
    let topic = saved.topic.clone();
    let partition = saved.partition;
    let mut beyond = saved.beyond()?;
    let bounds = admin.transactions().stable_offsets(id, partition, None).await?;
    let log_start = Offset::new(bounds.log_start);

    let committed = Offset::new(saved.committed.unwrap_or(0));
    let mut removed = log_start.distance_from(committed);
    let mut progress = Progress::at(committed.max(log_start));
    if let Beyond::Known(carried) = &mut beyond {
        removed = carried.progress().unfinished_within(committed, log_start);
        **carried = std::mem::take(&mut **carried).starting_at(log_start);
        progress = carried.progress().clone();
    }

    if progress.read_end().get() > bounds.high_watermark {
        let message = format!(
            "{topic}/{partition} has no offset {}: it ends at {}",
            progress.read_end().get(),
            bounds.high_watermark
        );
        return Err(Refusal::new(Reason::OffsetOutOfRange, message).into());
    }
    let topic_id = Bytes::copy_from_slice(id.as_bytes());
    let to = ResetOffset { topic, partition, offset: progress.offset().get(), topic_id, state: Bytes::new() };
    Ok(Resolved { to, beyond, removed })
}

/// The offset of `position` in one partition. An explicit offset outside the log is refused, and a time is clamped.
async fn resolve(admin: &Admin, position: StartAt, state: Partition) -> Result<ResetOffset, ClientError> {
    let Partition { topic_id, topic, partition, log_start, high_watermark, .. } = state;
    let silent =
        || Refusal::new(Reason::NoLeader, format!("the leader of {topic}/{partition} does not respond: try again"));
    let (start, end) = log_start.zip(high_watermark).ok_or_else(silent)?;
    let id = parse_topic_id(&topic_id)?;

    let offset = match position {
        StartAt::Earliest => start,
        StartAt::Latest => admin.transactions().stable_offsets(id, partition, None).await?.last_stable_offset,
        StartAt::Offset(offset) if (start..=end).contains(&offset) => offset,
        StartAt::Offset(offset) => {
            let advice = time_hint(offset).unwrap_or_else(|| "name one topic and partition".to_owned());
            let message = format!("{topic}/{partition} has no offset {offset}: it holds {start} to {end}; {advice}");
            return Err(Refusal::new(Reason::OffsetOutOfRange, message).into());
        }
        StartAt::Time(time_ms) => admin.offset_at(id, partition, time_ms).await?.min(end).max(start),
    };
    Ok(ResetOffset { topic, partition, offset, topic_id, state: Bytes::new() })
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn a_saved_description_counts_its_lag_and_its_delayed_records_as_unfinished() {
        let mut described = json!({"topic": "t", "partition": 0, "committed": 2, "high_watermark": 10, "lag": 3});
        assert_eq!(SavedOffset::deserialize(&described).unwrap().finished_from(2), 5);

        described["delayed"] = json!(4);
        assert_eq!(SavedOffset::deserialize(&described).unwrap().finished_from(2), 1);
    }
}
