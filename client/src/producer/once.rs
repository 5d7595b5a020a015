//! Stores a list of records once, whichever process sends it and however often.
//!
//! Each partition's records are one batch, which the partition recognizes by hashes of the idempotency key
//! ([`busbar_proto::once`]). That usually takes one request. But the first copy may be in another partition, so a
//! *lookup* goes there first:
//!
//! - if the topic has grown, to the partition that an earlier count gives the record, until that has forgotten all ids
//!   from before the growth;
//! - for a record without a key, to the partition of its content id, unless that has just said that it remembers none.
//!
//! This is about one topic. `routing::once` chooses the topics.
//!
//! Invariant: a record is stored only after all lookups of its list have had a response, so that every repetition forms
//! the same batches.

use std::{
    borrow::Cow,
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
    time::Duration,
};

use busbar_proto::{
    ProducerEpoch, ProducerId, Reason, Refusal, Sequence,
    batch::{BatchOptions, ProducerState},
    once::IDS_MAX,
    partition_of_key,
    v1::{self, publish_response::Acknowledged},
};
use bytes::Bytes;
use futures::future::join_all;
use tokio::time::Instant;

use super::{
    batcher::BatcherOptions,
    core::Core,
    once_ids::{content, key_id, list_id},
    once_stream::attempt,
    stats::Ending,
    whole_batch::WholeBatch,
};
use crate::{
    context::metrics,
    record::Record,
    time::{sleep, timeout_at},
};

/// How long a partition without content ids is not asked again. Only a publish without key ids can give it one.
const NO_CONTENT_IDS_FOR: Duration = Duration::from_secs(1);
const RETRY_DELAY_MIN: Duration = Duration::from_millis(10);
const RETRY_DELAY_MAX: Duration = Duration::from_secs(1);

/// Where a record of [`Producer::publish_once`](super::Producer::publish_once) is stored.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct StoredOnce {
    /// The record's partition.
    pub partition: u32,
    /// The record's offset.
    pub offset: u64,
    /// Whether an earlier call or attempt had stored the record.
    pub duplicate: bool,
    /// Whether the earlier call had other content. The position is then that of its first record in the partition, and
    /// this record is not stored.
    pub differs: bool,
    /// Whether this call has stored a record that a policy's split selects but [can't move](crate::PolicyAction::Unsplit).
    pub unsplit: bool,
    topic: Arc<str>,
}

impl StoredOnce {
    /// The topic that the record is stored in: the producer's, or the target of a policy's split.
    pub fn topic(&self) -> &str {
        &self.topic
    }
}

pub(super) type Outcome = Result<StoredOnce, Refusal>;
/// The indexes of the records that go to each partition.
type Routes = BTreeMap<u32, Vec<usize>>;

/// One partition's records.
struct Batch {
    request: v1::PublishRequest,
    indexes: Vec<usize>,
    deadline: Instant,
}

/// The records of one call for one topic.
pub(super) struct List<'a> {
    pub(super) core: Arc<Core>,
    pub(super) key: Vec<u8>,
    pub(super) content_id: ProducerId,
    pub(super) records: Cow<'a, [Record]>,
    /// For each record, whether a split selects it for another topic.
    pub(super) unsplit: Vec<bool>,
    /// The revision of the policies that have chosen the topic, if any could have chosen another.
    pub(super) policy_revision: Option<u64>,
    pub(super) deadline: Instant,
}

/// One pass over a list, with the partition counts that were known at its start.
struct Pass<'a> {
    list: &'a List<'a>,
    core: &'a Core,
    key: &'a [u8],
    records: &'a [Record],
    /// Whether the records may go to several partitions.
    is_list: bool,
    /// The pass stores nothing, and only asks whether the list's ids are used.
    only_looks: bool,
    earlier_counts: Vec<u32>,
    count: u32,
    /// For each record; `None` while it is still to be found or stored.
    stored: Vec<Option<Outcome>>,
}

/// Refuses a call that the producer of `core` can't serve, whichever topics get its records.
pub(super) async fn check_call(core: &Core, key: &[u8], records: &[Record]) -> Result<(), Refusal> {
    // An id that was left empty by mistake would drop every later record with the same record key.
    if key.is_empty() {
        return Err(Refusal::new(Reason::InvalidArgument, "the id of a record that is published once is empty"));
    }
    if core.is_closed() || core.identity.is_fenced() {
        return Err(Refusal::new(Reason::FailedPrecondition, core.identity.closed_error().to_string()));
    }

    // A record may name a partition that is too new for the producer to know.
    let highest_named = records.iter().filter_map(|record| record.partition).max();
    if let Some(highest) = highest_named
        && !core.topic.has_partition(&core.cluster, highest).await
    {
        let last = core.topic.view().partitions() - 1;
        let message = format!("topic {:?} has partitions 0 to {last}, not {highest}", core.topic.name);
        return Err(Refusal::new(Reason::UnknownPartition, message));
    }
    Ok(())
}

impl List<'_> {
    /// Refuses the list if one of its records could never be delivered.
    pub(super) async fn check_times(&self) -> Result<(), Refusal> {
        for record in self.records.iter() {
            let confirmed = self.core.time_checks().confirm(record).await;
            confirmed.map_err(|error| Refusal::new(Reason::InvalidArgument, error.to_string()))?;
            self.core.time_checks().warn(record);
        }
        Ok(())
    }

    /// The outcome of each record. An error of the whole list means that nothing is stored.
    pub(super) async fn store(&self) -> Result<Vec<Outcome>, Refusal> {
        let mut pass = Pass::new(self);
        let mut outcomes = pass.store().await?;
        // A leader refuses a batch of a pass that has missed a growth. The next pass finds what that one has stored.
        while outcomes.iter().any(Result::is_err) && has_grown(&self.core, pass.earlier_counts.len()) {
            pass = Pass::new(self);
            merge(&mut outcomes, pass.store().await);
        }
        Ok(outcomes)
    }

    /// Whether any batch of the list is stored, with this content or another. Stores nothing.
    pub(super) async fn is_begun(&self) -> Result<bool, Refusal> {
        loop {
            let mut pass = Pass { only_looks: true, ..Pass::new(self) };
            pass.run().await?;
            if pass.stored.iter().flatten().any(Result::is_ok) {
                return Ok(true);
            }

            let Some(refusal) = pass.stored.into_iter().flatten().find_map(Result::err) else { return Ok(false) };
            if !has_grown(&self.core, pass.earlier_counts.len()) {
                return Err(refusal);
            }
        }
    }
}

/// Replaces failures by the outcomes of a repetition. That a record may be stored is never forgotten for another error.
pub(super) fn merge(outcomes: &mut [Outcome], again: Result<Vec<Outcome>, Refusal>) {
    let again = again.unwrap_or_else(|refusal| vec![Err(refusal); outcomes.len()]);
    for (outcome, again) in outcomes.iter_mut().zip(again) {
        if outcome.as_ref().is_err_and(|before| again.is_ok() || before.reason.has_no_side_effects()) {
            *outcome = again;
        }
    }
}

fn has_grown(core: &Core, known_growths: usize) -> bool {
    core.topic.view().earlier_counts.len() != known_growths
}

/// Adds the outcomes of a call to the statistics and metrics of its producer.
pub(super) fn count(core: &Core, outcomes: &[Outcome], begun: Instant) {
    let took = core.cluster.env.now().saturating_duration_since(begun);
    let kind = |outcome: &Outcome| outcome.as_ref().map(|stored| stored.duplicate).map_err(Refusal::label);
    let topic = |outcome: &Outcome| outcome.as_ref().map_or(&core.topic.name, |stored| &stored.topic).clone();
    for alike in outcomes.chunk_by(|one, next| kind(one) == kind(next) && topic(one) == topic(next)) {
        let ending = match &alike[0] {
            Ok(stored) if stored.duplicate => Ending::Duplicate,
            Ok(_) => Ending::Stored,
            Err(refusal) if refusal.reason == Reason::OutcomeUnknown => Ending::Unknown,
            Err(_) => Ending::Rejected,
        };
        let records = alike.len() as u32;
        core.counters.taken(records);
        core.counters.finished(records, ending);
        metrics::sent(&core.cluster.server, &topic(&alike[0]), records, took, kind(&alike[0]).err());
    }
}

impl<'a> Pass<'a> {
    fn new(list: &'a List<'a>) -> Self {
        let records = &*list.records;
        let view = list.core.topic.view();
        Self {
            list,
            core: &list.core,
            key: &list.key,
            records,
            is_list: records
                .windows(2)
                .any(|pair| pair[0].key != pair[1].key || pair[0].partition != pair[1].partition),
            only_looks: false,
            earlier_counts: view.earlier_counts.clone(),
            count: view.partitions(),
            stored: vec![None; records.len()],
        }
    }

    /// An error means that this pass has stored nothing.
    async fn store(&mut self) -> Result<Vec<Outcome>, Refusal> {
        self.run().await?;
        let no_outcome = || Err(Refusal::new(Reason::OutcomeUnknown, "a broker has taken a publish for a lookup"));
        Ok(self.stored.drain(..).map(|outcome| outcome.unwrap_or_else(no_outcome)).collect())
    }

    async fn run(&mut self) -> Result<(), Refusal> {
        for count in self.earlier_counts.clone().into_iter().chain([self.count]) {
            let batches = self.batches(self.content_routes(count), count, |_| Vec::new())?;
            self.exchange(&batches).await;

            let mut routes = self.routes(count);
            if count < self.count {
                // The request that stores a record also looks for it.
                if !self.is_list && routes == self.routes(self.count) {
                    routes.clear();
                }
                routes.retain(|partition, _| self.without_older_ids_at(*partition).is_none());
            }
            let batches = self.batches(routes, count, |records| self.key_ids(records, count))?;
            self.exchange(&batches).await;
        }
        Ok(())
    }

    /// Where the remaining records go among `count` partitions. The idempotency key stands for a missing record key.
    fn routes(&self, count: u32) -> Routes {
        self.routes_with(self.key, count)
    }

    /// Where else they are stored if they have their content id, which then stands for a missing record key.
    fn content_routes(&self, count: u32) -> Routes {
        if self.records.iter().all(|record| record.key.is_some()) {
            return Routes::new();
        }

        let mut routes = self.routes_with(&self.list.content_id.get().to_be_bytes(), count);
        if routes == self.routes(count) {
            return Routes::new();
        }

        let now = self.core.cluster.env.now();
        routes.retain(|partition, _| {
            self.without_older_ids_at(*partition).is_none_or(|at| at + NO_CONTENT_IDS_FOR <= now)
        });
        routes
    }

    /// When the partition last said that it has only key ids, all from after the latest growth.
    fn without_older_ids_at(&self, partition: u32) -> Option<Instant> {
        let (at, growths) = self.core.without_older_ids.lock().get(&partition).copied()?;
        (growths == self.earlier_counts.len()).then_some(at)
    }

    fn routes_with(&self, default_key: &[u8], count: u32) -> Routes {
        let mut routes = Routes::new();
        for (index, record) in self.records.iter().enumerate().filter(|(index, _)| self.stored[*index].is_none()) {
            let key = record.key.as_deref().unwrap_or(default_key);
            let partition = record.partition.unwrap_or_else(|| partition_of_key(key, count).get());
            routes.entry(partition).or_default().push(index);
        }
        routes
    }

    /// The id to store a batch under, and then the ids under which its record keys may have used the idempotency key.
    fn key_ids(&self, batch: &[&Record], count: u32) -> Vec<i64> {
        let record_keys: BTreeSet<Option<&[u8]>> = batch.iter().map(|record| record.key.as_deref()).collect();
        let ids_of = |record_key: Option<&[u8]>| {
            let alone = key_id(self.key, record_key);
            let in_list = |count: u32| list_id(self.key, record_key, count);
            if self.is_list {
                return vec![in_list(count), alone];
            }
            [alone, in_list(self.count)].into_iter().chain(self.earlier_counts.iter().copied().map(in_list)).collect()
        };
        record_keys.into_iter().flat_map(ids_of).take(IDS_MAX).collect()
    }

    /// Builds all requests before any is sent, so that nothing of an invalid list is stored. A request is a lookup if
    /// the pass only looks, if `count` is an earlier one, or if it has no ids.
    fn batches(&self, routes: Routes, count: u32, ids: impl Fn(&[&Record]) -> Vec<i64>) -> Result<Vec<Batch>, Refusal> {
        let is_lookup = self.only_looks || count < self.count;
        let mut batches = Vec::new();
        for (partition, indexes) in routes {
            let records: Vec<&Record> = indexes.iter().map(|&index| &self.records[index]).collect();
            let built = if self.only_looks {
                // The ids say all. The topic may not even accept the records, so one empty record stands for them.
                let stand_in = Record { key: records[0].key.clone(), ..Record::default() };
                request(self.list, partition, &[&stand_in], 0)
            } else {
                let unsplit_records = indexes.iter().filter(|&&index| self.list.unsplit[index]).count();
                request(self.list, partition, &records, unsplit_records as u32)
            };
            let mut request = match built {
                // Records that don't fit into a batch were not stored as one.
                Err(_) if is_lookup => continue,
                built => built?,
            };
            let growths = self.earlier_counts.len() as u32;
            let policy_revision = self.list.policy_revision;
            request.once =
                Some(v1::Once { ids: ids(&records), content: content(&records), growths, is_lookup, policy_revision });

            let own_deadline_ms = records.iter().filter_map(|record| record.send_before_ms).min();
            let own_deadline = own_deadline_ms.map(|ms| self.core.cluster.env.at_unix_ms(ms));
            // The stream stays open for other calls, so only the broker can drop a batch that waits beyond this time.
            request.deadline_unix_ms = own_deadline.map_or(0, |at| self.core.cluster.deadline_ms(at));
            let deadline = own_deadline.map_or(self.list.deadline, |at| at.min(self.list.deadline));
            batches.push(Batch { request, indexes, deadline });
        }
        Ok(batches)
    }

    /// Sends the batches, and notes the outcomes. If one fails, so do all records that have none yet.
    async fn exchange(&mut self, batches: &[Batch]) {
        let core = self.core;
        let growths = self.earlier_counts.len();
        let mut failure = None;
        // All at once, so that a partition without a leader keeps no other batch from being sent before the deadline.
        let sent = batches.iter().map(|batch| retry(core, &batch.request, batch.deadline, growths));
        for (batch, response) in batches.iter().zip(join_all(sent).await) {
            match response {
                Ok(acknowledged) => self.note(batch, acknowledged),
                Err(refusal) => {
                    batch.indexes.iter().for_each(|&index| self.stored[index] = Some(Err(refusal.clone())));
                    failure = Some(refusal);
                }
            }
        }

        if let Some(refusal) = failure {
            for outcome in &mut self.stored {
                outcome.get_or_insert_with(|| Err(refusal.clone()));
            }
        }
    }

    fn note(&mut self, batch: &Batch, acknowledged: Acknowledged) {
        let partition = batch.request.partition;
        match acknowledged {
            Acknowledged { is_absent: true, has_older_ids: true, .. } => {}
            Acknowledged { is_absent: true, .. } => {
                let said = (self.core.cluster.env.now(), self.earlier_counts.len());
                self.core.without_older_ids.lock().insert(partition, said);
            }
            Acknowledged { base_offset, duplicate, differs, .. } => {
                for (position, &index) in (0..).zip(&batch.indexes) {
                    let offset = if differs { base_offset } else { base_offset + position };
                    let unsplit = self.list.unsplit[index] && !duplicate;
                    let topic = self.core.topic.name.clone();
                    self.stored[index] = Some(Ok(StoredOnce { partition, offset, duplicate, differs, unsplit, topic }));
                }
            }
        }
    }
}

fn request(
    list: &List<'_>,
    partition: u32,
    records: &[&Record],
    unsplit_records: u32,
) -> Result<v1::PublishRequest, Refusal> {
    let core = &list.core;
    let (topic_id, max_bytes) = {
        let view = core.topic.view();
        (Bytes::copy_from_slice(view.id.as_bytes()), view.batch_bytes_max)
    };

    let BatcherOptions { compression, digest, .. } = core.batching();
    let options = BatchOptions { max_bytes, compression };
    let whole = WholeBatch { partition, options, digest, is_compacted: core.options.compacted, unsplit_records };
    let producer = ProducerState { id: list.content_id, epoch: ProducerEpoch::new(0), sequence: Sequence::new(0) };
    let (batch, envelope) = whole.build(records.iter().copied(), producer, core.cluster.env.unix_ms())?;
    Ok(v1::PublishRequest { topic_id, partition, batch, envelope: Some(envelope), ..v1::PublishRequest::default() })
}

/// Retries until the deadline, or until the topic has grown or the policies have changed. The error is `OUTCOME_UNKNOWN`
/// if any attempt may have stored the batch.
async fn retry(
    core: &Core,
    request: &v1::PublishRequest,
    deadline: Instant,
    growths: usize,
) -> Result<Acknowledged, Refusal> {
    if core.cluster.env.now() >= deadline {
        return Err(Refusal::new(Reason::DeadlineExceeded, "the deadline has passed before the records were sent"));
    }

    let mut delay = RETRY_DELAY_MIN;
    let mut may_be_stored = false;
    let mut attempts = 0;
    loop {
        attempts += 1;
        core.counters.sent(attempts);
        let limit = deadline.min(core.cluster.env.now() + core.options.response_timeout);
        let refusal = match timeout_at(limit, attempt(core, request)).await {
            Ok(Ok(stored)) => return Ok(stored),
            Ok(Err(refusal)) => refusal,
            Err(_timed_out) => Refusal::new(Reason::OutcomeUnknown, "the partition's leader did not respond"),
        };

        may_be_stored |= !refusal.reason.has_no_side_effects();
        let wait = delay.max(refusal.retry_after.unwrap_or_default());

        // A node may not have heard of a new topic or partition yet.
        let is_early =
            matches!(refusal.reason, Reason::UnknownTopic | Reason::UnknownPartition) && !core.topic.view().gone;
        let routed_at = request.once.as_ref().and_then(|once| once.policy_revision);
        let is_outdated =
            has_grown(core, growths) || routed_at.is_some_and(|at| at != core.cluster.policies.revision());
        let gives_up = core.cluster.full_disk.lock().gives_up(&refusal, attempts);
        let may_retry = (refusal.reason.is_retryable() || is_early) && !is_outdated && !gives_up;
        if !may_retry || core.cluster.env.now() + wait >= deadline {
            return Err(if may_be_stored {
                Refusal::new(Reason::OutcomeUnknown, format!("may or may not be stored: {refusal}"))
            } else {
                refusal
            });
        }

        if refusal.reason != Reason::Overloaded {
            core.topic.request_refresh();
        }

        sleep(wait).await;
        delay = (delay * 2).min(RETRY_DELAY_MAX);
    }
}
