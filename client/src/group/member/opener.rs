//! Opens newly assigned partitions: finds the start offset and the topic's *core*, which fetches batches, and restores
//! the window from the last commit. Retries until it succeeds or the member loses the partition.

use std::{
    sync::{Arc, atomic::Ordering},
    time::Duration,
};

use busbar_delivery::{
    state::State,
    window::{Policy, Window},
};
use busbar_proto::{Offset, PartitionId, Reason, Refusal, backoff::Backoff, v1};
use bytes::Bytes;
use futures::{StreamExt, stream};
use tokio::sync::Semaphore;

use super::{
    Member,
    assignment_diff::{Assigned, Claim},
};
use crate::{
    admin::transactions::Transactions,
    cluster::{
        Call, Repeat,
        watch::{TopicSet, TopicWatch},
    },
    consumer::{Core, OnLoss, StartAt, subscription::Subscription},
    error::ClientError,
    group::{
        partition::{
            AssignedPartition, PartitionEvents, options::ReadOptions, reader::BufferedRecord, solo::SoloAccess,
        },
        stored_offsets::Lookup,
    },
    resilience::RETRY_BACKOFF,
    runtime::task::Kind,
};

/// The limit on partitions that are opened concurrently.
const CONCURRENT_OPENS_MAX: usize = 16;
/// The timeout for the first request to a partition's leader. It doubles with each attempt.
const FIRST_TIMEOUT: Duration = Duration::from_secs(1);

/// Opens the partitions that one assignment added.
pub(super) struct PartitionOpener {
    member: Arc<Member>,
    /// Each partition's share of the member's credit, in bytes.
    share: u64,
    /// Taken for each attempt, so that partitions without a leader do not block the others.
    permits: Semaphore,
}

impl PartitionOpener {
    pub(in crate::group) fn new(member: Arc<Member>, share: u64) -> Self {
        Self { member, share, permits: Semaphore::new(CONCURRENT_OPENS_MAX) }
    }

    /// Opens the new partitions, and resizes the credit of the existing ones to the new share.
    pub(in crate::group) async fn run(self, added: Vec<(Arc<AssignedPartition>, Assigned)>) {
        for core in self.member.cores.lock().await.values() {
            // A separate statement, or the view would stay locked while each subscription is locked. Subscriptions take
            // the two locks in the opposite order.
            let credit_bytes_min = core.topic.view().credit_bytes_min() as u64;
            core.resize(self.share.max(credit_bytes_min));
        }

        let open = |(owned, assigned)| self.open_one(owned, assigned);
        stream::iter(added).for_each_concurrent(None, open).await;
    }

    async fn open_one(&self, owned: Arc<AssignedPartition>, assigned: Assigned) {
        // Without a permit, so that a hook that hangs holds up only its own partition.
        let lookup = Lookup::first(&self.member, &owned).await;

        let mut backoff = RETRY_BACKOFF;
        let mut timeouts = Backoff::new(FIRST_TIMEOUT, self.member.cluster.request_timeout);
        while !owned.is_closed() {
            let permit = self.permits.acquire().await;
            let opened = self.try_open(&owned, &assigned, lookup.as_ref(), timeouts.next_delay()).await;
            drop(permit);

            match opened {
                Ok(()) => return,
                Err(ClientError::Refused(refusal))
                    if refusal.denies_access() && !self.member.may_have_lost(&owned.topic, &refusal) =>
                {
                    return self.member.fail_refused(refusal);
                }
                Err(error) => {
                    let topic = &owned.topic;
                    let partition = owned.claim.partition;
                    tracing::debug!(%topic, %partition, %error, "cannot open the partition yet");
                }
            }
            crate::time::sleep(backoff.next_jittered(self.member.cluster.env.random(), None)).await;
        }
    }

    /// Makes one attempt to restore a partition's window and to start fetching at the window's next offset.
    async fn try_open(
        &self,
        owned: &Arc<AssignedPartition>,
        assigned: &Assigned,
        lookup: Option<&Lookup>,
        timeout: Duration,
    ) -> Result<(), ClientError> {
        let Claim { partition, .. } = owned.claim;
        let core = self.topic_core(owned, assigned).await?;
        let (mut offset, mut state, record_time_ms) = match &assigned.committed {
            Some(committed) => decode_commit(owned, committed),
            // An offset that was meant for the original topic could skip replays.
            None if owned.origin.is_some() && matches!(self.member.options.from, StartAt::Offset(_)) => {
                (Offset::ZERO, State::fresh(Offset::ZERO), 0)
            }
            None => {
                let offset = self.start_offset(&core, partition, timeout).await?;
                (offset, State::fresh(offset), 0)
            }
        };
        if let Some(lookup) = lookup {
            offset = lookup.resume(offset, &mut state, assigned.committed.is_some());
        }

        let bytes_max = self.share.max(core.topic.view().credit_bytes_min() as u64);
        let by_key = self.member.by_key.load(Ordering::Acquire);
        let mut policy = Policy { bytes_max: bytes_max as usize, by_key, ..self.member.options.policy };
        let in_order = self.member.options.rules.keeps_partition_order;
        if in_order {
            // The reader keeps the window at one record. A window that counts as full would spill that record while it
            // waits, and later records would overtake it.
            policy.records_max = usize::MAX;
            policy.bytes_max = usize::MAX;
        }
        let mut window = Window::new(policy, offset, state, record_time_ms);
        self.handle_earlier_crash(owned, &mut window, offset);
        if assigned.committed.is_none() || lookup.is_some() {
            // Have the start offset committed, or the next owner could start later and skip records.
            window.begin();
        }

        let subscribe = |core: &Core, from: Offset| {
            let from = StartAt::Offset(from.get());
            let subscription = Subscription::new(partition, from, OnLoss::Earliest, bytes_max);
            core.add(subscription.following(owned.log_start.clone(), owned.erasures.clone()), owned.assignment_epoch);
        };
        let dead_batch_bytes_max = self.member.dlq.batch_bytes_max(&core.topic);
        // A replay is wanted, even if a record with its identity was acknowledged.
        let dedup = self.member.options.dedup.clone().filter(|_| owned.origin.is_none());
        let stop = self.member.options.stop.clone();
        let keyless_warning = self.member.keyless_warning.clone();
        let group = self.member.options.group.clone();
        let options =
            ReadOptions { group: group.clone(), dedup, keyless_warning, stop, in_order, dead_batch_bytes_max };
        let solo = SoloAccess::new(self.member.solo_slot.clone(), group, owned.topic.clone(), partition);

        let is_open = owned.open(core, window, options, solo, subscribe);
        if is_open {
            self.finish_opening(owned);
        }
        Ok(())
    }

    /// Logs that a restored window has *suspects*: records that may have crashed the partition's earlier owner.
    /// Suspects are delivered in batches, and *solo*, one at a time, only after a second crash.
    /// A member's rules can turn suspicion off.
    fn handle_earlier_crash(&self, owned: &AssignedPartition, window: &mut Window<BufferedRecord>, offset: Offset) {
        let partition = owned.claim.partition;
        if !self.member.options.rules.suspects_records_after_crash {
            window.suspect_nothing();
        }

        if window.has_unread_suspects() {
            tracing::info!(
                group = self.member.options.group,
                topic = %owned.topic,
                %partition,
                %offset,
                "an earlier owner crashed or lost its session; records that it may have held are delivered again"
            );
        }
    }

    /// Applies the member's latest settings to a window that was just installed, and wakes the committer and the
    /// reader.
    fn finish_opening(&self, owned: &AssignedPartition) {
        if self.member.by_key.load(Ordering::Acquire) {
            // Per-key ordering may have been turned on after the window was created and before it was installed.
            owned.with_window(|window| window.enable_key_order(BufferedRecord::key));
        }
        owned.with_window(|window| window.widen(self.member.batch_records.load(Ordering::Acquire)));
        let events = owned.with_window(|window| (window.is_dirty(), window.is_urgent()));
        let (dirty, urgent) = events.unwrap_or_default();
        self.member.handle_events(PartitionEvents { dirty, urgent, ..Default::default() });
        self.member.inbox.wake();
        self.member.changed.notify_waiters();
    }

    /// Returns the topic's fetching core, which all its partitions in this member share.
    async fn topic_core(&self, owned: &AssignedPartition, assigned: &Assigned) -> Result<Arc<Core>, ClientError> {
        let mut cores = self.member.cores.lock().await;
        // Forget a deleted topic's core once it is unused. This map and the maintenance task account for two
        // references. `matches` forgets the cores of matched topics.
        cores.retain(|_, core| !core.topic.view().gone || core.is_matched() || Arc::strong_count(core) > 2);
        // A topic keeps its id through a rename and an undelete, but its watch ends.
        let is_usable =
            |core: &&Arc<Core>| core.is_matched() || (!core.topic.view().gone && *core.topic.name == *assigned.topic);
        if let Some(core) = cores.get(&assigned.claim.topic).filter(is_usable) {
            return Ok(core.clone());
        }

        let (topic, tasks) = match &self.member.options.matched {
            // A matched topic's tasks stop when the topic leaves the set.
            Some(set) if owned.origin.is_none() && !self.member.options.wanted.is_named(&assigned.topic) => {
                (matched_watch(set, assigned)?, self.member.tasks.child())
            }
            _ => (self.named_watch(assigned).await?, self.member.tasks.clone()),
        };

        let inbox = self.member.inbox.clone();
        let streams = self.member.streams.clone();
        let mut selection = self.member.options.selection.clone();
        selection.shared_credit = self.member.shared_credits.get(self.member.options.rank_of(&owned.topic)).cloned();
        if owned.origin.is_some() {
            // A replay is meant for this group, whose filter may have changed since the record failed.
            selection.filter = None;
        }
        let core = Core::new(self.member.cluster.clone(), topic, tasks, streams, inbox, selection, []);
        core.tasks.spawn(Kind::ConsumerMaintenance, core.clone().run_maintenance());
        cores.insert(assigned.claim.topic, core.clone());
        Ok(core)
    }

    async fn named_watch(&self, assigned: &Assigned) -> Result<Arc<TopicWatch>, ClientError> {
        let topic = TopicWatch::open(&self.member.cluster, &assigned.topic).await?;
        if topic.view().id != assigned.claim.topic {
            let text = format!(
                "the name {:?} now belongs to another topic, or the responding node lags behind",
                assigned.topic
            );
            return Err(ClientError::Refused(Refusal::new(Reason::UnknownTopic, text)));
        }

        self.member.warn_when_deleted(&topic);
        Ok(topic)
    }

    /// Finds the start offset of a partition that has no committed offset.
    async fn start_offset(
        &self,
        core: &Core,
        partition: PartitionId,
        timeout: Duration,
    ) -> Result<Offset, ClientError> {
        if let StartAt::Offset(offset) = self.member.options.from {
            return Ok(Offset::new(offset));
        }

        if self.member.options.from == StartAt::Latest {
            // The high watermark may be in the middle of a transaction.
            let transactions = Transactions::new(self.member.cluster.clone());
            let topic_id = core.topic.view().id;
            let bounds = transactions.stable_offsets_within(timeout, topic_id, partition.get(), None).await?;
            return Ok(Offset::new(bounds.last_stable_offset));
        }

        let call = Call { what: "read the bounds of a partition", repeat: Repeat::Safe, timeout };
        let topic_id = Bytes::copy_from_slice(core.topic.view().id.as_bytes());
        let at_time_ms = match self.member.options.from {
            StartAt::Time(time_ms) => Some(time_ms),
            StartAt::Earliest | StartAt::Latest | StartAt::Offset(_) => None,
        };
        let request = v1::OffsetsRequest { topic_id, partition: partition.get(), at_time_ms };

        let bounds = self.member.cluster.send(call, &request).await?;
        Ok(Offset::new(match at_time_ms {
            Some(_) => bounds.offset_at_time.unwrap_or(bounds.high_watermark),
            None => bounds.log_start,
        }))
    }
}

/// The coordinator may match a topic before the member's own watch does.
fn matched_watch(set: &TopicSet, assigned: &Assigned) -> Result<Arc<TopicWatch>, Refusal> {
    set.get(assigned.claim.topic).ok_or_else(|| {
        set.request_refresh();
        Refusal::new(Reason::UnknownTopic, format!("the metadata of topic {:?} has not arrived", assigned.topic))
    })
}

/// Decodes a commit. Undecodable state is ignored, because it is safe to resume from the offset alone.
fn decode_commit(owned: &AssignedPartition, committed: &v1::Committed) -> (Offset, State, i64) {
    let offset = Offset::new(committed.offset);
    let state = State::decode(offset, &committed.state).unwrap_or_else(|error| {
        let topic = &owned.topic;
        let partition = owned.claim.partition;
        tracing::warn!(%topic, %partition, %error, "cannot decode the committed state; resuming from the offset alone");
        State::fresh(offset)
    });
    (offset, state, committed.record_time_ms)
}
