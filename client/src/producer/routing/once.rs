//! Routes a list with an idempotency key, so that it is stored once although the policies change between its attempts.
//!
//! A split *divides* a list into *parts*, one for each topic. A part is published once like a list of its own, under a
//! key that names its records. Only the topic that has stored a part remembers it. So a call goes in three steps:
//!
//! 1. It divides the list in each way that an earlier attempt may have: by the split in force, by each former split,
//!    and not at all, with the whole list in the producer's topic or in one of the targets.
//! 2. It looks up the parts that the split in force does not make.
//! 3. If it finds none, it stores the parts of the split in force. Otherwise it finishes the earlier attempt's division.
//!
//! Each request names the revision of the client's policies, and a leader refuses one that has missed a change of a
//! split ([`busbar_proto::once::Once::check_splits`]). So no attempt under older policies is stored after a lookup.
//!
//! Invariant: all stored batches of a list belong to one division.

use std::{
    borrow::Cow,
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
};

use busbar_proto::{ErrorCode, Reason, Refusal, policy::HIDDEN_TOPIC};
use futures::future::{BoxFuture, join_all};
use tokio::time::Instant;

use super::{
    Router,
    route::{may_enter, may_leave},
    split_history::{Place, SplitHistory},
};
use crate::{
    context::spans::SendSpan,
    error::SendError,
    policy_effect::PolicyAction,
    producer::{
        core::Core,
        once::{self, List, Outcome},
        once_ids::{content_id, part_key},
    },
    record::Record,
    time::timeout_at,
};

/// The indexes of the records that go to each topic.
type Division = BTreeMap<Arc<str>, Vec<usize>>;
type Part<'a> = (&'a Arc<str>, &'a Vec<usize>);

/// What stays the same in all attempts of a call.
#[derive(Clone, Copy)]
struct Call<'a> {
    router: &'a Router,
    key: &'a [u8],
    content_key: &'a [u8],
    records: &'a [Record],
    deadline: Instant,
}

/// One attempt, under one revision of the policies.
struct Attempt<'a> {
    call: Call<'a>,
    history: &'a SplitHistory,
    /// The core of each target, or why the target can't be used.
    targets: BTreeMap<&'a str, Result<Arc<Core>, Refusal>>,
}

/// The outcome of each record. An error of the whole list means that nothing is stored. `content_key` stands for `key`
/// in the content id.
pub(in crate::producer) fn send<'a>(
    router: &'a Router,
    key: &'a [u8],
    content_key: &'a [u8],
    records: &'a [Record],
) -> BoxFuture<'a, Result<Vec<Outcome>, Refusal>> {
    Box::pin(async move {
        let own = &router.own;
        let history = router.split_history();
        let mut records = records.to_vec();
        let mut spans = Vec::new();
        for record in &mut records {
            record.write_schedule_headers(|| own.cluster.time_ms_unless_wrong());
            let topic = history.destination(key, record).unwrap_or(&own.topic.name);
            spans.push(SendSpan::begin(&own.cluster.server, topic, record));
        }

        let begun = own.cluster.env.now();
        let call = Call { router, key, content_key, records: &records, deadline: begun + own.options.delivery_timeout };
        let outcomes = call.run(history).await;
        if let Ok(outcomes) = &outcomes {
            once::count(own, outcomes, begun);
        }

        for (index, span) in spans.into_iter().enumerate() {
            let outcome = outcomes.as_ref().and_then(|outcomes| outcomes[index].as_ref());
            span.end(outcome.map(|stored| (stored.partition, stored.offset)));
        }
        outcomes
    })
}

impl Call<'_> {
    async fn run(self, mut history: Arc<SplitHistory>) -> Result<Vec<Outcome>, Refusal> {
        let cluster = &self.router.own.cluster;
        once::check_call(&self.router.own, self.key, self.records).await?;

        let mut result = self.attempt(&history).await;
        loop {
            let is_complete = result.as_ref().is_ok_and(|outcomes| outcomes.iter().all(Result::is_ok));
            let is_outdated = || history.revision.is_some_and(|known| known != cluster.policies.revision());
            if is_complete || !is_outdated() || cluster.env.now() >= self.deadline {
                return result;
            }

            // The next attempt finds what this one has stored.
            history = self.router.split_history();
            let again = self.attempt(&history).await;
            match &mut result {
                Ok(outcomes) => once::merge(outcomes, again),
                Err(_) => result = again,
            }
        }
    }

    async fn attempt(self, history: &SplitHistory) -> Result<Vec<Outcome>, Refusal> {
        let mut targets = BTreeMap::new();
        let opened = join_all(history.places.iter().map(|(topic, place)| self.open(history, topic, place))).await;
        for (topic, opened) in history.places.keys().zip(opened) {
            targets.insert(&**topic, opened?);
        }

        let attempt = Attempt { call: self, history, targets };
        let divisions = attempt.divisions();
        let division = attempt.choose(&divisions).await?;
        attempt.store(division).await
    }

    /// Opens a target. The inner error says that it is missing or forbidden, and the outer one that this is not known.
    async fn open(
        self,
        history: &SplitHistory,
        topic: &Arc<str>,
        place: &Place,
    ) -> Result<Result<Arc<Core>, Refusal>, Refusal> {
        let is_needed = || self.records.iter().any(|record| history.destination(self.key, record) == Some(topic));
        if let Some(refusal) = place.unusable.get().filter(|_| !is_needed()) {
            return Ok(Err(refusal.clone()));
        }

        let opener = &place.target.opener;
        match timeout_at(self.deadline, opener.open()).await.unwrap_or_else(|_| Err(opener.timeout_refusal())) {
            Ok(core) => Ok(Ok(core)),
            Err(refusal)
                if refusal.reason == Reason::UnknownTopic || is_forbidden(&refusal) || &**topic == HIDDEN_TOPIC =>
            {
                place.unusable.get_or_init(|| refusal.clone());
                Ok(Err(refusal))
            }
            Err(refusal) => Err(lookup_failure(topic, refusal)),
        }
    }
}

impl Attempt<'_> {
    fn own(&self) -> &Arc<Core> {
        &self.call.router.own
    }

    /// Each way in which the list may be stored. The first is that of the policies in force.
    fn divisions(&self) -> Vec<Division> {
        let key = self.call.key;
        let mut divisions = vec![self.divide(|record| self.history.destination(key, record))];
        if self.history.places.is_empty() {
            return divisions;
        }

        for former in &self.history.former {
            divisions.push(self.divide(|record| former.select(key, record)));
        }
        divisions.push(self.divide(|_| None));
        // Headers are not compared, so an earlier attempt may have had some that a split sends elsewhere.
        for topic in self.history.places.keys() {
            divisions.push(self.divide(|_| Some(topic)));
        }
        divisions
    }

    fn divide<'t>(&self, select: impl Fn(&Record) -> Option<&'t Arc<str>>) -> Division {
        let own = self.own();
        let mut division = Division::new();
        for (index, record) in self.call.records.iter().enumerate() {
            let may_move = |topic: &&Arc<str>| {
                let target = self.targets.get(&***topic).and_then(|opened| opened.as_ref().ok());
                may_leave(own, record) && target.is_none_or(|target| may_enter(target, record))
            };
            let topic = select(record).filter(may_move).unwrap_or(&own.topic.name);
            division.entry(topic.clone()).or_default().push(index);
        }
        division
    }

    /// The division under which an earlier attempt has stored something, or else the first.
    async fn choose<'d>(&self, divisions: &'d [Division]) -> Result<&'d Division, Refusal> {
        let has = |division: &Division, (topic, indexes): Part<'_>| division.get(topic) == Some(indexes);
        let current = &divisions[0];
        let others: BTreeSet<Part<'d>> = divisions.iter().flatten().filter(|part| !has(current, *part)).collect();
        let mut begun = self.begun(others).await?;
        if begun.is_empty() {
            return Ok(current);
        }

        // A part that has the whole list needs no other.
        if let Some(&whole) = begun.iter().find(|(_, indexes)| indexes.len() == self.call.records.len()) {
            begun = vec![whole];
        } else {
            // Two divisions may share the parts that were found, and differ in one of these.
            begun.extend(self.begun(current.iter().collect()).await?);
        }

        let found = divisions.iter().find(|division| begun.iter().all(|part| has(division, *part)));
        found.ok_or_else(|| {
            let message = "the idempotency key was used for a list that a split has divided in another way: repeat \
                           that list unchanged, with its headers, or give a new one a new key";
            Refusal::new(Reason::InvalidArgument, message)
        })
    }

    /// Those of the parts that are stored, whole or in some partitions.
    async fn begun<'d>(&self, parts: BTreeSet<Part<'d>>) -> Result<Vec<Part<'d>>, Refusal> {
        let found = join_all(parts.iter().map(|part| self.is_begun(*part))).await;
        let mut begun = Vec::new();
        for (part, is_begun) in parts.into_iter().zip(found) {
            if is_begun? {
                begun.push(part);
            }
        }
        Ok(begun)
    }

    async fn is_begun(&self, part: Part<'_>) -> Result<bool, Refusal> {
        // A deleted topic has lost its records, and a forbidden one can't be asked.
        let Ok(list) = self.list(part) else { return Ok(false) };
        let refusal = match list.is_begun().await {
            Ok(is_begun) => return Ok(is_begun),
            Err(refusal) => refusal,
        };

        let (topic, _) = part;
        let is_unusable = is_forbidden(&refusal) || list.core.topic.view().gone;
        match self.history.places.get(topic) {
            Some(place) if is_unusable => {
                place.unusable.get_or_init(|| refusal);
                Ok(false)
            }
            None if is_unusable => Err(refusal),
            _ => Err(lookup_failure(topic, refusal)),
        }
    }

    async fn store(&self, division: &Division) -> Result<Vec<Outcome>, Refusal> {
        let mut lists = Vec::with_capacity(division.len());
        for part in division {
            let list = self.list(part)?;
            list.check_times().await?;
            lists.push(list);
        }

        let stored = join_all(lists.iter().map(List::store)).await;
        if let [Err(refusal)] = &stored[..] {
            return Err(refusal.clone());
        }

        let mut outcomes = Vec::with_capacity(self.call.records.len());
        for (indexes, stored) in division.values().zip(stored) {
            let stored = stored.unwrap_or_else(|refusal| vec![Err(refusal); indexes.len()]);
            outcomes.extend(indexes.iter().copied().zip(stored));
        }
        outcomes.sort_by_key(|(index, _)| *index);

        let outcomes: Vec<Outcome> = outcomes.into_iter().map(|(_, outcome)| outcome).collect();
        self.note_effects(&outcomes);
        Ok(outcomes)
    }

    /// Counts what the split has done to the records that this attempt has stored, and offers them to the shadow.
    fn note_effects(&self, outcomes: &[Outcome]) {
        for (record, outcome) in self.call.records.iter().zip(outcomes) {
            let Some(stored) = outcome.as_ref().ok().filter(|stored| !stored.duplicate) else { continue };
            if let Some(place) = self.history.places.get(stored.topic()) {
                self.own().effects.count(stored.topic(), &place.policy, PolicyAction::Split, 1);
            } else if let Some(current) = self.history.current.as_ref().filter(|_| stored.unsplit) {
                self.own().effects.count(stored.topic(), &current.policy, PolicyAction::Unsplit, 1);
            }
            self.call.router.copy(record);
        }
    }

    /// A part as a list of its own. The error says why its topic can't be used.
    fn list(&self, (topic, indexes): Part<'_>) -> Result<List<'_>, Refusal> {
        let Call { key, content_key, records: all, deadline, .. } = self.call;
        let own = self.own();
        let target = self.targets.get(&**topic).zip(self.history.places.get(topic));
        let core = match target {
            None => own.clone(),
            Some((Ok(core), _)) => core.clone(),
            Some((Err(refusal), place)) => return Err(target_failure(topic, place, refusal)),
        };

        let is_whole = indexes.len() == all.len();
        let records: Cow<'_, [Record]> =
            if is_whole { Cow::Borrowed(all) } else { indexes.iter().map(|&index| all[index].clone()).collect() };
        // A list that no split has touched keeps its key, so a retry across the first split finds it.
        let key_of_part = |key: &[u8]| match (is_whole, target) {
            (true, None) => key.to_vec(),
            (true, Some(_)) => part_key(key, &own.topic.name, &[]).to_vec(),
            (false, _) => part_key(key, &own.topic.name, indexes).to_vec(),
        };
        let is_unsplit = |record: &Record| {
            target.is_none() && self.history.current.as_ref().is_some_and(|split| split.select(key, record).is_some())
        };

        Ok(List {
            core,
            key: key_of_part(key),
            content_id: content_id(&key_of_part(content_key), &records),
            unsplit: records.iter().map(is_unsplit).collect(),
            records,
            policy_revision: self.history.revision,
            deadline,
        })
    }
}

/// Other denials, such as that of an expired token, say nothing about the topic.
fn is_forbidden(refusal: &Refusal) -> bool {
    refusal.error_code() == Some(ErrorCode::PermissionDenied)
}

/// The error of a call that has stored nothing, because it can't rule out a first copy in `topic`.
fn lookup_failure(topic: &str, refusal: Refusal) -> Refusal {
    if refusal.error_code().is_some() {
        return refusal;
    }
    let reason = if refusal.reason.has_no_side_effects() { refusal.reason } else { Reason::NoLeader };
    let message =
        format!("can't look for an earlier copy in topic {topic:?}, where a split may have left it: {refusal}");
    Refusal { reason, message, ..refusal }
}

/// The error for records whose target can't be used. A broker's exact cause is kept, because it leads the message.
fn target_failure(topic: &str, place: &Place, refusal: &Refusal) -> Refusal {
    let error =
        SendError::SplitTarget { topic: topic.to_owned(), policy: place.policy.clone(), refusal: refusal.clone() };
    if refusal.error_code().is_some() { refusal.clone() } else { Refusal::new(refusal.reason, error.to_string()) }
}
