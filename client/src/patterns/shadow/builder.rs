//! Starts a shadow follower, which copies records from a source topic to a target topic: fences the previous follower,
//! and finds out where to continue.
//!
//! A restore from the bucket gives a topic a new id and may lose the newest records; the topic's lineage tells what has
//! survived.

use std::{sync::Arc, time::Duration};

use busbar_proto::{Reason, TopicId, limits, ops::TopicRole, policy::Percent};
use futures::{StreamExt as _, TryStreamExt as _, future::BoxFuture, stream};
use twox_hash::XxHash64;

use super::{
    CopyScope, ShadowError, ShadowFollower, ShadowStats,
    baselines::Baselines,
    checkpoint::Checkpoint,
    copy,
    follower::Reader,
    former_journals::{self, FormerJournals},
    rerouting::{LaterCopies, Merge},
};
use crate::{
    Compression, TopicLineage,
    admin::{Admin, Cleanup},
    cluster::Cluster,
    consumer::{ConsumerBuilder, OnLoss, StartAt},
    error::ClientError,
    patterns::{
        journal_topic::{self, UnknownTopicGrace},
        positions::Positions,
        resumable::ResumableProducer,
        scan::{Scan, Span, bounds, id_of, stable_bounds},
    },
    producer::Role,
    topic_link,
};

/// How long a follower waits out an outage.
const DELIVERY_TIMEOUT: Duration = Duration::from_secs(24 * 3600);
/// The credit of all partitions together, while they are merged.
const MERGE_CREDIT_BYTES: usize = 32 << 20;
const CONCURRENT_FENCES_MAX: usize = 32;

/// The options of a [`ShadowFollower`]; see [`Client::shadow`](crate::Client::shadow).
#[derive(Clone, Debug)]
#[must_use = "a builder does nothing until build() is called"]
pub struct ShadowBuilder {
    /// The cluster of the target and the journal.
    cluster: Arc<Cluster>,
    source_cluster: Arc<Cluster>,
    source: String,
    target: String,
    scope: Option<CopyScope>,
    percent: Percent,
    starts_at_end: bool,
    stops_at_end: bool,
}

/// The source or the target, as a starting follower finds it.
struct TopicState {
    /// The offsets that matter in each partition: the source's readable records, or the target's possible copies.
    spans: Vec<Span>,
    lineage: TopicLineage,
    /// The names that copies give as their origin. Empty for the target.
    names: Vec<String>,
}

impl ShadowBuilder {
    pub(crate) fn new(cluster: Arc<Cluster>, source: String, target: String) -> Self {
        Self {
            source_cluster: cluster.clone(),
            cluster,
            source,
            target,
            scope: None,
            percent: Percent::ALL,
            starts_at_end: false,
            stops_at_end: false,
        }
    }

    /// Copies `scope` from a topic of `source_cluster`, and then stops.
    pub(crate) fn scoped(self, source_cluster: Arc<Cluster>, scope: CopyScope) -> Self {
        Self { source_cluster, scope: Some(scope), ..self }
    }

    /// The share of the records to copy. Default: all.
    pub fn percent(mut self, percent: Percent) -> Self {
        self.percent = percent;
        self
    }

    /// Whether the first follower of these topics leaves out what is stored already. Default: no.
    pub fn start_at_end(mut self, starts_at_end: bool) -> Self {
        self.starts_at_end = starts_at_end;
        self
    }

    /// Whether the follower stops once it has passed what is stored at its start. Default: no.
    pub fn stop_at_end(mut self, stops_at_end: bool) -> Self {
        self.stops_at_end = stops_at_end;
        self
    }

    /// Takes over from the last follower of these topics. The first one creates the journal `TO.from.FROM`.
    ///
    /// # Errors
    /// A topic does not exist, both are the same, the caller lacks a right, or no broker responds.
    pub async fn build(self) -> Result<ShadowFollower, ShadowError> {
        self.start().await
    }

    fn journal(&self) -> String {
        format!("{}{}{}", self.target, former_journals::INFIX, self.source)
    }

    /// The producer name for `topic`. The name has the form of an outbox relay's, so claiming the name takes only the
    /// right to publish to `topic`.
    fn producer_name(&self, topic: &str) -> String {
        format!("shadow-{:016x}.{topic}", XxHash64::oneshot(0, self.source.as_bytes()))
    }

    async fn open(&self, topic: &str, compression: Compression) -> Result<ResumableProducer, ClientError> {
        let name = self.producer_name(topic);
        ResumableProducer::open_as(Role::Replay, compression, &self.cluster, topic, name, DELIVERY_TIMEOUT).await
    }

    fn start(self) -> BoxFuture<'static, Result<ShadowFollower, ShadowError>> {
        Box::pin(async move {
            self.prepare_topics().await?;
            // Makes backups and restores of the target include the journal.
            topic_link::link(&self.cluster, Some(&self.target), TopicRole::Journal, &self.journal()).await;
            // A copy of a topic is meant to take the place of its source, so it is no shadow.
            if self.scope.is_none() {
                topic_link::link(&self.cluster, Some(&self.source), TopicRole::Shadow, &self.target).await;
            }

            let mut grace = UnknownTopicGrace::new(&self.cluster);
            loop {
                match self.resume().await {
                    Err(ShadowError::Client(error)) => grace.back_off(error).await?,
                    result => return result,
                }
            }
        })
    }

    async fn prepare_topics(&self) -> Result<(), ClientError> {
        let invalid =
            |rule| ClientError::InvalidOption { option: "the target", found: format!("{:?}", self.target), rule };
        if self.source == self.target && Arc::ptr_eq(&self.source_cluster, &self.cluster) {
            return Err(invalid("it must differ from the source"));
        }
        if self.producer_name(&self.journal()).len() > limits::TOPIC_NAME_BYTES_MAX {
            return Err(invalid("the names of both topics may have 219 bytes together"));
        }

        // These reads show every finished change, so a topic that they do not find is missing.
        let admin = Admin::new(self.cluster.clone());
        Admin::new(self.source_cluster.clone()).describe_topic(&self.source).await?;
        admin.describe_topic(&self.target).await?;
        match admin.describe_topic(self.journal()).await {
            Err(error) if error.reason() == Some(Reason::UnknownTopic) => {}
            found => return found.map(drop),
        }

        let mut grace = UnknownTopicGrace::new(&self.cluster);
        let journal = self.journal();
        while let Err(error) = journal_topic::create(&self.cluster, &self.target, &journal, Cleanup::Compact).await {
            grace.back_off(error).await?;
        }
        Ok(())
    }

    /// Fences the previous follower, and builds a follower that continues after the last stored copy.
    async fn resume(&self) -> Result<ShadowFollower, ShadowError> {
        let cluster = &self.cluster;
        let journal = self.open(&self.journal(), Compression::None).await?;
        let compression = self.scope.as_ref().map_or(Compression::None, |scope| scope.compression);
        let copies = self.open(&self.target, compression).await?;
        let last = self.last_checkpoint(&journal).await?;
        let (target_spans, target_id) = self.fence(&copies).await?;
        let (source_spans, described) = stable_bounds(&self.source_cluster, &self.source).await?;
        let source_id = id_of(&described)?;
        let lineage = TopicLineage::fetch(&self.source_cluster, source_id).await?;
        let former = FormerJournals::find(cluster, &self.target, &self.journal(), &lineage).await?;
        // A follower under other names had another producer, so its copies may lie anywhere up to the end.
        let has_former = !former.checkpoints.is_empty();
        let target_spans = if has_former { bounds(cluster, &self.target).await?.0 } else { target_spans };

        let saved = last.as_ref().map(|(saved, _)| saved.clone());
        let progress_of = |(saved, _): &(Checkpoint, Baselines)| {
            let read = saved.source.started().map(|(_, offset)| offset).fold(0, u64::saturating_add);
            (lineage.includes(saved.source.topic), read)
        };
        let last = former.checkpoints.into_iter().chain(last).max_by_key(progress_of);

        let names = former.source_names.into_iter().chain([self.source.clone()]).collect();
        let source = TopicState { spans: source_spans, lineage, names };
        let lineage = TopicLineage::fetch(cluster, target_id).await?;
        let target = TopicState { spans: target_spans, lineage, names: Vec::new() };

        let is_by_key = self.scope.as_ref().map_or(copies.has_key_index(), |scope| scope.by_key);
        let mut later_copies = is_by_key.then(LaterCopies::default);
        let (mut start, baselines) = self.find_start(last, &source, &target, later_copies.as_mut()).await?;
        let removed = self.pass_removed(&mut start, &source.spans);
        let progress = Checkpoint { source: start, target: ends(target_id, &target.spans) };
        let mut baselines = baselines.unwrap_or_else(|| Baselines::new(progress.clone()));
        baselines.note_start(&progress);

        let reader = self.reader(&progress.source).await?;
        let mut follower = ShadowFollower {
            cluster: cluster.clone(),
            source: self.source.clone(),
            reader,
            later_copies,
            copies,
            journal,
            percent: self.percent,
            scope: self.scope.clone(),
            until: self.until(source.spans),
            progress,
            saved,
            baselines,
            stats: ShadowStats { removed, ..ShadowStats::default() },
        };

        // No copy may precede the first checkpoint, or the next follower would not look for it.
        follower.save().await?;
        Ok(follower)
    }

    async fn reader(&self, start: &Positions) -> Result<Reader, ClientError> {
        // The statistics report removed records. An error would stop every later run at the same offset.
        let mut consumer =
            ConsumerBuilder::new(self.source_cluster.clone(), self.source.clone()).on_loss(OnLoss::Earliest);
        if let Some(scope) = self.scope.as_ref().filter(|scope| scope.by_key) {
            // Each reader is a consumer of its own, which raises its share to the size of one batch.
            consumer = consumer.credit_bytes(MERGE_CREDIT_BYTES / scope.offsets.len().max(1));
            let readers = (0..).zip(&scope.offsets).map(|(partition, offsets)| {
                consumer.clone().span(partition, start.get(partition)..offsets.end, DELIVERY_TIMEOUT)
            });
            return Ok(Reader::ByTimestamp(Merge::new(readers.collect())));
        }

        for (partition, offset) in start.started() {
            consumer = consumer.from_in(partition, StartAt::Offset(offset));
        }
        Ok(Reader::ByArrival(Box::new(consumer.build().await?)))
    }

    /// Moves `start` past the records that are gone, and counts them, in a scope with those of earlier followers. The
    /// consumer would not count them all: it reads nothing if nothing is left, and takes 0 for the log start.
    fn pass_removed(&self, start: &mut Positions, stored: &[Span]) -> u64 {
        let Some(scope) = &self.scope else {
            let mut removed = 0;
            for span in stored {
                // A follower that has read nothing of a partition starts at its log start, and misses nothing.
                let position = start.get(span.partition);
                if (1..span.from).contains(&position) {
                    removed += span.from - position;
                    start.advance(span.partition, span.from);
                }
            }
            return removed;
        };
        let mut removed = scope.removed;
        for (span, offsets) in stored.iter().zip(&scope.offsets) {
            let first_kept = span.from.min(offsets.end);
            removed += first_kept.saturating_sub(start.get(span.partition));
            start.advance(span.partition, first_kept);
        }
        removed
    }

    /// The spans of the source after which the follower stops, given those that are `stored`.
    fn until(&self, stored: Vec<Span>) -> Option<Vec<Span>> {
        let Some(scope) = &self.scope else { return self.stops_at_end.then_some(stored) };
        let spans = stored.into_iter().zip(&scope.offsets).map(|(span, offsets)| Span { to: offsets.end, ..span });
        Some(spans.collect())
    }

    /// Where to continue in the source, given the journal's `last` checkpoint. Also returns that checkpoint's
    /// baselines, unless the follower starts afresh.
    async fn find_start(
        &self,
        last: Option<(Checkpoint, Baselines)>,
        source: &TopicState,
        target: &TopicState,
        later_copies: Option<&mut LaterCopies>,
    ) -> Result<(Positions, Option<Baselines>), ShadowError> {
        let source_id = source.lineage.id();

        // A checkpoint for an unrelated target with the same name does not count. Without one, this is the first
        // follower.
        let last = last.filter(|(saved, _)| target.lineage.includes(saved.target.topic));
        let Some((saved, mut baselines)) = last else {
            let mut start =
                if self.starts_at_end { ends(source_id, &source.spans) } else { Positions::start(source_id) };
            for (partition, offsets) in (0..).zip(self.scope.iter().flat_map(|scope| &scope.offsets)) {
                start.advance(partition, offsets.start);
            }
            return Ok((start, None));
        };

        // If the source was deleted and created again, all its records are new.
        if !source.lineage.includes(saved.source.topic) {
            return Ok((Positions::start(source_id), None));
        }

        // If a restore has lost copies that the checkpoint covers, go back to a baseline.
        let has_lost_copies = saved.target.exceed(&target.lineage);
        let intact = if has_lost_copies { baselines.rewind(&target.lineage) } else { saved };

        // Checkpoints lag behind the copies, so continuing at a checkpoint would duplicate records. The target is
        // therefore scanned for later copies, each of which names its original.
        let copied = self.add_later_copies(intact, source, &target.spans, later_copies).await?;
        Ok((copied.carried_to(&source.lineage), Some(baselines)))
    }

    /// Fences earlier followers in all partitions of a producer's topic. Returns spans with all that they have stored.
    async fn fence(&self, producer: &ResumableProducer) -> Result<(Vec<Span>, TopicId), ClientError> {
        // This call makes sure that the producer knows all partitions.
        producer.partition_counts().await?;
        let fences = stream::iter(0..producer.partitions()).map(|partition| producer.last_offset(partition));
        let last: Vec<Option<u64>> = fences.buffered(CONCURRENT_FENCES_MAX).try_collect().await?;

        let (stored, described) = bounds(&self.cluster, producer.topic()).await?;
        let span = |(partition, last): (u32, Option<u64>)| {
            let (from, end) = stored.get(partition as usize).map_or((0, 0), |span| (span.from, span.to));
            // A partition forgets a producer that has been idle for long. Its records may then lie anywhere up to the
            // end.
            Span { partition, from, to: last.map_or(end, |last| last + 1) }
        };
        Ok(((0..).zip(last).map(span).collect(), id_of(&described)?))
    }

    async fn last_checkpoint(
        &self,
        journal: &ResumableProducer,
    ) -> Result<Option<(Checkpoint, Baselines)>, ShadowError> {
        let (spans, _) = self.fence(journal).await?;
        let last = spans.first().map(|span| Span { from: span.from.max(span.to.saturating_sub(1)), ..*span });
        let mut scan = Scan::<ShadowError>::new(&self.cluster, journal.topic(), last);
        let Some(record) = scan.next().await? else { return Ok(None) };

        let saved = Checkpoint::parse(record.value()).ok_or_else(|| ShadowError::Journal(self.journal()))?;
        let baselines = Baselines::read(&record, &saved);
        Ok(Some((saved, baselines)))
    }

    /// The positions in the source, counting the copies that were stored after the checkpoint. Copies that go by key
    /// move no position, and are added to `later_copies`.
    async fn add_later_copies(
        &self,
        mut saved: Checkpoint,
        source: &TopicState,
        written: &[Span],
        mut later_copies: Option<&mut LaterCopies>,
    ) -> Result<Positions, ShadowError> {
        let later: Vec<Span> = written
            .iter()
            .map(|span| Span { from: span.from.max(saved.target.get(span.partition)), ..*span })
            .collect();
        let mut scan = Scan::<ShadowError>::new(&self.cluster, &self.target, later);
        while let Some(record) = scan.next().await? {
            let origin = source.names.iter().find_map(|name| copy::origin(&record, name));
            let Some((partition, offset)) = origin else { continue };
            let Some(later_copies) = &mut later_copies else {
                saved.source.advance(partition, offset.saturating_add(1));
                continue;
            };
            // If a restore has lost the original, another record gets its offset.
            if offset < source.lineage.shared_end(saved.source.topic, partition) {
                later_copies.add((partition, offset), record.partition());
            }
        }
        Ok(saved.source)
    }
}

fn ends(topic: TopicId, spans: &[Span]) -> Positions {
    let mut positions = Positions::start(topic);
    spans.iter().for_each(|span| positions.advance(span.partition, span.to));
    positions
}
