//! Compares the debits and the credits with the transfers that were ordered.

use std::collections::BTreeMap;

use busbar_checker::{Anomaly, Class, Key, Report, Verdict};

use super::{CREDITS, DEBITS, TRANSFERS, Transfer};

/// How often each transfer is in each topic.
#[derive(Debug, Default)]
pub(crate) struct Books(BTreeMap<Transfer, [u64; 3]>);

impl Books {
    pub(super) const TOPICS: [&str; 3] = [TRANSFERS, DEBITS, CREDITS];

    /// `topic` is an index into [`Self::TOPICS`].
    pub(super) fn add(&mut self, topic: usize, transfer: Transfer) {
        self.0.entry(transfer).or_default()[topic] += 1;
    }

    /// The number of transfers that a topic lacks.
    pub(super) fn incomplete(&self) -> usize {
        self.0.values().filter(|counts| counts.contains(&0)).count()
    }

    /// The count of transfers, and the sum of the amounts in each topic.
    pub(crate) fn totals(&self) -> String {
        let sum = |topic: usize| self.0.iter().map(|(transfer, counts)| transfer.amount * counts[topic]).sum::<u64>();
        format!("{} transfers: {} ordered, {} debited, {} credited", self.0.len(), sum(0), sum(1), sum(2))
    }

    /// Reports each transfer that is not booked exactly once. Without any, all balances are exact.
    pub(crate) fn add_to(&self, report: &mut Report) {
        if self.0.is_empty() {
            report.voids.push("no transfer was ordered".to_owned());
            report.verdict = report.verdict.max(Verdict::Void);
        }
        for (transfer, counts) in &self.0 {
            let class = match counts {
                [1, 1, 1] => continue,
                [0, ..] => Class::LostWrite,
                [orders, ..] if *orders > 1 => Class::Duplicate,
                [_, debits, credits] if debits != credits => Class::TornTransaction,
                [_, 0, _] => Class::GroupSkip,
                _ => Class::ProcessedTwice,
            };
            report.verdict = Verdict::Anomalies;
            let count = report.findings.counts.entry(class).or_default();
            *count += 1;
            if *count == 1 {
                let description = format!("{transfer:?} is {counts:?} times in {:?}", Self::TOPICS);
                report.findings.stories.push(Anomaly { class, key: Key::from(TRANSFERS), description });
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use busbar_checker::HashedReport;

    use super::*;

    #[test]
    fn a_transfer_must_be_booked_exactly_once() {
        for (counts, want) in [
            ([1, 1, 1], None),
            ([1, 1, 0], Some(Class::TornTransaction)),
            ([1, 0, 0], Some(Class::GroupSkip)),
            ([1, 2, 2], Some(Class::ProcessedTwice)),
        ] {
            let mut report = HashedReport::void(String::new()).report;
            Books([(Transfer { number: 0, from: 1, to: 2, amount: 5 }, counts)].into()).add_to(&mut report);
            assert!(report.findings.counts.keys().eq(&want), "{counts:?}: {report}");
            assert_eq!(report.verdict == Verdict::Anomalies, want.is_some());
        }
    }
}
