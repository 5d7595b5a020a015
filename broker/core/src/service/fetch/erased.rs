//! Tells a member of a consumer group which of the records in its memory are erased. The records are read again, so
//! the answer holds after the erasure's rule is forgotten, and shows no more than a subscription would.
//!
//! Invariant: an offset counts as erased only if a read has passed it without finding its record.

use std::{collections::BTreeSet, ops::Range, sync::Arc};

use busbar_machine::{catalog::Access, partition::records::OpenBatch};
use busbar_macros::boxed;
use busbar_proto::{Offset, PartitionId, Reason, Refusal, TopicId, batch, limits::FIND_ERASED_OFFSETS_MAX, ops};

use super::{FOLLOWER_LAG_WAIT, FetchHandler};
use crate::{
    partition::{Replica, reader::Run},
    service::RequestContext,
};

const READ_BYTES: usize = 256 << 10;
/// Each read may go to the bucket, and the request has a deadline.
const READS_MAX: usize = 4;

impl FetchHandler {
    /// Finds the erased records among the first of the request's offsets. Only on the leader. Cancel safe.
    #[boxed]
    pub async fn find_erased(
        &self,
        context: &RequestContext,
        topic: TopicId,
        request: &ops::FindErasedRequest,
    ) -> Result<ops::FindErasedResponse, Refusal> {
        self.authorizer.require_topic(context, topic, |name| Access::Subscribe(name)).await?;
        let offsets = checked_offsets(&request.offsets)?;
        let replica = self.node.replica(topic, PartitionId::new(request.partition))?;
        replica.require_leading()?;
        if replica.set().erasure_count() < request.erasure_count {
            return Err(Refusal::new(Reason::Overloaded, "this node has not learned of the erasure yet"));
        }
        // A follower may have served records that the leader has not applied yet.
        if let Some(last) = offsets.last() {
            replica.wait_for_offset(last.advance(1), FOLLOWER_LAG_WAIT).await;
            replica.require_leading()?;
        }

        let mut response = ops::FindErasedResponse::default();
        let mut checked = 0;
        for _ in 0..READS_MAX {
            // A record below the log start is a loss, which the member counts.
            let (log_start, high_watermark) = replica.bounds();
            checked = checked.max(offsets.partition_point(|offset| *offset < log_start));
            let unchecked = &offsets[checked..];
            let Some(&first) = unchecked.first().filter(|first| **first < high_watermark) else {
                checked = offsets.len();
                break;
            };

            let (runs, end) = self.read_from(&replica, first).await?;
            let passed = &unchecked[..unchecked.partition_point(|offset| *offset < end)];
            let missing = find_missing(&replica, runs, passed).await?;
            response.erased.extend(missing.range(replica.bounds().0..).map(|offset| offset.get()));
            checked += passed.len();
        }

        if checked == 0 && !offsets.is_empty() {
            return Err(Refusal::new(Reason::Overloaded, "the records can't be read now"));
        }
        response.checked = checked as u32;
        Ok(response)
    }

    /// Reads once. Also returns the offset that the read has reached.
    async fn read_from(&self, replica: &Arc<Replica>, from: Offset) -> Result<(Vec<Run>, Offset), Refusal> {
        let mut reader = replica.reader(from)?;
        let read = self.throttle().read(&mut reader, READ_BYTES, ()).await?;
        if let Some(until) = read.resume_at {
            tokio::time::sleep_until(until).await;
        }
        Ok((read.runs, reader.next_offset()))
    }
}

fn checked_offsets(offsets: &[u64]) -> Result<Vec<Offset>, Refusal> {
    let invalid = |message: String| Err(Refusal::new(Reason::InvalidArgument, message));
    if offsets.len() > FIND_ERASED_OFFSETS_MAX {
        return invalid(format!("a request has at most {FIND_ERASED_OFFSETS_MAX} offsets, not {}", offsets.len()));
    }
    if !offsets.is_sorted_by(|earlier, later| earlier < later) {
        return invalid("the offsets must be ascending".to_owned());
    }
    if offsets.last().is_some_and(|last| i64::try_from(*last).is_err()) {
        return invalid(format!("an offset is at most {}", i64::MAX));
    }
    Ok(offsets.iter().copied().map(Offset::new).collect())
}

/// The `offsets` that have no record in `runs`. A batch that can't be decoded counts as having all its records.
async fn find_missing(replica: &Replica, runs: Vec<Run>, offsets: &[Offset]) -> Result<BTreeSet<Offset>, Refusal> {
    let mut missing: BTreeSet<Offset> = offsets.iter().copied().collect();
    for found in runs.into_iter().flat_map(|run| batch::split(run.batches)) {
        let (header, batch) = found.map_err(|error| Refusal::new(Reason::StorageCorrupt, error.to_string()))?;
        let span: Range<Offset> = header.base_offset..header.next_offset();
        let mut present: Vec<Offset> = missing.range(span.clone()).copied().collect();

        let has_gaps = u64::from(header.record_count) < span.end.distance_from(span.start);
        if has_gaps && !present.is_empty() {
            let wanted = present.clone();
            let find = move |open: &OpenBatch| {
                let stored = open.records().map(|record| record.offset);
                stored.filter(|offset| wanted.binary_search(offset).is_ok()).collect::<Vec<_>>()
            };
            present = replica.set().opener().open(batch, find).await?.unwrap_or(present);
        }
        for offset in present {
            missing.remove(&offset);
        }
    }
    Ok(missing)
}
