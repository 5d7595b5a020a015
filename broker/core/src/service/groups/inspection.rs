//! Passes questions about single records to the group members that own them, and their answers back. It runs on the
//! leader of the group's shard, in memory only. For a queue it asks the partition's leader.
//! The members of a paused group confirm the pause in the same way, and an owner is asked to skip a record.
//!
//! The broker can't call a member, so each member keeps a long poll open. A poll brings the answers to earlier
//! questions, and returns with new ones.
//!
//! Invariants: a question exists only while its caller waits, and a member's entry only while its call is open. Only
//! the instance that owns the partition can answer.

use std::{collections::BTreeMap, sync::Arc, time::Duration};

use busbar_machine::{
    catalog::Access,
    group::{
        PartitionKey,
        queue::{Call, Reply},
    },
};
use busbar_proto::{
    GroupName, MemberId, Offset, PartitionId, Reason, Refusal, TopicName,
    ops::{GroupPause, InspectRecordResponse, InspectionAnswer, InspectionQuestion, RecordInspection, RecordStage},
};
use bytes::Bytes;
use futures::{StreamExt as _, stream};
use parking_lot::Mutex;
use prost::Message as _;
use tokio::{
    sync::{Notify, oneshot},
    time::Instant,
};

use super::router::ShardRouter;
use crate::{
    cluster::LocalNode,
    env::clock::deadline_after,
    service::{RequestContext, authorization::Authorizer, queues::calls},
};

const ANSWER_TIMEOUT: Duration = Duration::from_secs(1);
const POLL_TIMEOUT: Duration = Duration::from_secs(10);
/// The limits on open questions: for one member, and on the node.
const MEMBER_QUESTIONS_MAX: usize = 16;
const QUESTIONS_MAX: usize = 1024;
const TEXT_BYTES_MAX: usize = 1 << 10;
/// How many members are asked about a pause at once, which leaves room for other questions.
const PAUSE_QUESTIONS_MAX: usize = QUESTIONS_MAX / 4;

type MemberKey = (GroupName, MemberId);

/// A question about a record in a group.
pub struct InspectRecord {
    pub group: GroupName,
    pub topic: TopicName,
    pub partition: PartitionId,
    pub offset: Offset,
}

/// A member's answers, and its request for more questions.
pub struct PollInspections {
    pub group: GroupName,
    pub member: MemberId,
    pub instance: Bytes,
    pub answers: Vec<InspectionAnswer>,
}

struct OpenQuestion {
    member: MemberKey,
    /// `None` once the member has received the question.
    unsent: Option<InspectionQuestion>,
    answer: oneshot::Sender<Option<RecordInspection>>,
}

#[derive(Default)]
struct Exchange {
    last_id: u64,
    questions: BTreeMap<u64, OpenQuestion>,
    polls: BTreeMap<MemberKey, Arc<Notify>>,
}

/// Cleans up when a call ends or is cancelled.
struct OnDrop<F: FnMut()>(F);

impl<F: FnMut()> Drop for OnDrop<F> {
    fn drop(&mut self) {
        (self.0)();
    }
}

/// Serves `busbar why`.
pub struct InspectionHandler {
    node: Arc<LocalNode>,
    router: ShardRouter,
    authorizer: Arc<Authorizer>,
    exchange: Mutex<Exchange>,
}

impl InspectionHandler {
    pub(crate) fn new(node: Arc<LocalNode>, authorizer: Arc<Authorizer>) -> Self {
        Self { router: ShardRouter::new(node.clone()), node, authorizer, exchange: Mutex::default() }
    }

    /// Asks the partition's owner or, in a queue, its leader. The inspection is missing unless it came in time.
    pub async fn inspect(
        &self,
        context: &RequestContext,
        request: InspectRecord,
    ) -> Result<InspectRecordResponse, Refusal> {
        self.authorizer.require(context, Access::Group(request.group.as_str())).await?;
        self.authorizer.require(context, Access::DescribeTopic(request.topic.as_str())).await?;

        let mut response = InspectRecordResponse::default();
        let shard = self.router.led_shard(&request.group)?;
        response.is_queue = shard.read().group(&request.group).is_some_and(|group| group.queue().is_some());
        if response.is_queue {
            response.inspection = self.ask_leader(&request).await;
        } else if let Some((key, member)) = self.owner(&request)? {
            let (id, answer) = self.exchange.lock().ask((request.group, member), key, request.offset)?;
            let _remove = OnDrop(|| drop(self.exchange.lock().questions.remove(&id)));
            response.member_id = member.get();
            response.inspection =
                tokio::time::timeout(ANSWER_TIMEOUT, answer).await.ok().and_then(Result::ok).flatten();
        }

        if let Some(inspection) = &mut response.inspection {
            self.redact(context, &request.topic, inspection);
        }
        Ok(response)
    }

    /// Asks a partition's owner to skip a record or, in a dry run, whether it could. Returns whether the member has
    /// agreed by the deadline. The caller has checked the rights.
    pub(super) async fn offer_skip(
        &self,
        member: MemberKey,
        (key, offset): (PartitionKey, Offset),
        is_dry_run: bool,
        deadline: Instant,
    ) -> Result<bool, Refusal> {
        let mut question = about_record(key, offset);
        question.skips = !is_dry_run;

        let (id, answer) = self.exchange.lock().add_question(member, question)?;
        let _remove = OnDrop(|| drop(self.exchange.lock().questions.remove(&id)));
        Ok(matches!(tokio::time::timeout_at(deadline, answer).await, Ok(Ok(Some(inspection))) if inspection.can_skip))
    }

    /// The group's pause, if there is one, with the members that do not confirm it.
    pub async fn describe_pause(
        &self,
        context: &RequestContext,
        name: &GroupName,
    ) -> Result<Option<GroupPause>, Refusal> {
        self.authorizer.require(context, Access::DescribeGroup(name.as_str())).await?;
        let active = self.node.catalog.read(|catalog| catalog.policies().active().pause_of(name.as_str()).cloned());
        let Some(active) = active else { return Ok(None) };

        let mut pause = GroupPause::default();
        pause.policy = active.id.name.to_string();
        pause.policy_version = active.id.version;
        // A policy that also has a fault counts from the start of that, so the time comes from the stored version.
        let stored = self.node.catalog.read(|catalog| {
            catalog.policies().versions(&active.id.name).rfind(|it| it.version == active.id.version).cloned()
        });
        pause.since_ms = stored.map_or(active.applied_at_ms, |stored| stored.applied.at_ms);
        pause.until_ms = active.policy.paused_until_ms.map(|end_ms| i64::try_from(end_ms).unwrap_or(i64::MAX));

        // A queue's workers need not confirm, because the brokers lease them nothing.
        let shard = self.router.led_shard(name)?;
        let mut members: Vec<MemberId> = Vec::new();
        if let Some(group) = shard.read().group(name).filter(|group| group.queue().is_none()) {
            pause.is_kafka_group = group.kafka().is_some();
            members.extend(group.members().keys().copied());
        }

        let deadline = deadline_after(ANSWER_TIMEOUT);
        let ask =
            |member: MemberId| async move { (member, self.confirms_pause((name.clone(), member), deadline).await) };
        let mut answers = stream::iter(members).map(ask).buffer_unordered(PAUSE_QUESTIONS_MAX);
        while let Some((member, has_confirmed)) = answers.next().await {
            if !has_confirmed {
                pause.unconfirmed_members.push(member.get());
            }
        }

        pause.unconfirmed_members.sort_unstable();
        Ok(Some(pause))
    }

    /// A member that is too old to know pauses finds no record in the question, and so answers without an inspection.
    async fn confirms_pause(&self, member: MemberKey, deadline: Instant) -> bool {
        let mut question = InspectionQuestion::default();
        question.is_about_pause = true;

        let asked = self.exchange.lock().add_question(member, question);
        let Ok((id, answer)) = asked else { return false };
        let _remove = OnDrop(|| drop(self.exchange.lock().questions.remove(&id)));
        matches!(tokio::time::timeout_at(deadline, answer).await, Ok(Ok(Some(_))))
    }

    async fn ask_leader(&self, request: &InspectRecord) -> Option<RecordInspection> {
        let topic = self.node.catalog.read(|catalog| Some(catalog.topics().by_name(request.topic.as_str())?.id))?;
        let key = PartitionKey { topic, partition: request.partition };
        let call = Call::Inspect { group: request.group.clone(), key, offset: request.offset };
        match tokio::time::timeout(ANSWER_TIMEOUT, calls::to_partition(&self.node, key, call)).await {
            Ok(Ok(Reply::Inspected(encoded))) => RecordInspection::decode(encoded?).ok(),
            _ => None,
        }
    }

    fn redact(&self, context: &RequestContext, topic: &TopicName, inspection: &mut RecordInspection) {
        // A reason often quotes the record, and its delivery time is one of its headers.
        let may_read = self.authorizer.allows(context, Access::Subscribe(topic.as_str()));
        if !may_read {
            inspection.last_reason.clear();
            if inspection.stage() == RecordStage::NotDue {
                inspection.wait_ms = 0;
            }
        }

        let is_hidden =
            |name: &mut String| !name.is_empty() && !self.authorizer.allows(context, Access::DescribeTopic(name));
        let hidden_topic = inspection.dead_letter_topic.take_if(is_hidden);
        // The error names the dead-letter topic.
        if hidden_topic.is_some() || !may_read {
            inspection.dead_letter_error.clear();
        }
    }

    fn owner(&self, request: &InspectRecord) -> Result<Option<(PartitionKey, MemberId)>, Refusal> {
        let InspectRecord { group: name, topic, partition, .. } = request;
        let shard = self.router.led_shard(name)?;
        let machine = shard.read();
        let unknown = || Refusal::new(Reason::UnknownGroup, format!("there is no consumer group '{name}'"));
        let is_wanted = |key: &PartitionKey| {
            key.partition == *partition && machine.topics().get(&key.topic).is_some_and(|known| known.name == *topic)
        };
        let found = machine.group(name).ok_or_else(unknown)?.partitions().iter().find(|(key, _)| is_wanted(key));
        Ok(found.and_then(|(key, position)| Some((*key, position.holder?))))
    }

    /// Takes a member's answers, and returns its next questions; none if there were none for a while.
    pub async fn poll(
        &self,
        context: &RequestContext,
        request: PollInspections,
    ) -> Result<Vec<InspectionQuestion>, Refusal> {
        self.authorizer.require(context, Access::Group(request.group.as_str())).await?;
        check(&request.answers)?;
        self.require_member(&request)?;

        let member = (request.group, request.member);
        let asked = Arc::new(Notify::new());
        self.exchange.lock().start_poll(&member, request.answers, &asked);
        let _remove = OnDrop(|| self.exchange.lock().end_poll(&member, &asked));

        let rights = [Access::Group(member.0.as_str())];
        tokio::select! {
            biased;
            refusal = self.authorizer.revoked(context, &rights) => return Err(refusal),
            _ = tokio::time::timeout(POLL_TIMEOUT, asked.notified()) => {}
        }
        Ok(self.exchange.lock().take_unsent(&member, &asked))
    }

    fn require_member(&self, request: &PollInspections) -> Result<(), Refusal> {
        let PollInspections { group, member, instance, .. } = request;
        let shard = self.router.led_shard(group)?;
        let machine = shard.read();
        match machine.group(group).and_then(|group| group.members().get(member)) {
            Some(known) if known.instance == *instance => Ok(()),
            _ => Err(Refusal::new(Reason::UnknownMember, format!("group '{group}' has no such member {member}"))),
        }
    }
}

fn about_record(key: PartitionKey, offset: Offset) -> InspectionQuestion {
    let mut question = InspectionQuestion::default();
    question.topic_id = Bytes::copy_from_slice(key.topic.as_bytes());
    question.partition = key.partition.get();
    question.offset = offset.get();
    question
}

fn check(answers: &[InspectionAnswer]) -> Result<(), Refusal> {
    let is_short = |inspection: &RecordInspection| {
        let texts =
            [&inspection.last_reason, &inspection.policy, &inspection.push_failure, &inspection.dead_letter_error]
                .into_iter()
                .chain(&inspection.dead_letter_topic);
        texts.map(String::len).all(|bytes| bytes <= TEXT_BYTES_MAX)
    };
    if answers.len() <= MEMBER_QUESTIONS_MAX
        && answers.iter().filter_map(|answer| answer.inspection.as_ref()).all(is_short)
    {
        return Ok(());
    }

    let message =
        format!("a call takes up to {MEMBER_QUESTIONS_MAX} answers, with texts of up to {TEXT_BYTES_MAX} bytes");
    Err(Refusal::new(Reason::InvalidArgument, message))
}

impl Exchange {
    fn ask(
        &mut self,
        member: MemberKey,
        key: PartitionKey,
        offset: Offset,
    ) -> Result<(u64, oneshot::Receiver<Option<RecordInspection>>), Refusal> {
        self.add_question(member, about_record(key, offset))
    }

    fn add_question(
        &mut self,
        member: MemberKey,
        mut question: InspectionQuestion,
    ) -> Result<(u64, oneshot::Receiver<Option<RecordInspection>>), Refusal> {
        let of_member = self.questions.values().filter(|question| question.member == member).count();
        if of_member >= MEMBER_QUESTIONS_MAX || self.questions.len() >= QUESTIONS_MAX {
            let message = "too many questions about records wait for an answer: retry";
            return Err(Refusal::new(Reason::Overloaded, message).retry_after(ANSWER_TIMEOUT));
        }

        self.last_id += 1;
        question.id = self.last_id;

        if let Some(poll) = self.polls.get(&member) {
            poll.notify_one();
        }
        let (answer, receiver) = oneshot::channel();
        self.questions.insert(self.last_id, OpenQuestion { member, unsent: Some(question), answer });
        Ok((self.last_id, receiver))
    }

    /// Delivers a member's answers, and makes `asked` the member's current poll. An earlier poll is woken so that it
    /// ends.
    fn start_poll(&mut self, member: &MemberKey, answers: Vec<InspectionAnswer>, asked: &Arc<Notify>) {
        for answer in answers {
            let is_for_member = self.questions.get(&answer.id).is_some_and(|question| question.member == *member);
            if is_for_member && let Some(question) = self.questions.remove(&answer.id) {
                // The caller may have gone.
                let _ = question.answer.send(answer.inspection);
            }
        }

        if self.questions.values().any(|question| question.member == *member && question.unsent.is_some()) {
            asked.notify_one();
        }
        if let Some(replaced) = self.polls.insert(member.clone(), asked.clone()) {
            replaced.notify_one();
        }
    }

    fn is_current(&self, member: &MemberKey, asked: &Arc<Notify>) -> bool {
        self.polls.get(member).is_some_and(|current| Arc::ptr_eq(current, asked))
    }

    /// A call that a newer one has replaced gets nothing, because the member may no longer listen to it.
    fn take_unsent(&mut self, member: &MemberKey, asked: &Arc<Notify>) -> Vec<InspectionQuestion> {
        if !self.is_current(member, asked) {
            return Vec::new();
        }
        let for_member = self.questions.values_mut().filter(|question| question.member == *member);
        for_member.filter_map(|question| question.unsent.take()).collect()
    }

    fn end_poll(&mut self, member: &MemberKey, asked: &Arc<Notify>) {
        if self.is_current(member, asked) {
            self.polls.remove(member);
        }
    }
}

#[cfg(test)]
mod tests {
    use busbar_proto::TopicId;

    use super::*;

    #[test]
    fn questions_are_bounded_and_only_their_member_answers_them() {
        let member = |id| ("g".parse().expect("a name"), MemberId::new(id));
        let key = PartitionKey { topic: TopicId::from_bytes([1; 16]), partition: PartitionId::new(0) };
        let mut exchange = Exchange::default();
        let mut ask = |id| exchange.ask(member(id), key, Offset::new(7));
        let (id, mut answered) = ask(1).expect("there is space");
        assert_eq!((0..99).filter(|_| ask(1).is_ok()).count(), MEMBER_QUESTIONS_MAX - 1);
        assert_eq!((2..9999).filter(|&id| ask(id).is_ok()).count(), QUESTIONS_MAX - MEMBER_QUESTIONS_MAX);

        let mut answer = InspectionAnswer::default();
        answer.id = id;
        answer.inspection = Some(RecordInspection::default());
        let [other, replaced, current] = [(); 3].map(|()| Arc::new(Notify::new()));
        exchange.start_poll(&member(2), vec![answer.clone()], &other);
        assert!(answered.try_recv().is_err());
        exchange.start_poll(&member(1), vec![answer], &replaced);
        assert!(answered.try_recv().is_ok_and(|inspection| inspection.is_some()));
        exchange.start_poll(&member(1), Vec::new(), &current);
        assert!(exchange.take_unsent(&member(1), &replaced).is_empty());
        exchange.end_poll(&member(1), &replaced);
        assert_eq!(exchange.take_unsent(&member(1), &current).len(), MEMBER_QUESTIONS_MAX - 1);
    }
}
