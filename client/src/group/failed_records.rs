//! The records that have failed in a command's run, so that the command can tell whether it leaves them unfinished.
//! Only the group's commits know that: a failed record may have become a dead letter, or gone to another worker.

use std::collections::BTreeMap;

use busbar_delivery::progress::Progress;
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
    stored.find(|(failed, _)| progress.unfinished_within(**failed, failed.advance(1)) > 0).map(|(_, failure)| failure)
}
