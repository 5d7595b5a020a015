//! The task that takes failed records from all of a member's windows and publishes them as dead letters.
//!
//! A record is done at its origin only once its dead letter is acknowledged. If the consumer stops in between, the
//! record gets a second dead letter. If the dead letter is denied, the member fails, and the record is left to the
//! partition's next owner. The same holds if the dead-letter topic was deleted and the member can't create it again.

use std::{
    sync::{
        Arc,
        atomic::{AtomicUsize, Ordering::Relaxed},
    },
    time::Duration,
};

use busbar_delivery::{
    dead_letter::{add_key, too_large},
    seal::SEAL_HEADER,
    window::DlqEntry,
};
use busbar_proto::{Offset, Reason, Refusal, backoff::Backoff, ops::SealRecordRequest, policy::PolicyRef};
use futures::{FutureExt as _, StreamExt, stream::FuturesUnordered};

use crate::{
    context::metrics,
    data_loss::LossWarning,
    error::{ClientError, DeliveryError, SendError},
    group::{
        control::DeliveryAction,
        member::Member,
        partition::{AssignedPartition, reader::BufferedRecord, solo},
        reports::failures::LetterError,
    },
    keys::Leader,
    record::Record,
};

/// The limit on dead letters in flight per member.
const IN_FLIGHT_MAX: usize = 256;
/// How often a dead letter that waits for an operator looks for a change.
const OPERATOR_POLL: Duration = Duration::from_secs(1);
/// How often a dead letter looks whether the check for erased records has ended.
const ERASURE_POLL: Duration = Duration::from_millis(50);
/// How long a topic may take to leave the member's set, once the member has lost the right to read it.
const LEAVING_TIMEOUT: Duration = Duration::from_secs(5);

/// A dead letter that is not stored yet.
struct Letter<'a> {
    /// The error says why none can be built.
    record: Result<Record, String>,
    /// The policy whose limit on deliveries the original record has reached.
    policy: Option<&'a PolicyRef>,
    /// Why the original record was given up.
    reason: Arc<str>,
}

/// Publishes a member's dead letters.
pub(in crate::group) struct DlqTask {
    member: Arc<Member>,
    /// The dead letters that wait for an operator. They must not hold up others, so they don't count as in flight. The
    /// partitions' windows bound their number.
    waiting: AtomicUsize,
}

impl DlqTask {
    pub(in crate::group) fn new(member: Arc<Member>) -> Self {
        Self { member, waiting: AtomicUsize::new(0) }
    }

    /// Publishes dead letters until the member stops.
    pub(in crate::group) async fn run(self) {
        let mut in_flight = FuturesUnordered::new();
        loop {
            for owned in self.member.partitions() {
                let capacity = (IN_FLIGHT_MAX + self.waiting.load(Relaxed)).saturating_sub(in_flight.len());
                let pending_dlq = owned.with_window(|window| window.take_pending_dlq(capacity)).unwrap_or_default();
                in_flight.extend(pending_dlq.into_iter().map(|offset| self.dead_letter(owned.clone(), offset)));
            }
            tokio::select! {
                Some(()) = in_flight.next() => {}
                () = self.member.wake_dlq_task.notified() => {}
            }
        }
    }

    /// Publishes one dead letter. Retries until it is stored, or no longer wanted.
    ///
    /// If the topic needs keys, a letter gets one, and is sent again at once. Other errors are retried with backoff,
    /// unless they end the member. A letter is never cut to fit, because it may become the record's last copy.
    async fn dead_letter(&self, owned: Arc<AssignedPartition>, offset: Offset) {
        self.store(&owned, offset).await;
        owned.control.unreported.set_dead_letter_error(&owned, offset, None);
    }

    async fn store(&self, owned: &AssignedPartition, offset: Offset) {
        // The record is not at fault if its delivery has failed because the database has another offset.
        owned.confirm_stored_offset().await;

        let settings = owned.control.settings();
        let Some(letter) = self.build_letter(owned, offset, settings.max_deliveries_policy.as_ref()) else { return };
        let Letter { mut record, policy, reason } = letter;

        let mut backoff = Backoff::new(Duration::from_millis(100), Duration::from_secs(5));
        let mut has_asked_for_seal = false;
        while self.is_wanted(owned, offset) {
            if owned.is_removed(offset) {
                crate::time::sleep(ERASURE_POLL).await;
                continue;
            }

            let Some(producer) = self.member.dlq.producer(owned.source()) else {
                if self.member.dlq.keeps() {
                    self.open(owned, offset, &mut backoff).await;
                    continue;
                }
                // The application has turned dead letters off.
                self.report_dropped(owned, offset, &reason);
                return self.dead_lettered(owned, offset);
            };

            let record = match &mut record {
                Ok(record) => record,
                Err(error) => return self.wait_for_operator(owned, offset, error.clone(), || false).await,
            };

            if !has_asked_for_seal {
                // Boxed, so that this step does not enlarge every dead letter in flight.
                match Box::pin(self.add_seal(owned, offset, record)).await {
                    Ok(()) => has_asked_for_seal = true,
                    Err(ClientError::Refused(refusal)) if refusal.denies_access() => {
                        return self.denied(owned, offset, refusal).await;
                    }
                    Err(error) => self.back_off(owned, offset, error.to_string(), &mut backoff).await,
                }
                // The record may have been removed meanwhile.
                continue;
            }

            let batch_bytes = producer.batch_bytes_max();
            let error = match producer.send(record.clone()).await {
                Ok(delivery) => match delivery.await {
                    Ok(_) => return self.stored(owned, offset, policy),
                    Err(DeliveryError::Rejected { refusal, .. } | DeliveryError::Unknown { last: refusal, .. })
                        if refusal.denies_access() =>
                    {
                        return self.denied(owned, offset, refusal).await;
                    }
                    Err(error) => error.to_string(),
                },
                Err(SendError::TooLarge { topic, .. }) => {
                    // Each attempt compresses the record, so the next one waits for another limit or another topic.
                    let has_changed = || {
                        producer.batch_bytes_max() != batch_bytes || producer.topic_deleted().now_or_never().is_some()
                    };
                    self.wait_for_operator(owned, offset, too_large(offset.get(), &topic), has_changed).await;
                    continue;
                }
                Err(SendError::KeyRequired { .. }) => {
                    add_key(&owned.topic, owned.claim.partition, offset, &mut record.key, &mut record.headers);
                    continue;
                }
                Err(SendError::TopicGone { topic }) => match self.reopen(owned.source()).await {
                    // The next attempt uses the new topic's producer.
                    Ok(()) => format!("topic {topic:?} was deleted"),
                    Err(ClientError::Refused(mut refusal)) if self.needs_operator(&refusal) => {
                        refusal.message = format!("the dead-letter topic {topic:?} was deleted: {}", refusal.message);
                        return self.member.fail_refused(refusal);
                    }
                    Err(error) => error.to_string(),
                },
                Err(error) => error.to_string(),
            };

            self.back_off(owned, offset, error, &mut backoff).await;
        }
    }

    /// Adds the proof that a replay needs once retention has deleted the finished original, if the topic does that.
    async fn add_seal(
        &self,
        owned: &AssignedPartition,
        offset: Offset,
        letter: &mut Record,
    ) -> Result<(), ClientError> {
        let Some(topic) = owned.topic_if_sealed() else { return Ok(()) };
        let leader = Leader::new(self.member.cluster.clone(), topic.clone(), owned.claim.partition);
        let mut request = SealRecordRequest::default();
        request.topic_id = leader.topic_id();
        request.partition = owned.claim.partition.get();
        request.offset = offset.get();

        let seal = leader.send(&request).await.inspect_err(|_| topic.request_refresh())?.seal;
        if !seal.is_empty() {
            letter.headers.push((SEAL_HEADER.to_owned(), seal.into()));
        }
        Ok(())
    }

    /// Returns once `has_changed` holds, or the record has stopped waiting for its dead letter.
    async fn wait_for_operator(
        &self,
        owned: &AssignedPartition,
        offset: Offset,
        error: String,
        has_changed: impl Fn() -> bool,
    ) {
        // `busbar sub` hides this module's retries, but must say why a record waits for good.
        let record = format!("{}/{}/{offset}", owned.topic, owned.claim.partition);
        tracing::warn!(target: "busbar_client::group::dead_letter", "record {record} waits: {error}");
        let error = LetterError { text: error, needs_operator: true };
        owned.control.unreported.set_dead_letter_error(owned, offset, Some(error));
        self.waiting.fetch_add(1, Relaxed);
        self.member.wake_dlq_task.notify_one();

        while !has_changed() && self.is_wanted(owned, offset) {
            crate::time::sleep(OPERATOR_POLL).await;
        }
        self.waiting.fetch_sub(1, Relaxed);
    }

    async fn back_off(&self, owned: &AssignedPartition, offset: Offset, error: String, backoff: &mut Backoff) {
        tracing::warn!(topic = %owned.topic, %offset, error, "dead letter not stored yet");
        let error = LetterError { text: error, needs_operator: false };
        owned.control.unreported.set_dead_letter_error(owned, offset, Some(error));
        crate::time::sleep(backoff.next_jittered(self.member.cluster.env.random(), None)).await;
    }

    /// Makes one attempt to open the producer for a matched topic's first dead letter, and backs off if that fails.
    async fn open(&self, owned: &AssignedPartition, offset: Offset, backoff: &mut Backoff) {
        // Boxed, so that this rare step does not enlarge every dead letter in flight.
        match Box::pin(self.member.dlq.ensure(&self.member.cluster, owned.source())).await {
            Ok(()) => {}
            Err(ClientError::Refused(refusal)) if refusal.denies_access() => self.denied(owned, offset, refusal).await,
            Err(error) => self.back_off(owned, offset, error.to_string(), backoff).await,
        }
    }

    /// Whether the record still waits for its dead letter. The member may have lost the partition, or an operator may
    /// have skipped the record. A removed record gets no dead letter either, because that copy would defeat an erasure.
    fn is_wanted(&self, owned: &AssignedPartition, offset: Offset) -> bool {
        if owned.is_removed(offset) {
            self.member.handle_events(owned.drop_removed(&self.member.clock()));
            self.member.inbox.wake();
            self.member.wake_committer.notify_one();
        }
        owned.with_window(|window| window.dlq_entry(offset).is_some()) == Some(true)
    }

    /// Builds the dead letter of a record; `None` if the partition is closed or the record no longer waits for one.
    fn build_letter<'a>(
        &self,
        owned: &AssignedPartition,
        offset: Offset,
        max_deliveries_policy: Option<&'a PolicyRef>,
    ) -> Option<Letter<'a>> {
        let topic_id = owned.source_id();
        let letter = owned.with_window(|window| {
            let entry: DlqEntry<'_, BufferedRecord> = window.dlq_entry(offset)?;
            if entry.is_poison() {
                solo::log_poison(&owned.topic, owned.claim.partition, offset);
            }
            let policy = if entry.exhausted { max_deliveries_policy } else { None };
            let record = self.member.dlq.letter(owned, topic_id, &entry, policy);
            Some(Letter { record, policy, reason: entry.reason })
        });
        letter.flatten()
    }

    /// Counts a stored dead letter, and marks its original record as done.
    fn stored(&self, owned: &AssignedPartition, offset: Offset, policy: Option<&PolicyRef>) {
        self.member.counters.dead_lettered.add(1);
        metrics::given_up(
            &self.member.cluster.server,
            owned.source(),
            &self.member.options.group,
            metrics::GivenUp::DeadLetter,
        );
        owned.control.unreported.add_dead_letter();
        if policy.is_some() {
            owned.control.report(Some((owned.claim.partition, offset)), DeliveryAction::DeadLettered, policy);
        }
        self.dead_lettered(owned, offset);
    }

    /// Fails a member that may not publish dead letters. The record is left to the partition's next owner.
    async fn denied(&self, owned: &AssignedPartition, offset: Offset, mut refusal: Refusal) {
        // The right to the dead letters may have gone with that to a matched topic, whose partitions then close.
        if self.member.may_have_lost(owned.source(), &refusal) {
            let closed = self.member.wait_until(|| owned.is_closed());
            if crate::time::timeout(LEAVING_TIMEOUT, closed).await.is_ok() {
                return;
            }
        }

        let record = format!("{}/{}/{offset}", owned.topic, owned.claim.partition);
        refusal.message += &format!("; {record} needs a dead letter, and stays in its group until then");
        self.member.fail_refused(refusal);
    }

    fn report_dropped(&self, owned: &AssignedPartition, offset: Offset, reason: &str) {
        let group = self.member.options.group.as_str();
        let record = format!("{}/{}/{offset}", owned.topic, owned.claim.partition);
        tracing::debug!(group, record, reason, "dropping a record");
        metrics::given_up(&self.member.cluster.server, owned.source(), group, metrics::GivenUp::Dropped);
        self.member.counters.dropped.add(|records| LossWarning::Dropped { group, record: &record, reason, records });
    }

    fn dead_lettered(&self, owned: &AssignedPartition, offset: Offset) {
        self.member.handle_events(owned.dead_lettered(offset, &self.member.clock()));
        self.member.inbox.wake();
        self.member.wake_committer.notify_one();
    }

    /// Boxed, so that this rare step does not enlarge every dead letter in flight.
    async fn reopen(&self, source: &str) -> Result<(), ClientError> {
        Box::pin(self.member.dlq.reopen(&self.member.cluster, source)).await
    }

    /// Whether no retry can replace a deleted dead-letter topic. For a default topic, `UnknownTopic` means that a node
    /// lags or that the source was deleted too, and neither ends a member.
    fn needs_operator(&self, refusal: &Refusal) -> bool {
        refusal.denies_access() || (refusal.reason == Reason::UnknownTopic && !self.member.dlq.creates_topics())
    }
}
