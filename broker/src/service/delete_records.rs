//! Deletes the oldest records of a partition on request.

use std::time::Duration;

use busbar_machine::catalog::{Access, Cleanup, Operation};
use busbar_proto::{Offset, Reason, Refusal};

use super::{Broker, RequestContext, topic_lookup::TopicKey};
use crate::partition::{Replica, reader::out_of_range, sequencer};

/// How long a deletion waits for a quorum.
const TIMEOUT: Duration = Duration::from_secs(10);

/// Deletes the records below `offset`, or all for `None`, and returns the new log start. Only on the leader.
///
/// # Errors
/// `OFFSET_OUT_OF_RANGE` beyond the high watermark; `FAILED_PRECONDITION` if the topic is only compacted.
pub async fn delete_records(
    broker: &Broker,
    context: &RequestContext,
    (topic, partition): (&str, i32),
    offset: Option<Offset>,
) -> Result<Offset, Refusal> {
    let mut lookup = broker.metadata.lookup(context, |name| Access::OnTopic(Operation::Delete, name));
    let replica = lookup.find(&TopicKey::Name(topic.into())).await?.leader(partition)?;
    broker.audit.record(context, "topic.delete_records", topic, trim(&replica, offset)).await
}

async fn trim(replica: &Replica, offset: Option<Offset>) -> Result<Offset, Refusal> {
    if replica.config().cleanup == Cleanup::Compact {
        let message = "the topic is compacted and keeps a record for each key: publish tombstones instead";
        return Err(Refusal::new(Reason::FailedPrecondition, message));
    }
    let (log_start, high_watermark) = replica.bounds();
    let offset = offset.unwrap_or(high_watermark);
    if offset > high_watermark {
        return Err(out_of_range(offset, log_start, high_watermark));
    }
    if offset > log_start {
        let unknown = |_| Refusal::new(Reason::OutcomeUnknown, "no quorum has confirmed the deletion in time: retry");
        let trimmed = tokio::time::timeout(TIMEOUT, replica.trim(offset)).await.map_err(unknown)?;
        trimmed.map_err(|error| sequencer::refusal(&error, replica.group().leadership()))?;
    }
    Ok(replica.bounds().0)
}
