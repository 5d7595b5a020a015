//! Counts the outcomes of one run, names the lines that were not published, and knows where to resume.
//!
//! Invariant: every failed line is named on stderr. Failures with one cause share a message, which is printed at the
//! next [`Tally::report`].

use std::{collections::BTreeMap, fmt, ops::RangeInclusive};

use busbar_client::{PolicyAction, PolicyEffect, Producer};
use serde::Serialize;

use crate::output::{self, count};

/// How many ranges of lines one message names.
const RANGES_MAX: usize = 16;

/// The summary printed at the end.
#[derive(Debug, Default, Serialize)]
pub(super) struct Summary {
    pub(super) records: u64,
    pub(super) acknowledged: u64,
    pub(super) duplicates: u64,
    pub(super) retries: u64,
    pub(super) failed: u64,
    pub(super) seconds: f64,
    /// Only if the run failed: the value of `--skip` that resumes it.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(super) resume_after: Option<u64>,
    /// The acknowledged records that a policy's traffic split sent to other topics, by topic.
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    split: BTreeMap<String, u64>,
    #[serde(skip_serializing_if = "Vec::is_empty")]
    policies: Vec<PolicySummary>,
}

/// One way in which a policy acted.
#[derive(Debug, Serialize)]
pub(super) struct PolicySummary {
    name: String,
    version: u64,
    action: &'static str,
    records: u64,
}

impl From<PolicyEffect> for PolicySummary {
    fn from(PolicyEffect { policy, action, records, .. }: PolicyEffect) -> Self {
        Self { name: policy.name.to_string(), version: policy.version, action: action.as_str(), records }
    }
}

impl fmt::Display for PolicySummary {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { name, version, action, records } = self;
        write!(f, "policy {name} version {version}: {action}, {}", count(*records, "record"))?;
        if *action == PolicyAction::Unsplit.as_str() {
            f.write_str(" (its split selects them, but can't move them out of this topic)")?;
        }
        Ok(())
    }
}

impl Summary {
    /// Counts an acknowledged record of another topic.
    pub(super) fn count_split(&mut self, topic: &str) {
        match self.split.get_mut(topic) {
            Some(records) => *records += 1,
            None => drop(self.split.insert(topic.to_owned(), 1)),
        }
    }

    /// Takes what only the producer has counted.
    pub(super) fn complete(&mut self, producer: &Producer) {
        self.retries = producer.stats().retries;
        self.policies = producer.policy_effects().into_iter().map(PolicySummary::from).collect();
    }

    pub(super) fn text(&self) -> String {
        let mut text = format!(
            "{}: {}, {}, {} retries, {} failed, in {:.3} s",
            count(self.records, "record"),
            count(self.acknowledged, "ack"),
            count(self.duplicates, "duplicate"),
            self.retries,
            self.failed,
            self.seconds
        );

        for (topic, records) in &self.split {
            text += &format!("\n{} went to topic {topic}", count(*records, "record"));
        }
        for policy in &self.policies {
            text += &format!("\n{policy}");
        }
        text
    }
}

/// Why a record was not acknowledged.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Failure {
    pub(super) cause: String,
    pub(super) may_be_stored: bool,
}

/// Failed lines with one cause.
#[derive(Debug)]
struct FailedLines {
    failure: Failure,
    ranges: Vec<RangeInclusive<u64>>,
}

impl FailedLines {
    fn new(failure: Failure, line: u64) -> Self {
        let first = line..=line;
        Self { failure, ranges: vec![first] }
    }

    /// Adds a line. Returns false if the line needs another message, because its failure differs or `ranges` is full.
    fn add(&mut self, line: u64, failure: &Failure) -> bool {
        if *failure != self.failure {
            return false;
        }
        if let Some(last) = self.ranges.last_mut()
            && last.end() + 1 == line
        {
            *last = *last.start()..=line;
            return true;
        }
        if self.ranges.len() >= RANGES_MAX {
            return false;
        }
        self.ranges.push(line..=line);
        true
    }

    fn text(&self) -> String {
        let range_text = |range: &RangeInclusive<u64>| match (range.start(), range.end()) {
            (start, end) if start == end => start.to_string(),
            (start, end) => format!("{start}-{end}"),
        };
        let is_one = matches!(&self.ranges[..], [range] if range.start() == range.end());
        let (noun, verb) = if is_one { ("line", "was") } else { ("lines", "were") };
        let lines = self.ranges.iter().map(range_text).collect::<Vec<_>>().join(", ");
        match &self.failure {
            Failure { cause, may_be_stored: true } => format!("{noun} {lines} may not have been published: {cause}"),
            Failure { cause, may_be_stored: false } => format!("{noun} {lines} {verb} not published: {cause}"),
        }
    }
}

/// The outcomes so far.
#[derive(Debug, Default)]
pub(super) struct Tally {
    pub(super) summary: Summary,
    /// The last line that was acknowledged or skipped.
    last_line: u64,
    /// Whether the topic was deleted or renamed, and has taken the acknowledged lines along.
    pub(super) is_topic_deleted: bool,
    unreported: Option<FailedLines>,
    first_failed: Option<u64>,
    /// The last failed line that may have been stored nevertheless; 0 if there is none.
    last_uncertain: u64,
}

impl Tally {
    /// A tally for input whose first `skip` lines an earlier run has published.
    pub(super) fn new(skip: u64) -> Self {
        Self { last_line: skip, ..Self::default() }
    }

    /// Counts the acknowledgement of a line's last record. Call it in the order of the lines.
    pub(super) fn acknowledged(&mut self, line: u64, is_duplicate: bool) {
        self.count_acknowledgement(is_duplicate);
        // A copy of the line's tombstone may have failed, and a resumed run must then repeat the line.
        if self.first_failed != Some(line) {
            self.last_line = line;
        }
    }

    /// Counts an acknowledgement that completes no line.
    pub(super) fn count_acknowledgement(&mut self, is_duplicate: bool) {
        self.summary.records += 1;
        self.summary.acknowledged += 1;
        self.summary.duplicates += u64::from(is_duplicate);
    }

    pub(super) fn failed(&mut self, line: u64, failure: Failure) {
        self.summary.records += 1;
        self.summary.failed += 1;
        self.first_failed = Some(self.first_failed.map_or(line, |first| first.min(line)));
        if failure.may_be_stored {
            self.last_uncertain = self.last_uncertain.max(line);
        }

        let was_added = self.unreported.as_mut().is_some_and(|unreported| unreported.add(line, &failure));
        if !was_added {
            self.report();
            self.unreported = Some(FailedLines::new(failure, line));
        }
    }

    /// Prints the failures since the last call.
    pub(super) fn report(&mut self) {
        if let Some(lines) = self.unreported.take() {
            output::diagnose(format_args!("error: {}", lines.text()));
        }
    }

    /// The value of `--skip` that resumes the run.
    pub(super) fn resume_after(&self) -> u64 {
        if self.is_topic_deleted { 0 } else { self.last_line }
    }

    /// How far the run got in the input `name`, and how to continue.
    pub(super) fn progress_text(&self, name: &str) -> String {
        if self.is_topic_deleted {
            return format!(
                "a new topic needs the whole of {name}; the renamed or undeleted topic has it up to line {}",
                self.last_line
            );
        }

        let last = self.last_line;
        let mut text = match last {
            0 => format!("no line of {name} was acknowledged"),
            _ => format!("published {name} up to line {last}"),
        };

        let has_gaps = self.first_failed.is_some_and(|first| first < last);
        if has_gaps {
            text += ", except the lines named above";
        }
        if last > 0 {
            text += &format!("; to resume, give the same input with --skip {last}");
        }
        if has_gaps {
            text += &format!("; that leaves out the failed lines before line {last}, so publish them separately first");
        }
        if self.last_uncertain > last {
            text += "; sending a line again that may have been published can store it twice";
        }
        text
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn failure(may_be_stored: bool) -> Failure {
        Failure { cause: "why".to_owned(), may_be_stored }
    }

    #[test]
    fn failures_with_one_cause_share_a_message() {
        let mut lines = FailedLines::new(failure(false), 2);
        assert_eq!(lines.text(), "line 2 was not published: why");
        assert!([4, 5, 6, 9].into_iter().all(|line| lines.add(line, &failure(false))));
        assert!(!lines.add(10, &failure(true)));
        assert_eq!(lines.text(), "lines 2, 4-6, 9 were not published: why");
        let added = (11..).step_by(2).take_while(|line| lines.add(*line, &failure(false))).count();
        assert_eq!(added, RANGES_MAX - 3);
    }

    #[test]
    fn a_line_is_repeated_unless_all_copies_of_its_tombstone_are_stored() {
        let mut tally = Tally::new(0);
        tally.count_acknowledgement(false);
        assert_eq!(tally.resume_after(), 0);
        tally.failed(1, failure(false));
        tally.acknowledged(1, false);
        assert_eq!((tally.resume_after(), tally.summary.acknowledged), (0, 2));
    }

    #[test]
    fn a_run_resumes_after_its_last_acknowledged_line() {
        assert_eq!(Tally::new(0).progress_text("f"), "no line of f was acknowledged");
        let mut tally = Tally::new(5);
        tally.failed(7, failure(false));
        assert_eq!(tally.progress_text("f"), "published f up to line 5; to resume, give the same input with --skip 5");
        tally.acknowledged(8, false);
        tally.failed(9, failure(true));
        let text = tally.progress_text("f");
        assert!(text.contains("line 8, except the lines named"), "{text}");
        assert!(text.ends_with("can store it twice"), "{text}");
        assert!(text.contains("--skip 8; that leaves out the failed lines before line 8"), "{text}");
        assert_eq!(tally.resume_after(), 8);
        tally.is_topic_deleted = true;
        assert_eq!(tally.resume_after(), 0);
        assert!(!tally.progress_text("f").contains("--skip"));
    }
}
