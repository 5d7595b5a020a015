//! The deletion of a topic's oldest records.

use std::{
    collections::BTreeMap,
    time::{Duration, SystemTime},
};

use busbar_client::{Admin, ClientError, StartAt, admin::TrimReport};
use serde::Serialize;
use utoipa::ToSchema;

use crate::position;

/// Parses the position before which records are deleted: `end`, an offset, a time or an age.
///
/// # Errors
/// A message that says what to write.
pub fn parse_before(text: &str) -> Result<StartAt, String> {
    if text == "end" {
        return Ok(StartAt::Latest);
    }

    let parsed = position::parse(text);
    let now = SystemTime::UNIX_EPOCH.elapsed().unwrap_or_default();
    match parsed {
        // A mistyped year must not empty the topic.
        Ok(StartAt::Time(time_ms)) if Duration::from_millis(time_ms.unsigned_abs()) > now => {
            Err("the time is in the future: to delete all records, write end".to_owned())
        }
        Ok(StartAt::Earliest) | Err(_) => {
            Err("write end, an offset, a time such as 2026-11-20T12:00Z, or an age such as 7d".to_owned())
        }
        Ok(before) => Ok(before),
    }
}

const HELD_BACK: &str = "an open transaction has stopped the trim early";
const REMOVES_KEYS: &str = "a key whose last record is trimmed becomes absent";
const CUTS_HISTORIES: &str = "a key whose last record is trimmed becomes absent, and the Rust client's `update` fails \
                              with `Truncated` for every key of the partition, permanently, unless it has \
                              `accept_truncated_history()`";

/// Which records to delete.
#[derive(Clone, Copy, Debug)]
pub struct Trim<'a> {
    pub topic: &'a str,
    pub before: StartAt,
    /// `None` = all partitions.
    pub partition: Option<u32>,
    pub dry_run: bool,
}

/// What a trim has deleted, or would delete.
#[derive(Debug, Serialize, ToSchema)]
pub struct Trimmed {
    pub topic: String,
    pub dry_run: bool,
    /// The deleted offsets, which include compacted and aborted records, and the markers of transactions.
    pub records: u64,
    pub partitions: Vec<TrimmedPartition>,
    /// The partitions whose trim has failed or stopped early, or has an unknown outcome.
    pub failures: Vec<TrimFailure>,
    /// How often the nodes start to free the disk space of trimmed topics.
    pub check_interval_ms: u64,
    /// The time within which all deleted records leave the disks of the running nodes.
    pub erased_within_ms: u64,
    /// Only in a dry run: how many of the records each group or queue has not finished.
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    pub unfinished: BTreeMap<String, u64>,
    pub warnings: Vec<String>,
    #[serde(skip)]
    report: TrimReport,
}

impl Trimmed {
    /// What the trim does to indexed keys, if anything.
    pub fn effect_on_keys(&self) -> Option<&'static str> {
        effect_on_keys(&self.report).filter(|_| self.records > 0)
    }

    /// What a dry run has found of the groups and queues, for people.
    pub fn effects_on_groups(&self) -> Vec<String> {
        effects_on_groups(self.topic.as_str(), &self.report)
    }
}

#[derive(Debug, Serialize, ToSchema)]
pub struct TrimmedPartition {
    pub partition: u32,
    pub previous_start: u64,
    pub log_start: u64,
    pub records: u64,
    /// Whether an open transaction has stopped the trim early.
    pub held_back: bool,
}

#[derive(Debug, Serialize, ToSchema)]
pub struct TrimFailure {
    pub partition: u32,
    pub message: String,
}

impl Trim<'_> {
    /// Deletes the records, unless this is a dry run.
    ///
    /// # Errors
    /// No partition could be trimmed.
    pub async fn run(self, admin: &Admin) -> Result<Trimmed, ClientError> {
        let mut trim = admin.trim_topic(self.topic, self.before).dry_run(self.dry_run);
        if let Some(partition) = self.partition {
            trim = trim.partition(partition);
        }
        let report = trim.run().await?;
        Ok(self.describe(&report))
    }

    /// Deletes exactly the records that the dry run `plan` shows.
    ///
    /// # Errors
    /// No partition could be trimmed.
    pub async fn run_planned(self, admin: &Admin, plan: Trimmed) -> Result<Trimmed, ClientError> {
        let report = admin.trim_topic(self.topic, self.before).dry_run(self.dry_run).planned(plan.report).run().await?;
        Ok(self.describe(&report))
    }

    /// False for a trim to the end, because a second one would also delete the records published since the first.
    pub fn is_safe_to_repeat(self) -> bool {
        self.dry_run || !matches!(self.before, StartAt::Latest)
    }

    fn describe(self, report: &TrimReport) -> Trimmed {
        let partitions = report.partitions.values().map(|trimmed| TrimmedPartition {
            partition: trimmed.partition,
            previous_start: trimmed.previous_start,
            log_start: trimmed.log_start,
            records: trimmed.log_start.saturating_sub(trimmed.previous_start),
            held_back: trimmed.held_back,
        });
        let partitions: Vec<_> = partitions.collect();
        let failures =
            report.failures.iter().map(|(&partition, error)| TrimFailure { partition, message: error.to_string() });
        let stopped = partitions.iter().filter(|it| it.held_back && !self.dry_run);
        let stopped = stopped.map(|it| TrimFailure { partition: it.partition, message: HELD_BACK.to_owned() });
        let failures = failures.chain(stopped).collect();

        Trimmed {
            topic: self.topic.to_owned(),
            dry_run: self.dry_run,
            records: partitions.iter().map(|partition| partition.records).sum(),
            unfinished: report.unfinished.clone(),
            warnings: warnings(self, &partitions, report),
            partitions,
            failures,
            check_interval_ms: report.check_interval_ms,
            erased_within_ms: report.erased_within_ms,
            report: report.clone(),
        }
    }
}

fn effect_on_keys(report: &TrimReport) -> Option<&'static str> {
    report.has_key_index.then_some(if report.has_histories { CUTS_HISTORIES } else { REMOVES_KEYS })
}

fn effects_on_groups(topic: &str, report: &TrimReport) -> Vec<String> {
    let mut effects = Vec::new();
    for (group, records) in &report.unfinished {
        let noun = if *records == 1 { "record" } else { "records" };
        effects.push(format!("group {} has not finished {records} {noun} of {topic}", group.escape_debug()));
    }
    if report.has_other_groups {
        effects.push("groups that are not named here may have unfinished records".to_owned());
    }
    effects
}

fn warnings(trim: Trim<'_>, partitions: &[TrimmedPartition], report: &TrimReport) -> Vec<String> {
    let mut warnings = Vec::new();
    if partitions.iter().any(|partition| partition.records > 0) {
        if trim.dry_run {
            warnings.extend(effects_on_groups(trim.topic, report));
        } else {
            warnings.push("a trim also deletes any records that a group or queue has not finished".to_owned());
        }
        warnings.extend(effect_on_keys(report).map(str::to_owned));
    }

    let held_back = partitions.iter().filter(|partition| partition.held_back).count();
    if held_back > 0 {
        warnings.push(format!(
            "an open transaction stops the trim early in {held_back} of the partitions: repeat the trim when the \
             transaction has ended; see `busbar transaction list`"
        ));
    }

    for node in &report.unreached_nodes {
        warnings.push(format!("node {node} was not reached, and frees the disk space at its next periodic erasure"));
    }
    warnings
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_trim_that_a_transaction_stops_early_has_failed() {
        let mut partition = busbar_proto::ops::TrimmedPartition::default();
        partition.held_back = true;
        let mut report = TrimReport::default();
        report.partitions.insert(0, partition);

        for (dry_run, failures) in [(true, 0), (false, 1)] {
            let trim = Trim { topic: "t", before: StartAt::Latest, partition: None, dry_run };
            assert_eq!(trim.describe(&report).failures.len(), failures, "dry run: {dry_run}");
        }
    }

    #[test]
    fn only_a_real_trim_to_the_end_is_unsafe_to_repeat() {
        let to_end = Trim { topic: "t", before: StartAt::Latest, partition: None, dry_run: false };
        assert!(!to_end.is_safe_to_repeat());
        assert!(Trim { dry_run: true, ..to_end }.is_safe_to_repeat());
        assert!(Trim { before: StartAt::Offset(1), ..to_end }.is_safe_to_repeat());
    }
}
