//! The records that have failed in a command's run, so that the command can tell whether it leaves them unfinished.
//! Only the group's commits know that: a failed record may have become a dead letter, or gone to another worker.

use std::collections::BTreeMap;

use busbar_delivery::progress::{Progress, Standing};
use busbar_proto::{Offset, TopicId, v1::describe_group_response::Partition};
use parking_lot::Mutex;

use super::{GroupHandle, Received, internal::topic_id, received::Source};
use crate::error::ClientError;

/// Dead letters stay in the list, so a long run must forget some. A partition's oldest are the likeliest to be done.
const PARTITION_RECORDS_MAX: usize = 1_000;

/// The last failure of each record that has not succeeded since, by the position at which the record is stored.
#[derive(Debug, Default)]
pub struct FailedRecords(Mutex<BTreeMap<(TopicId, u32), BTreeMap<Offset, String>>>);

impl FailedRecords {
    /// Notes how a delivery has ended. A `failure` names the record and the reason.
    pub fn note(&self, record: &Received, failure: Option<String>) {
        let (partition, offset) = match &record.source {
            Source::Window(owned, delivery) => (owned.claim.partition.get(), delivery.offset),
            Source::Queue(lease) => (lease.receipt.partition(), Offset::new(lease.receipt.offset())),
            #[cfg(feature = "testing")]
            Source::Test(_) => return,
        };

        let mut partitions = self.0.lock();
        let failures = partitions.entry((topic_id(record), partition)).or_default();
        match failure {
            Some(failure) => failures.insert(offset, failure),
            None => failures.remove(&offset),
        };
        if failures.len() > PARTITION_RECORDS_MAX {
            failures.pop_first();
        }
    }

    /// The last failure of a record that the group has not finished. Call it after the member's last commit.
    ///
    /// # Errors
    /// The group can't be described.
    pub async fn find_unfinished(&self, member: &GroupHandle) -> Result<Option<String>, ClientError> {
        if self.0.lock().values().all(BTreeMap::is_empty) {
            return Ok(None);
        }

        let described = member.partitions().await?;
        let partitions = self.0.lock();
        Ok(described.iter().find_map(|partition| {
            let failures = partitions.get(&(TopicId::from_slice(&partition.topic_id)?, partition.partition))?;
            first_unfinished(partition, failures).cloned()
        }))
    }
}

fn first_unfinished<'a>(partition: &Partition, failures: &'a BTreeMap<Offset, String>) -> Option<&'a String> {
    let progress = Progress::described(partition);
    let mut stored = failures.range(Offset::new(partition.log_start.unwrap_or(0))..);
    // A delayed range may span a failed record, but only records that were never delivered wait in it.
    stored.find(|(failed, _)| progress.standing(**failed) == Standing::Unfinished).map(|(_, failure)| failure)
}

#[cfg(test)]
mod tests {
    use busbar_delivery::{delayed_ranges::DelayedRange, state::State};
    use busbar_proto::v1;

    use super::*;

    #[test]
    fn a_dead_letter_between_scheduled_records_is_finished() {
        let at = Offset::new;
        // Two scheduled records wait among 10..40, and 40 is not done.
        let mut state = State::fresh(at(10));
        state.done.insert(at(10), at(40));
        state.delayed.push(DelayedRange { start: at(10), end: at(40), released_before_ms: 0, due_ms: 9, waiting: 2 });
        let committed = Some(v1::Committed { offset: 10, state: state.encode(at(10)), record_time_ms: 0 });
        let partition = Partition { committed, ..Partition::default() };

        let mut failures = BTreeMap::from([(at(20), "dead letter".to_owned())]);
        assert_eq!(first_unfinished(&partition, &failures), None);
        failures.insert(at(40), "retried".to_owned());
        assert_eq!(first_unfinished(&partition, &failures).map(String::as_str), Some("retried"));
    }
}
