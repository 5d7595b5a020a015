//! After the faults, work must go on: the operator's last action ends, each topic takes records, and each group
//! finishes its records at a fair pace. Then the model judges the history.

use std::{
    collections::{BTreeMap, BTreeSet},
    time::Duration,
};

use busbar_client::GroupProgress;
use tokio::{
    task::JoinHandle,
    time::{Instant, sleep, timeout},
};

use super::{
    GROUPS, Operations, TOPICS, WORKERS,
    model::{Group, RecordId},
    operator::Operator,
};

const OPERATOR_LIMIT: Duration = Duration::from_secs(180);
/// In this time each topic must acknowledge so many records, and any large ones.
const PUBLISH_LIMIT: Duration = Duration::from_secs(90);
const PUBLISHED_MIN: u64 = 5;
/// A group with unfinished records must handle so many in each period: a sixth of what is published.
const PACE_PERIOD: Duration = Duration::from_secs(30);
const PACE_RECORDS: usize = 30;
/// The run ends when no record is unfinished, and none was handled for this long.
const CHECK_INTERVAL: Duration = Duration::from_secs(3);
const READ_LIMIT: Duration = Duration::from_secs(60);
const STORIES_MAX: usize = 3;

/// A breach of the model.
#[derive(Clone, Debug)]
pub struct Finding {
    /// `stopped`, `unfinished`, `repeated`, `key-index`, `rename` or `trash`.
    pub class: &'static str,
    /// For people.
    pub text: String,
}

impl Finding {
    fn stopped(text: String) -> Self {
        Self { class: "stopped", text }
    }
}

impl Operations {
    /// Ends the workload, once all faults have ended. `acting` is the task of the operator.
    pub async fn finish(self, acting: JoinHandle<()>) -> Vec<Finding> {
        self.shared.lock().is_calm = true;
        if timeout(OPERATOR_LIMIT, acting).await.is_err() {
            return vec![Finding::stopped(format!("the operator's action has not ended within {OPERATOR_LIMIT:?}"))];
        }
        let mut findings = std::mem::take(&mut self.shared.lock().findings);
        findings.extend(self.await_publishes().await);
        let mut stopped_producers = Vec::new();
        for number in 0..TOPICS {
            stopped_producers.push(self.producers[number].lock().await);
        }
        self.note("the producers have stopped");

        let operator = Operator::connect(&self).await;
        findings.extend(self.await_groups(&operator).await);
        findings.extend(operator.check_key_index().await);
        for group in GROUPS {
            let repeated = self.shared.lock().model.repeated(group);
            findings.extend((!repeated.is_empty()).then(|| self.finding("repeated", group, &repeated)));
        }
        findings
    }

    async fn await_publishes(&self) -> Vec<Finding> {
        let deadline = Instant::now() + PUBLISH_LIMIT;
        let before = self.shared.lock().topics.clone();
        let mut findings = Vec::new();
        for (number, before) in before.into_iter().enumerate() {
            loop {
                let topic = self.topic(number);
                if topic.acknowledged >= before.acknowledged + PUBLISHED_MIN && topic.large_records == 0 {
                    break;
                }
                if Instant::now() >= deadline {
                    findings.push(Finding::stopped(format!("publishing has stopped: {topic:?}")));
                    break;
                }
                sleep(CHECK_INTERVAL).await;
            }
        }
        findings
    }

    /// Waits until each group has finished, or has fallen below the pace.
    async fn await_groups(&self, operator: &Operator) -> Vec<Finding> {
        let work = |group: Group| self.shared.lock().model.work_of(group);
        let mut periods = BTreeMap::from(GROUPS.map(|group| (group, (Instant::now(), work(group)))));
        let mut deferred = BTreeSet::new();
        let mut findings = Vec::new();
        loop {
            let before = GROUPS.map(work);
            sleep(CHECK_INTERVAL).await;
            if timeout(READ_LIMIT, operator.insist("read the outcome", || observe(operator))).await.is_err() {
                findings.push(Finding::stopped("the dead letters or the topics can't be read".to_owned()));
                return findings;
            }

            let mut is_quiet = GROUPS.map(work) == before;
            for group in GROUPS {
                let Some((began, work_before)) = periods.get(group).copied() else { continue };
                let unfinished = self.shared.lock().model.unfinished(group);
                let handled = work(group) - work_before;
                is_quiet &= unfinished.is_empty();
                if unfinished.is_empty() || handled >= PACE_RECORDS {
                    periods.insert(group, (Instant::now(), work(group)));
                } else if began.elapsed() >= PACE_PERIOD {
                    // A dead letter may have been stored after the reading of its topic began, so the next reading
                    // decides. Only once, or a lost dead letter would never be reported.
                    let lacks_only_letters = self.shared.lock().model.lacks_only_letters(group);
                    if lacks_only_letters && deferred.insert(group) {
                        continue;
                    }
                    let mut finding = self.finding("unfinished", group, &unfinished);
                    let lags = lags(operator, group).await;
                    finding.text += &format!("\n  it has handled {handled} in {PACE_PERIOD:?}; its lags: {lags}");
                    findings.push(finding);
                    periods.remove(group);
                }
            }
            if is_quiet {
                return findings;
            }
        }
    }

    fn finding(&self, class: &'static str, group: Group, records: &[RecordId]) -> Finding {
        let shared = self.shared.lock();
        let mut text = format!("{group} has {} {class} records: {records:?}", records.len());
        for record in records.iter().take(STORIES_MAX) {
            text += &format!("\n  {}", shared.model.story(group, *record));
        }
        Finding { class, text }
    }
}

async fn observe(operator: &Operator) -> anyhow::Result<()> {
    operator.read_letters().await?;
    for number in 0..TOPICS {
        // A queue tells no worker of removed records. It counts them in a metric, which a crash of its node resets.
        operator.excuse_removed(&operator.operations.topic(number), &[WORKERS]).await?;
    }
    Ok(())
}

/// Without a lag, unfinished records are lost. With one, the group is stuck or slow.
async fn lags(operator: &Operator, group: Group) -> String {
    let partitions = match operator.admin.describe_group(group).await {
        Ok(described) => described.partitions,
        Err(error) => return error.to_string(),
    };
    let lags =
        partitions.iter().map(|it| format!("{}/{} {:?}", it.topic, it.partition, GroupProgress::of(it).unfinished));
    lags.collect::<Vec<_>>().join(", ")
}
