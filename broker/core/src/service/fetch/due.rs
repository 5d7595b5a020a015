//! Returns a partition's due records to a member of a consumer group, from the partition's due index.
//!
//! Invariant: a read that waits for a rate limit holds no records. It reads them again once they are paid.

use std::time::Duration;

use busbar_machine::catalog::{Access, Catalog, FeatureLevel};
use busbar_macros::boxed;
use busbar_proto::{
    Offset, PartitionId, Reason, Refusal, TopicId,
    limits::{DUE_RANGES_MAX, DUE_RECORDS_MAX, KEY_RESPONSE_BYTES_TARGET},
    v1,
};
use bytes::Bytes;

use super::{FetchHandler, pacer::FetchPacer};
use crate::{
    partition::{
        Replica,
        due_index::{DuePage, DueQuery, DueRange},
    },
    service::{RequestContext, keys::ResponseMemory},
};

/// A response has at most what the rate limits allow in this time.
const PAYMENT_TIME: Duration = Duration::from_secs(1);

impl FetchHandler {
    /// The waiting records that are due, and what still waits. Cancel safe.
    #[boxed]
    pub async fn due_records(
        &self,
        context: &RequestContext,
        topic: TopicId,
        request: &v1::DueRecordsRequest,
        memory: &mut dyn ResponseMemory,
    ) -> Result<v1::DueRecordsResponse, Refusal> {
        let node = &self.node;
        self.authorize_due(context, topic).await?;
        // Until all nodes have the index, a member must be able to go on at any leader.
        node.catalog.read(Catalog::feature_level).require(FeatureLevel::V15)?;
        let ranges = checked_ranges(&request.ranges)?;
        let replica = node.replica(topic, PartitionId::new(request.partition))?;
        let mut pacer = FetchPacer::new(node.clone(), context, &replica, context.group.as_deref())?;

        let mut limit = DUE_RECORDS_MAX.min(request.max_records as usize);
        loop {
            replica.require_leading()?;
            let (records_max, bytes_max) = pacer.within(PAYMENT_TIME, limit.max(1), KEY_RESPONSE_BYTES_TARGET);
            let query = DueQuery {
                ranges: ranges.clone(),
                until_ms: request.until_ms,
                limit: limit.min(records_max),
                wants_counts: request.wants_counts,
            };
            let (page, batches) = read_page(&replica, query, bytes_max, memory).await?;

            let records = batches.iter().filter(|batch| !batch.is_empty()).count();
            let bytes = batches.iter().map(Bytes::len).sum();
            if records == 0 || pacer.admit_records(records, bytes) {
                node.metrics.reader(topic, context.caller.principal()).add_read(records as u64, bytes, false);
                replica.set().add_traffic(bytes);
                return Ok(response(page, batches));
            }

            // More records become due during the wait, and would not be paid either.
            limit = batches.len();
            drop(batches);
            memory.hold(0);
            pacer.ready().await?;
            // The right may have been revoked during the wait.
            self.authorize_due(context, topic).await?;
        }
    }

    async fn authorize_due(&self, context: &RequestContext, topic: TopicId) -> Result<(), Refusal> {
        self.authorizer.require_topic(context, topic, |name| Access::Subscribe(name)).await?;
        // Otherwise any reader of the topic could use up the rate limit of another team's group.
        match context.group.as_deref() {
            Some(group) => self.authorizer.require(context, Access::Group(group)).await,
            None => Ok(()),
        }
    }
}

fn checked_ranges(ranges: &[v1::DueRange]) -> Result<Vec<DueRange>, Refusal> {
    let invalid = |message: String| Err(Refusal::new(Reason::InvalidArgument, message));
    if ranges.len() > DUE_RANGES_MAX {
        return invalid(format!("a request has at most {DUE_RANGES_MAX} ranges, not {}", ranges.len()));
    }

    let mut previous_end = 0;
    let mut checked = Vec::with_capacity(ranges.len());
    for (index, &v1::DueRange { start, end, due_ms }) in ranges.iter().enumerate() {
        if start < previous_end || end < start {
            return invalid(format!("the ranges must be ascending and disjoint, but range {index} is {start}..{end}"));
        }
        previous_end = end;
        checked.push(DueRange { start: Offset::new(start), end: Offset::new(end), due_ms });
    }
    Ok(checked)
}

/// A page of about `bytes_max`, and a batch for each of its rows. A removed record's batch is empty.
async fn read_page(
    replica: &Replica,
    mut query: DueQuery,
    bytes_max: usize,
    memory: &mut dyn ResponseMemory,
) -> Result<(DuePage, Vec<Bytes>), Refusal> {
    let index = replica.due_index();
    loop {
        let mut page = index.due(query.clone()).await?;
        if page.rows.is_empty() {
            return Ok((page, Vec::new()));
        }

        memory.hold(0);
        memory.available().await;
        // Count the records before they are read. Otherwise any number of requests would find the same free memory.
        memory.hold(bytes_max);
        let records = index.read(&page.rows, bytes_max).await?;
        if records.len() < page.rows.len() {
            // What a page says about the remaining records depends on where it ends.
            query.limit = records.len();
            let shorter = index.due(query.clone()).await?;
            if shorter.rows[..] != page.rows[..records.len()] {
                continue;
            }
            page = shorter;
        }

        let batches: Vec<Bytes> = records.into_iter().map(|it| it.map(|it| it.batch).unwrap_or_default()).collect();
        memory.hold(batches.iter().map(Bytes::len).sum());
        // A record that a trim has removed during the read is a loss, which the member tells by the log start.
        page.log_start = replica.bounds().0;
        return Ok((page, batches));
    }
}

fn response(page: DuePage, batches: Vec<Bytes>) -> v1::DueRecordsResponse {
    let DuePage { rows, next, covered_end, log_start, remaining } = page;
    let rows = rows.into_iter().zip(batches);
    let records = rows.map(|(row, batch)| v1::DueRecord { offset: row.record.offset.get(), due_ms: row.due_ms, batch });
    let remaining =
        remaining.into_iter().map(|it| v1::due_records_response::Remaining { start: it.start.get(), count: it.count });
    v1::DueRecordsResponse {
        records: records.collect(),
        next: next.map(|next| v1::DuePosition { due_ms: next.due_ms, offset: next.offset.get() }),
        covered_end: covered_end.get(),
        log_start: log_start.get(),
        remaining: remaining.collect(),
    }
}
