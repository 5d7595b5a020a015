//! A topic of jobs whose retention follows a group and a queue, which the operator runs now and then.
//!
//! Invariant: the log start passes a job only after each of them has acknowledged it, or has made it a dead letter. No
//! order and no report excuses a loss.

use std::{collections::BTreeSet, ops::Range, time::Duration};

use anyhow::{Context as _, ensure};
use busbar_client::{DeadLetterFilter, Reason, Record, TopicOptions};
use busbar_proto::derived::DerivedTopic;
use tokio::time::{sleep, timeout};

use super::{Finding, LEASE, model::Group, of_topics::PARTITIONS, operator::Operator};
use crate::{rng::SimRng, workload::REPLICAS};

/// No pattern of the other applications matches it.
const TOPIC: &str = "jobs";
const GROUP: Group = "mail";
const QUEUE: Group = "resize";
const MIN_AGE_MS: u64 = 500;
const JOBS: Range<u64> = 2..8;
const SCHEDULED_PERCENT: u64 = 20;
const DELAY_MS: Range<u64> = 500..10_000;
/// The share of the deliveries that a worker holds until it ends, so that later jobs are finished first.
const HELD_PERCENT: u64 = 15;
const WORK_MS: Range<u64> = 500..3_000;
const STEP_LIMIT: Duration = Duration::from_secs(10);

/// A partition and an offset.
type Position = (u32, u64);

#[derive(Default)]
pub(super) struct Jobs {
    stored: BTreeSet<Position>,
    /// Noted before the acknowledgement is sent.
    finished: BTreeSet<(Group, Position)>,
}

impl Operator {
    /// Publishes some jobs, lets the group or the queue or both work for a moment, and checks what retention has done.
    pub(super) async fn finish_jobs(&self, rng: &mut SimRng) -> anyhow::Result<()> {
        ensure!(self.is_at_level_15().await?, "the cluster is below level 15");
        let options = TopicOptions {
            partitions: PARTITIONS,
            replicas: REPLICAS as u32,
            retention_groups: vec![GROUP.to_owned(), QUEUE.to_owned()],
            retention_min_age_ms: Some(MIN_AGE_MS),
            ..TopicOptions::default()
        };
        match self.admin.create_topic(TOPIC, options).await {
            Err(error) if error.reason() == Some(Reason::TopicExists) => {}
            created => drop(created?),
        }

        timeout(STEP_LIMIT, self.publish_jobs(rng)).await??;
        for group in *rng.pick(&[&[GROUP][..], &[QUEUE][..], &[GROUP, QUEUE][..], &[QUEUE, GROUP][..]]) {
            timeout(STEP_LIMIT, self.work(group, rng)).await??;
        }
        sleep(rng.ms(WORK_MS)).await;
        self.check_jobs().await
    }

    async fn publish_jobs(&self, rng: &mut SimRng) -> anyhow::Result<()> {
        let producer = self.client.producer(TOPIC).build().await?;
        for number in 0..rng.within(JOBS) {
            let mut job = Record::new("job").key(number.to_string());
            if rng.percent(SCHEDULED_PERCENT) {
                job = job.deliver_after(rng.ms(DELAY_MS));
            }
            let stored = producer.send(job).await?.await?;
            self.operations.shared.lock().jobs.stored.insert((stored.partition, stored.offset));
        }
        Ok(())
    }

    async fn work(&self, group: Group, rng: &mut SimRng) -> anyhow::Result<()> {
        let builder = self.client.group(group).topics([TOPIC]);
        let builder = if group == QUEUE { builder.queue().into() } else { builder.session_timeout(LEASE) };
        let mut worker = builder.build().await?;
        let patience = rng.ms(WORK_MS);
        let mut held = Vec::new();
        while let Ok(next) = timeout(patience, worker.next()).await {
            let job = next?.context("the worker has stopped")?;
            if rng.percent(HELD_PERCENT) {
                held.push(job);
                continue;
            }
            self.operations.shared.lock().jobs.finished.insert((group, (job.partition(), job.offset())));
            job.ack()?;
        }
        // The worker then ends as in a crash.
        Ok(worker.commit().await?)
    }

    /// Reports the deleted jobs that the group or the queue has not finished.
    pub(super) async fn check_jobs(&self) -> anyhow::Result<()> {
        if self.operations.shared.lock().jobs.stored.is_empty() {
            return Ok(());
        }
        let partitions = self.admin.describe_topic(TOPIC).await?.partitions;
        let is_deleted = |(partition, offset): &Position| {
            partitions.iter().any(|state| state.partition == *partition && *offset < state.log_start)
        };
        let deleted = Vec::from_iter(self.operations.shared.lock().jobs.stored.iter().copied().filter(is_deleted));
        // A job is finished only once its dead letter is stored, so those of the deleted jobs are there by now.
        let dead_letters = self.dead_jobs().await?;

        for position in deleted {
            self.operations.count("deleted-finished-jobs");
            let mut shared = self.operations.shared.lock();
            shared.jobs.stored.remove(&position);
            for group in [GROUP, QUEUE] {
                let job = (group, position);
                if !shared.jobs.finished.contains(&job) && !dead_letters.contains(&job) {
                    let text = format!("retention has deleted job {position:?}, which {group} has not finished");
                    shared.findings.push(Finding { class: "unfinished", text });
                }
            }
        }
        Ok(())
    }

    /// The jobs whose deliveries were used up by crashes.
    async fn dead_jobs(&self) -> anyhow::Result<BTreeSet<(Group, Position)>> {
        let name = DerivedTopic::dead_letters_of(TOPIC);
        let mut jobs = BTreeSet::new();
        match self.admin.describe_topic(name.as_str()).await {
            Err(error) if error.reason() == Some(Reason::UnknownTopic) => return Ok(jobs),
            described => drop(described?),
        }
        let topic = self.client.dead_letters(name.as_str());
        let mut reader = topic.read(DeadLetterFilter::all()).await?;
        while let Some(letter) = reader.next().await? {
            let metadata = letter.metadata();
            let group = if metadata.group == QUEUE { QUEUE } else { GROUP };
            jobs.insert((group, (metadata.partition, metadata.offset)));
        }
        Ok(jobs)
    }
}
