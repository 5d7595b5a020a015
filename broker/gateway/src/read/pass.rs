//! Chooses the partitions of a pass, and opens its consumer. A read with a limit opens only the partitions that it
//! needs, and fetches about as much as it returns.

use std::{
    hash::{BuildHasher as _, BuildHasherDefault, DefaultHasher},
    ops::Bound,
    time::Duration,
};

use busbar_client::{ConsumerBuilder, OnLoss, StartAt, internal::SharedConsumer};
use tokio::{sync::OwnedSemaphorePermit, time::timeout};

use super::{PASS_PARTITIONS, output::Framing, params::Offsets, plan::Plan};
use crate::{problem::Problem, state::Gateway};

/// How long the first pass may take to open before the response starts. It holds one of the node's turns meanwhile.
const FIRST_PASS_TIMEOUT: Duration = Duration::from_millis(200);

/// One consumer's read of stored records.
pub(super) struct Pass {
    pub(super) consumer: SharedConsumer,
    /// The exclusive end offset of each of its partitions.
    pub(super) ends: Offsets,
    /// One of the node's `PASSES_MAX` turns.
    pub(super) turn: Option<OwnedSemaphorePermit>,
}

impl Plan {
    /// Whether the read has yet to reach `offset` in `partition`.
    pub(super) fn is_before(&self, partition: u32, offset: u64) -> bool {
        self.positions.get(&partition).is_none_or(|&position| position < offset)
    }

    /// The partitions that have not reached their `ends`, with those ends.
    pub(super) fn unfinished(&self, ends: &Offsets) -> impl Iterator<Item = (u32, u64)> {
        let all = ends.iter().map(|(&partition, &end)| (partition, end));
        all.filter(move |&(partition, end)| self.is_before(partition, end))
    }

    /// Like [`Self::next_pass`], but a page starts with one partition. The choice varies with the cursor, or a reader
    /// that is slower than the producers would never get beyond the first partitions.
    pub(super) fn first_ends(&self, framing: Framing, left: u64) -> Offsets {
        let Some(ends) = &self.ends else { return Offsets::new() };
        if framing != Framing::Page {
            return self.next_pass(ends, left);
        }

        let hash = BuildHasherDefault::<DefaultHasher>::default().hash_one(&self.positions);
        let chosen = hash as usize % self.unfinished(ends).count().max(1);
        self.unfinished(ends).skip(chosen).take(1).collect()
    }

    /// The first unfinished partitions that hold `left` more records, but at most `PASS_PARTITIONS`, with their ends.
    pub(super) fn next_pass(&self, ends: &Offsets, left: u64) -> Offsets {
        let mut pass = Offsets::new();
        let mut missing = self.offsets_to_read(left);
        for (partition, end) in self.unfinished(ends).take(PASS_PARTITIONS) {
            pass.insert(partition, end);
            missing = missing.saturating_sub(self.distance_to(partition, end));
            if missing == 0 {
                break;
            }
        }
        pass
    }

    /// The offsets that `left` records take. A filter or a range of time may pass any number.
    fn offsets_to_read(&self, left: u64) -> u64 {
        let wants_all = self.source.filter.is_none() && self.times == (Bound::Unbounded, Bound::Unbounded);
        if wants_all { left } else { u64::MAX }
    }

    fn distance_to(&self, partition: u32, end: u64) -> u64 {
        end.saturating_sub(self.positions.get(&partition).copied().unwrap_or(0))
    }

    /// Whether the first pass has one partition, with more offsets than the read takes.
    pub(super) fn ends_within_first_pass(&self, framing: Framing, left: u64) -> bool {
        let ends = self.first_ends(framing, left);
        let has_enough = |(&partition, &end)| self.distance_to(partition, end) > self.offsets_to_read(left);
        ends.len() == 1 && ends.iter().all(has_enough)
    }

    /// Opens the first pass, if it can start at once. A broker has then checked the filter, the right to read and the
    /// position.
    pub(super) async fn open_first_pass(
        &self,
        gateway: &Gateway,
        framing: Framing,
        left: u64,
    ) -> Result<Option<Pass>, Problem> {
        let ends = self.first_ends(framing, left);
        if ends.is_empty() || left == 0 {
            return Ok(None);
        }

        let Ok(turn) = gateway.reads.clone().try_acquire_owned() else { return Ok(None) };
        let pass = self.open_pass(gateway, ends, left, Some(turn)).await?;
        let Ok(opened) = timeout(FIRST_PASS_TIMEOUT, pass.consumer.opened()).await else { return Ok(None) };
        opened?;
        Ok(Some(pass))
    }

    /// Checks the filter and the right to read without a pass, by a consumer at the end of a partition.
    pub(super) async fn check_readable(&self, gateway: &Gateway) -> Result<(), Problem> {
        let first_partition = Vec::from_iter(self.positions.keys().copied().take(1));
        let builder = self.builder().partitions(first_partition).from(StartAt::Latest);
        self.build(gateway, builder, 0).await.map(drop)
    }

    /// Opens a pass that reads up to `ends`, and returns at most `left` records.
    pub(super) async fn open_pass(
        &self,
        gateway: &Gateway,
        ends: Offsets,
        left: u64,
        turn: Option<OwnedSemaphorePermit>,
    ) -> Result<Pass, Problem> {
        let longest = ends.iter().map(|(&partition, &end)| self.distance_to(partition, end)).max().unwrap_or(0);
        let records = longest.min(self.offsets_to_read(left));
        let partitions: Vec<u32> = ends.keys().copied().collect();
        let consumer = self.open_consumer(gateway, Some(partitions), records).await?;
        Ok(Pass { consumer, ends, turn })
    }

    /// A consumer at the plan's positions, for at most this many `records` of each partition. `None` means all partitions.
    pub(super) async fn open_consumer(
        &self,
        gateway: &Gateway,
        partitions: Option<Vec<u32>>,
        records: u64,
    ) -> Result<SharedConsumer, Problem> {
        let mut builder = self.builder();
        for (&partition, &next) in &self.positions {
            if partitions.as_ref().is_none_or(|partitions| partitions.binary_search(&partition).is_ok()) {
                builder = builder.from_in(partition, StartAt::Offset(next));
            }
        }
        if let Some(partitions) = partitions {
            builder = builder.partitions(partitions);
        }
        self.build(gateway, builder, records).await
    }

    fn builder(&self) -> ConsumerBuilder {
        let topic = &self.source.topic;
        // A credit of 0 is raised to the minimum, one batch for each partition. With `OnLoss::Fail`, records that
        // retention has removed cause an error for the reader, and are not skipped silently.
        let builder = topic.client.consumer(&topic.name).on_loss(OnLoss::Fail).credit_bytes(0);
        match &self.source.filter {
            Some(filter) => builder.filter(filter),
            None => builder,
        }
    }

    async fn build(
        &self,
        gateway: &Gateway,
        builder: ConsumerBuilder,
        records: u64,
    ) -> Result<SharedConsumer, Problem> {
        let building = self.source.topic.consumers.consumer(builder, self.topic_id, records);
        Ok(gateway.read_batches.scope(building).await?)
    }
}
