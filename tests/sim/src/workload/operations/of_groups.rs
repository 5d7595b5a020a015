//! The operator's actions on groups and their dead letters.

use std::{collections::BTreeSet, ops::Range};

use anyhow::{Context as _, ensure};
use busbar_client::{ClientError, DeadLetterFilter, Reason, StartAt};
use busbar_proto::derived::DerivedTopic;
use busbar_views::{
    eviction::Eviction,
    pause::PauseChange,
    reporter::Reporter as _,
    reset::{Reset, Selection, Target},
    skip::{SkipOptions, SkippedRecord},
};

use super::{
    GROUPS, WORKERS,
    model::{Effect, Excuse, Group, Letter},
    operator::Operator,
    record_in,
};
use crate::{os, rng::SimRng};

const REWIND_MS: Range<u64> = 500..8_000;
const PAUSE_PERCENT: u64 = 60;
const EVICTION_MS: Range<u64> = 1_000..5_000;
/// The share of replays that are for one group.
const ONE_GROUP_PERCENT: u64 = 50;

impl Operator {
    pub(super) async fn reset(&self, number: usize, group: Group, rng: &mut SimRng) -> anyhow::Result<()> {
        let topic = self.operations.topic(number);
        let time = StartAt::Time(os::unix_ms() - rng.within(REWIND_MS) as i64);
        let to = *rng.pick(&[StartAt::Earliest, StartAt::Latest, time, time]);
        let selection = Selection { topics: BTreeSet::from([topic.name.clone()]), partition: None };
        let mut reset = Reset::plan(&self.admin, group, Target::Position(to), &selection).await?;
        let is_forced = true;
        let applied = reset.apply(&self.admin, is_forced).await;

        for to in &reset.offsets {
            self.note(&format!("resets partition {} to {}", to.partition, to.offset));
            for (effect, offsets) in [(Effect::Loss, 0..to.offset), (Effect::Repeat, to.offset..u64::MAX)] {
                self.order(Excuse::new(effect, topic.log).of_group(group).within(to.partition, offsets), &applied);
            }
        }
        Ok(applied?)
    }

    pub(super) async fn pause(&self, group: Group, rng: &mut SimRng) -> anyhow::Result<()> {
        if rng.percent(PAUSE_PERCENT) {
            PauseChange::pause(&self.admin, group, None).await?;
        } else {
            self.note("resumes");
            PauseChange::resume(&self.admin, group).await?;
        }
        Ok(())
    }

    pub(super) async fn skip(&self, number: usize, group: Group) -> anyhow::Result<()> {
        let topic = self.operations.topic(number);
        let partitions = self.admin.describe_group(group).await?.partitions;
        let next = partitions.iter().filter(|state| state.topic == topic.name).find_map(|state| {
            let offset = state.committed.as_ref()?.offset;
            (Some(offset) < state.high_watermark).then_some((state.partition, offset))
        });
        let (partition, offset) = next.context("no record waits")?;

        self.note(&format!("skips {partition}/{offset}"));
        let options = SkipOptions { topic: topic.name.clone(), partition, offset, force: false, dry_run: false };
        let skipped = SkippedRecord::run(&self.admin, group, options).await;
        self.order(
            Excuse::new(Effect::Loss, topic.log).of_group(group).within(partition, offset..offset + 1),
            &skipped,
        );
        skipped?;
        Ok(())
    }

    pub(super) async fn evict(&self, group: Group, rng: &mut SimRng) -> anyhow::Result<()> {
        let members: Vec<String> = if group == WORKERS {
            let workers = self.client.queue(group).describe().await?.workers;
            workers.into_iter().map(|worker| worker.id).collect()
        } else {
            let members = self.admin.describe_group(group).await?.members;
            members.iter().map(|member| member.member_id.to_string()).collect()
        };
        ensure!(!members.is_empty(), "the group has no member");
        let member = rng.pick(&members);
        let is_dry_run = false;
        Eviction::run(&self.admin, group, member, rng.ms(EVICTION_MS), is_dry_run).await?;
        Ok(())
    }

    pub(super) async fn replay(&self, number: usize, group: Group, rng: &mut SimRng) -> anyhow::Result<()> {
        let name = DerivedTopic::dead_letters_of(&self.operations.topic(number).name);
        self.admin.describe_topic(name.as_str()).await?;
        let letters = self.client.dead_letters(name.as_str());
        let pending = DeadLetterFilter::pending();
        let filter = if rng.percent(ONE_GROUP_PERCENT) { pending.of_group(group) } else { pending };
        // After a trim, the brokers erase a dead letter as soon as its replay is finished.
        self.insist("read the dead letters", || self.read_letters()).await;
        let report = self.insist("replay", || letters.replay(filter.clone(), None)).await;
        self.note(&format!("has replayed {:?}", report.to));
        // A later action may delete the dead letters that allow these replays.
        self.insist("read the dead letters", || self.read_letters()).await;
        Ok(())
    }

    /// Ends all pauses and evictions. A clock that was ahead makes an eviction last for an hour.
    pub(super) async fn release_groups(&self) {
        for group in GROUPS {
            self.insist("resume", || PauseChange::resume(&self.admin, group)).await;
            self.insist("lift the evictions", || self.lift_evictions(group)).await;
        }
    }

    async fn lift_evictions(&self, group: Group) -> Result<(), ClientError> {
        match self.admin.lift_evictions(group).await {
            Err(error) if error.reason() == Some(Reason::UnknownGroup) => Ok(()),
            lifted => lifted.map(drop),
        }
    }

    /// Gives the model the dead letters of all topics that there have been.
    pub(super) async fn read_letters(&self) -> anyhow::Result<()> {
        let logs = self.operations.shared.lock().logs.clone();
        let mut letters = Vec::new();
        for (name, log) in logs {
            let name = DerivedTopic::dead_letters_of(&name);
            match self.admin.describe_topic(name.as_str()).await {
                Err(error) if error.reason() == Some(Reason::UnknownTopic) => continue,
                described => drop(described?),
            }
            let topic = self.client.dead_letters(name.as_str());
            let mut reader = topic.read(DeadLetterFilter::all()).await?;
            while let Some(letter) = reader.next().await? {
                // A dead letter must count once, whichever names its topic has had.
                let location = format!("{log:?}/{}/{}", letter.partition(), letter.offset());
                let group = GROUPS.into_iter().find(|group| *group == letter.metadata().group);
                let found = group.zip(record_in(letter.value()));
                let (group, record) = found.with_context(|| format!("{location} is no dead letter of the workload"))?;
                letters.push(Letter { group, record, location, is_pending: !letter.was_replayed() });
            }
        }
        self.operations.shared.lock().model.read_letters(letters);
        Ok(())
    }

    /// Adds what an order allows, unless the order has certainly failed.
    fn order<T>(&self, excuse: Excuse, outcome: &Result<T, ClientError>) {
        match outcome {
            Ok(_) => self.excuse(excuse),
            Err(error) if error.has_no_side_effects() => {}
            Err(_) => self.operations.shared.lock().model.excuse_for_good(excuse),
        }
    }
}
