//! Finds out what has become of one record. A query asks the partition's leader whether the record exists, asks each
//! consumer group for the record's state, and then searches the dead letters of the groups that have finished the
//! record. If a dead letter was replayed to its group, the query goes on to that replay.

use std::{collections::BTreeMap, ops::Range, sync::Arc, time::Duration};

use busbar_delivery::{
    queue_settings::{DEAD_LETTER_TOPIC, DEFAULT_DEAD_LETTER_TOPIC, dead_letter_topic},
    state::State,
    times::Times,
    window::inspect_commit,
};
use busbar_proto::{
    NodeId, Offset, PartitionId, Reason, Refusal, TopicId,
    derived::{DerivedTopic, ReplayTopic},
    ops::{InspectRecordRequest, InspectRecordResponse, OffsetVisibility},
    policy::PolicyRef,
    v1::{self, describe_group_response::Partition},
};
use futures::{StreamExt, future::BoxFuture, stream};

use super::{
    dead_letters::Search,
    explain::{StoredRecord, explain, explain_kafka, explain_loss},
    report::{DeliveryState, GroupDelivery, RecordOwner, RecordPresence, RecordReport},
};
use crate::{
    admin::Admin,
    cluster::{Call, Cluster, Repeat, rpc::Rpc as _},
    consumer::{ConsumedRecord, Consumer, ConsumerBuilder, OnLoss, StartAt},
    error::ClientError,
    keys,
    patterns::dead_letters::find_replay,
    queue::Queue,
};

const GROUPS_MAX: usize = 256;
const CONCURRENT_GROUPS_MAX: usize = 16;
const DEAD_LETTER_TOPICS_MAX: usize = 8;
/// The timeout for reading the record, and for an answer from its owner.
const STEP_TIMEOUT: Duration = Duration::from_secs(3);

/// A question about one record; see [`Admin::why`].
///
/// The member that owns the record's partition gives the live state, or in a queue the partition's leader.
/// For a group without members, or an owner that does not answer, the state is that of the last commit. The caller
/// needs the right to the groups, and for reasons and dead letters the right to read the topic.
///
/// ```no_run
/// # async fn example(client: busbar_client::Client) -> Result<(), busbar_client::ClientError> {
/// for delivery in client.admin().why("orders", 3, 4711).run().await?.groups {
///     println!("{}: {:?}: {}", delivery.group, delivery.state, delivery.detail);
/// }
/// # Ok(()) }
/// ```
#[derive(Clone, Debug)]
#[must_use = "a query does nothing until run() is called"]
pub struct RecordQuery {
    cluster: Arc<Cluster>,
    topic: String,
    partition: u32,
    offset: u64,
    group: Option<String>,
    dead_letter_topic: Option<String>,
}

/// A group's answer, and where its owner stores dead letters.
type Answer = (GroupDelivery, Option<String>);

impl RecordQuery {
    pub(crate) fn new(cluster: Arc<Cluster>, topic: String, partition: u32, offset: u64) -> Self {
        Self { cluster, topic, partition, offset, group: None, dead_letter_topic: None }
    }

    /// Asks only this group. Default: all groups that read the topic, up to 256.
    pub fn group(mut self, group: impl Into<String>) -> Self {
        self.group = Some(group.into());
        self
    }

    /// Searches this topic for dead letters. Default: the one that the partition's owner names, or `<topic>.dlq`.
    pub fn dead_letter_topic(mut self, topic: impl Into<String>) -> Self {
        self.dead_letter_topic = Some(topic.into());
        self
    }

    /// Runs the query.
    ///
    /// # Errors
    /// The topic or the partition does not exist, the chosen group does not exist or does not read the topic, the
    /// caller may not see them, or no broker responds.
    pub async fn run(self) -> Result<RecordReport, ClientError> {
        self.query().await
    }

    fn query(self) -> BoxFuture<'static, Result<RecordReport, ClientError>> {
        Box::pin(async move {
            let (topic_id, has_timers, offsets) = self.describe().await?;
            let presence = match &offsets {
                None => RecordPresence::Unknown,
                Some(offsets) if self.offset >= offsets.end => RecordPresence::NoSuchOffset,
                Some(offsets) if self.offset < offsets.start => RecordPresence::RemovedByRetention,
                Some(_) => RecordPresence::Stored,
            };

            let mut report = RecordReport { presence, offsets, held_by: None, groups: Vec::new(), unknown: Vec::new() };
            if presence == RecordPresence::Stored {
                self.check_transactions(topic_id, &mut report).await;
            }
            if !report.presence.is_for_groups() {
                return Ok(report);
            }

            let record = self.read_record(has_timers.then_some(topic_id), &mut report).await;
            let answers = match &self.group {
                Some(group) => vec![self.ask(group.clone(), &record).await?],
                None => self.ask_all(&record, &mut report.unknown).await?,
            };
            report.groups = self.with_dead_letters(answers, &record).await;
            Ok(report)
        })
    }

    fn admin(&self) -> Admin {
        Admin::new(self.cluster.clone())
    }

    /// The topic's id, whether it has timers, and the partition's offsets.
    async fn describe(&self) -> Result<(TopicId, bool, Option<Range<u64>>), ClientError> {
        let Self { topic, partition, .. } = self;
        let v1::DescribeTopicResponse { id, partitions, config, key_index, .. } =
            self.admin().describe_topic(topic).await?;
        let is_compacted = matches!(config.unwrap_or_default().cleanup(), v1::Cleanup::Compact | v1::Cleanup::Both);
        let id =
            TopicId::from_slice(&id).ok_or_else(|| ClientError::Protocol("the topic has no valid id".to_owned()))?;
        let Some(state) = partitions.iter().find(|state| state.partition == *partition) else {
            let last = partitions.len().saturating_sub(1);
            let message = format!("topic '{topic}' has no partition {partition}; its partitions are 0 to {last}");
            return Err(Refusal::new(Reason::UnknownPartition, message).into());
        };
        Ok((id, key_index && is_compacted, (state.leader != 0).then_some(state.log_start..state.high_watermark)))
    }

    /// Asks the leader whether a transaction hides the offset. A read could not tell that from compaction.
    async fn check_transactions(&self, topic_id: TopicId, report: &mut RecordReport) {
        match self.admin().transactions().stable_offsets(topic_id, self.partition, Some(self.offset)).await {
            Ok(stable) => match stable.visibility() {
                OffsetVisibility::Aborted => report.presence = RecordPresence::Aborted,
                OffsetVisibility::Marker => report.presence = RecordPresence::Marker,
                OffsetVisibility::Unstable => {
                    report.presence = RecordPresence::HeldBack;
                    report.held_by = stable.open.into_iter().next();
                }
                _ => {}
            },
            Err(error) => report.unknown.push(format!("it is not known whether a transaction hides it: {error}")),
        }
    }

    /// Reads the record for its times, and to see whether compaction has removed it. `with_timers` is the topic's
    /// id, if the topic has timers.
    async fn read_record(&self, with_timers: Option<TopicId>, report: &mut RecordReport) -> StoredRecord {
        let now_ms = self.cluster.time_ms_unless_wrong();
        let mut stored = StoredRecord::unread(report.presence, now_ms);
        if report.presence != RecordPresence::Stored {
            return stored;
        }

        let read = crate::time::timeout(STEP_TIMEOUT, self.first_record()).await;
        match read.unwrap_or_else(|_| Err(format!("nothing arrived within {STEP_TIMEOUT:?}"))) {
            Ok((Some(record), _)) if record.offset() == self.offset => {
                stored.timestamp_ms = Some(record.timestamp_ms());
                stored.due_ms = Times::read(|name| record.header(name).map(AsRef::as_ref)).0.waits_until();
                if let Some(topic_id) = with_timers.filter(|_| stored.due_ms.is_some()) {
                    match self.is_replaced(topic_id, &record).await {
                        Ok(is_replaced) => stored.is_replaced = is_replaced,
                        Err(cause) => report.unknown.push(format!("the timer may be cancelled: {cause}")),
                    }
                }
            }
            Ok((_, 0)) => stored.presence = RecordPresence::RemovedByCompaction,
            Ok(_) => stored.presence = RecordPresence::RemovedByRetention,
            Err(cause) => report.unknown.push(format!("the record's delivery time is not known: {cause}")),
        }

        report.presence = stored.presence;
        stored
    }

    /// Whether a later record with its key has replaced or cancelled a timer.
    async fn is_replaced(&self, topic_id: TopicId, timer: &ConsumedRecord) -> Result<bool, String> {
        let key = timer.key().cloned().unwrap_or_default();
        let reading = keys::versions(&self.cluster, topic_id, PartitionId::new(self.partition), vec![key]);
        let read = crate::time::timeout(STEP_TIMEOUT, reading).await.map_err(|_| "the key index did not respond")?;
        let version = read.map_err(|error| error.to_string())?.offsets.pop().flatten();
        Ok(!keys::is_last(timer, version))
    }

    /// The first record from the offset on, and how many records before that one retention has just removed. There is
    /// none if the partition's last records are erased.
    async fn first_record(&self) -> Result<(Option<ConsumedRecord>, u64), String> {
        let builder = ConsumerBuilder::new(self.cluster.clone(), self.topic.clone()).partitions([self.partition]);
        let builder = builder.from(StartAt::Offset(self.offset)).on_loss(OnLoss::Earliest).credit_bytes(1);
        let mut consumer = builder.build().await.map_err(|error| error.to_string())?;
        let has_passed =
            |consumer: &Consumer| consumer.positions().get(&self.partition).is_some_and(|next| *next > self.offset);
        let record = consumer.next_unless(has_passed).await.map_err(|error| error.to_string())?;
        Ok((record, consumer.skipped()))
    }

    async fn ask_all(&self, record: &StoredRecord, unknown: &mut Vec<String>) -> Result<Vec<Answer>, ClientError> {
        let v1::ListGroupsResponse { groups, unanswered_shards } = self.admin().list_groups().await?;
        if !unanswered_shards.is_empty() {
            unknown
                .push(format!("the groups of shards {unanswered_shards:?} are missing: their leaders did not respond"));
        }

        let reading = groups.into_iter().filter(|group| group.topics.contains(&self.topic));
        let mut groups: Vec<String> = reading.map(|group| group.group).collect();
        if groups.len() > GROUPS_MAX {
            unknown.push(format!("only {GROUPS_MAX} of {} groups were asked: name one", groups.len()));
            groups.truncate(GROUPS_MAX);
        }

        let ask = |group: String| async move {
            let failed = |error: ClientError| {
                (GroupDelivery { group: group.clone(), detail: error.to_string(), ..GroupDelivery::default() }, None)
            };
            self.ask(group.clone(), record).await.unwrap_or_else(failed)
        };
        Ok(stream::iter(groups).map(ask).buffered(CONCURRENT_GROUPS_MAX).collect().await)
    }

    async fn ask(&self, group: String, record: &StoredRecord) -> Result<Answer, ClientError> {
        let (mut delivery, dead_letter_topic) = self.find_state(group, record).await?;
        if matches!(delivery.state, DeliveryState::Waiting | DeliveryState::Unknown) {
            self.add_pause(&mut delivery).await;
        }
        Ok((delivery, dead_letter_topic))
    }

    /// Names the group's pause. Only the coordinator can tell, because a paused group may have no members.
    async fn add_pause(&self, delivery: &mut GroupDelivery) {
        let admin = self.admin();
        let described = crate::time::timeout(STEP_TIMEOUT, admin.describe_canary(delivery.group.clone())).await;
        let described = match described {
            Ok(Ok(described)) => described,
            // The in-memory broker does not support the call, and has no pauses.
            Ok(Err(error)) if error.reason() == Some(Reason::FailedPrecondition) => return,
            Ok(Err(_)) | Err(_) => {
                delivery.unknown.push("the group may be paused: its coordinator did not answer".to_owned());
                return;
            }
        };
        let Some(pause) = described.pause.filter(|pause| !pause.is_kafka_group) else { return };

        delivery.detail = format!("the group is paused; {}", delivery.detail);
        if delivery.owner.as_ref().is_some_and(|owner| pause.unconfirmed_members.contains(&owner.member_id)) {
            delivery.unknown.push("the partition's owner has not confirmed the pause, and may deliver it".to_owned());
        }
        delivery.policy = Some(PolicyRef::new(pause.policy, pause.policy_version));
    }

    /// Finds the record's state in one group. The live answer of the owner, or of a queue's leader, is preferred.
    /// Without a live answer, the state comes from the group's last commit.
    async fn find_state(&self, group: String, record: &StoredRecord) -> Result<Answer, ClientError> {
        let described = self.admin().describe_group(&group).await?;
        if !described.partitions.iter().any(|partition| partition.topic == self.topic) {
            let message = format!("group '{group}' does not read topic '{}'", self.topic);
            return Err(Refusal::new(Reason::InvalidArgument, message).into());
        }

        let is_wanted = |partition: &&Partition| partition.topic == self.topic && partition.partition == self.partition;
        let partition = described.partitions.iter().find(is_wanted).cloned().unwrap_or_default();
        let mut delivery =
            GroupDelivery { group, owner: owner(&described, partition.member_id), ..GroupDelivery::default() };

        // The description does not say whether the group is a queue, whose partitions have no owners.
        let answer = self.ask_owner(&described).await;
        delivery.is_queue = match &answer {
            Ok(response) => response.is_queue,
            Err(_) if delivery.owner.is_some() => false,
            Err(_) => Queue::new(self.cluster.clone(), described.group.clone()).describe().await.is_ok(),
        };

        let cause = match answer {
            Ok(InspectRecordResponse { member_id, inspection: Some(mut inspection), .. }) => {
                delivery.is_live = true;
                delivery.owner = owner(&described, member_id);
                let dead_letter_topic = inspection.dead_letter_topic.take();
                explain(&mut delivery, inspection, record);
                explain_loss(&mut delivery, &partition, Offset::new(self.offset));
                return Ok((delivery, dead_letter_topic));
            }
            Ok(_) => describe_silence(&delivery).to_owned(),
            Err(cause) => cause,
        };

        // There is no live answer, so fall back to the last commit.
        let was_answer_expected = delivery.owner.is_some() || delivery.is_queue;
        if was_answer_expected {
            delivery.unknown.push(format!("this is the state of the last commit: {cause}"));
        }

        if delivery.is_queue {
            self.explain_commit(&mut delivery, &partition, record);
            let dead_letter_topic = self.queue_dead_letter_topic(described.group).await;
            return Ok((delivery, dead_letter_topic));
        }

        match self.admin().describe_kafka_group(&described.group).await {
            Ok(Some(kafka)) => explain_kafka(&mut delivery, (&kafka, &partition), self.offset, record),
            _ => self.explain_commit(&mut delivery, &partition, record),
        }
        explain_loss(&mut delivery, &partition, Offset::new(self.offset));

        let is_left_unassigned = delivery.owner.is_none() && !described.members.is_empty();
        if is_left_unassigned && delivery.state == DeliveryState::Waiting {
            self.add_canary(&mut delivery, &described).await;
        }
        Ok((delivery, None))
    }

    /// Where a queue stores this topic's dead letters; `None` if the queue's settings can't be read.
    async fn queue_dead_letter_topic(&self, queue: String) -> Option<String> {
        let setting = Queue::new(self.cluster.clone(), queue).setting(DEAD_LETTER_TOPIC).await.ok()?;
        let template = setting.as_deref().unwrap_or(DEFAULT_DEAD_LETTER_TOPIC);
        Some(dead_letter_topic(template, &self.topic).unwrap_or_default())
    }

    /// Names the group's canary if that is why the partition has no owner. A *canary* is a version of the members that
    /// gets only a share of the partitions, so the rest stay unassigned while no other version reads the topic.
    async fn add_canary(&self, delivery: &mut GroupDelivery, described: &v1::DescribeGroupResponse) {
        let Ok(versions) = self.admin().describe_canary(&described.group).await else { return };
        let Some(canary) = versions.canary else { return };
        if canary.topics_without_stable_members.contains(&self.topic) {
            delivery.detail += &format!(": the canary {}", canary.summary);
            delivery.policy = Some(PolicyRef::new(canary.policy, canary.policy_version));
        }
    }

    /// Returns the coordinator's response, or why there is none.
    async fn ask_owner(&self, described: &v1::DescribeGroupResponse) -> Result<InspectRecordResponse, String> {
        let address = self.cluster.address_of(NodeId::new(described.leader));
        let address = address.ok_or("the address of the group's coordinator is not known")?;
        let mut request = InspectRecordRequest::default();
        request.group = described.group.clone();
        request.topic = self.topic.clone();
        request.partition = self.partition;
        request.offset = self.offset;

        let send = |channel| request.send(channel);
        let call = Call { what: "ask the partition's owner", repeat: Repeat::Safe, timeout: STEP_TIMEOUT };
        self.cluster.call_at(call, &address, send).await.map_err(|error| error.to_string())
    }

    /// Fills in `delivery` from the group's last commit. If the description has left out the commit's state, only
    /// offsets below the committed offset can be explained.
    fn explain_commit(&self, delivery: &mut GroupDelivery, partition: &Partition, record: &StoredRecord) {
        let Some(committed) = &partition.committed else {
            delivery.state = DeliveryState::Waiting;
            "the group has not started its partition, and may start behind it".clone_into(&mut delivery.detail);
            return;
        };

        let inspection = inspect_commit(committed, Offset::new(self.offset), delivery.owner.is_some());
        match inspection.filter(|_| !partition.is_state_left_out || self.offset < committed.offset) {
            Some(inspection) => explain(delivery, inspection, record),
            None => "the group's committed state can't be read".clone_into(&mut delivery.detail),
        }

        // A member that keeps crashing can't be asked, so only the commit names the poison candidate.
        if !delivery.is_queue
            && matches!(delivery.state, DeliveryState::Waiting | DeliveryState::Unknown)
            && let Ok(state) = State::decode(Offset::new(committed.offset), &committed.state)
            && let Some(isolated) = state.solo_offset()
        {
            delivery.detail += &format!("; after repeated crashes, offset {isolated} was being tried alone");
        }
    }

    /// Searches the dead letters of each group that reports the record as done, because a group also counts a dead
    /// letter as done.
    async fn with_dead_letters(&self, answers: Vec<Answer>, record: &StoredRecord) -> Vec<GroupDelivery> {
        let mut searches = BTreeMap::new();
        let mut deliveries = Vec::new();
        for (mut delivery, owners_topic) in answers {
            let named = self.dead_letter_topic.clone().or(owners_topic);
            let topic = named
                .clone()
                .filter(|name| !name.is_empty())
                .unwrap_or_else(|| DerivedTopic::dead_letters_of(&self.topic));
            if delivery.state == DeliveryState::Done {
                if !searches.contains_key(&topic) && searches.len() < DEAD_LETTER_TOPICS_MAX {
                    searches.insert(topic.clone(), self.search(&topic, record).await);
                }
                match searches.get(&topic) {
                    Some(search) => search.apply(&mut delivery, named.as_deref()),
                    None => delivery.unknown.push(format!("it may be a dead letter: {topic} was not searched")),
                }
            }
            if let Err(cause) = self.follow_replay(&mut delivery, record.now_ms).await {
                delivery.unknown.push(format!("the state of a replay to the group is not known: {cause}"));
            }
            deliveries.push(delivery);
        }
        deliveries
    }

    /// If the record's newest dead letter was replayed to its group, replaces the state with that of the replay.
    async fn follow_replay(&self, delivery: &mut GroupDelivery, now_ms: i64) -> Result<(), String> {
        let Some(letter) = delivery.dead_letter.clone().filter(|letter| letter.replayed) else { return Ok(()) };
        let Ok(topic) = ReplayTopic { origin: &self.topic, group: &delivery.group }.name() else { return Ok(()) };

        let original = (self.partition, self.offset);
        let search = find_replay(&self.cluster, topic.as_str(), original, (letter.partition, letter.offset));
        let found = crate::time::timeout(STEP_TIMEOUT, search).await.map_err(|_| "its search took too long")?;
        let Some(offset) = found.map_err(|error| error.to_string())? else { return Ok(()) };

        let query = Self::new(self.cluster.clone(), topic.to_string(), self.partition, offset);
        let stored = StoredRecord::unread(RecordPresence::Stored, now_ms);
        let (replay, _) = query.ask(delivery.group.clone(), &stored).await.map_err(|error| error.to_string())?;
        let detail = format!(
            "its dead letter {letter} was replayed to the group as {topic}/{}/{offset}: {}",
            self.partition, replay.detail
        );
        *delivery = GroupDelivery { detail, dead_letter: Some(letter), replay_offset: Some(offset), ..replay };
        Ok(())
    }

    async fn search(&self, topic: &str, record: &StoredRecord) -> Search {
        Search::run(&self.cluster, topic, |letter| {
            // The offset may have had another record before a restore, or in an earlier topic of a letter without an id.
            let is_same = letter.timestamp_ms.zip(record.timestamp_ms).is_none_or(|(one, other)| one == other);
            let is_from_topic = letter.topic == self.topic && !letter.is_topic_deleted;
            (letter.partition, letter.offset) == (self.partition, self.offset) && is_from_topic && is_same
        })
        .await
    }
}

/// Why the coordinator's response may lack a live answer.
fn describe_silence(delivery: &GroupDelivery) -> &'static str {
    if delivery.is_queue {
        "no worker has asked for records lately, or the partition's leader did not answer"
    } else {
        "the partition's owner did not answer; it may be starting or stopped"
    }
}

fn owner(described: &v1::DescribeGroupResponse, member_id: u64) -> Option<RecordOwner> {
    let member = described.members.iter().find(|member| member.member_id == member_id);
    let member_name = member.map(|member| member.member_name.clone()).filter(|name| !name.is_empty());
    (member_id != 0).then_some(RecordOwner { member_id, member_name, client: None })
}
