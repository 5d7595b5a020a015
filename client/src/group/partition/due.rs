//! Asks a partition's leader for the spilled records that are due, and holds each response until the window has taken
//! its rows. A response is called a *page*.
//!
//! Nothing is asked while records only wait, except for a *refresh*: a query that lets the committed offset and the
//! count of delayed records catch up with the index, after records were delivered or timers may have been cancelled.
//! A refresh also merges the ranges that new records have added.
//!
//! The index knows no filter. So with a filter, a refresh *previews* the next records before they are due, and passes
//! those that the group does not want. They would otherwise hold its committed offset back until their time.
//!
//! Invariants: a partition has one request or one page at a time. A page that can't be read whole is asked for again,
//! because passing a row would lose its record.

use std::{collections::VecDeque, sync::Arc, time::Duration};

use busbar_delivery::{
    delayed_ranges::{DueKey, DueQuery, PageSummary},
    window::{Clock, Truncated, Window},
};
use busbar_proto::{
    Offset, Reason, Refusal,
    batch::{BatchError, BatchHeader, RecordView, verify_stored},
    headers, limits,
    v1::{self, schedule_client::ScheduleClient},
};
use bytes::Bytes;
use futures::future::BoxFuture;
use tokio::{
    sync::oneshot::{self, error::TryRecvError},
    time::Instant,
};
use tonic::metadata::MetadataValue;

use super::{AssignedPartition, loss::UncountedLoss, reader::BufferedRecord};
use crate::{
    cluster::{Cluster, channel::Channel, rpc::Rpc},
    consumer::{Core, selection::Selection},
    decompression::BatchOpener,
    error::ClientError,
    keys::Leader,
    resilience::RETRY_BACKOFF,
    runtime::task::Kind,
};

/// The least time from one query to the next, unless more records are due. Each page costs a commit.
const QUERY_INTERVAL: Duration = Duration::from_millis(20);
/// The least time between two refreshes.
const REFRESH_INTERVAL: Duration = Duration::from_secs(1);
/// The records in a preview after one that has passed some. Others have one record, because a rate limit counts them.
const PREVIEW_RECORDS: u32 = 256;
/// The index may learn of a cancel later than the member does, so new records cause this many refreshes.
const REFRESHES_AFTER_NEW_RECORDS: u8 = 3;
/// How often a member that rescans asks whether the feature level has risen.
const PROBE_INTERVAL: Duration = Duration::from_secs(10);
/// Failures are reported from this many in a row on. A change of the leader causes fewer.
const FAILURES_REPORTED_MIN: u32 = 4;

#[derive(Debug)]
pub(super) struct DueRow {
    pub(super) key: DueKey,
    /// `None` if retention or compaction has removed the record.
    pub(super) record: Option<(BatchHeader, RecordView)>,
}

#[derive(Debug)]
struct Page {
    summary: PageSummary,
    rows: VecDeque<DueRow>,
    log_start: Offset,
    /// The page is a preview that passes unwanted records.
    passes_records: bool,
}

/// The queries of one partition.
#[derive(Debug)]
pub(super) struct DuePages {
    group: String,
    running: Option<oneshot::Receiver<Result<Page, ClientError>>>,
    /// A record was due when the last query was sent.
    is_due: bool,
    page: Option<Page>,
    /// No query starts before this time.
    paused_until: Option<Instant>,
    refreshes_left: u8,
    refreshed_at: Option<Instant>,
    /// How far the window had read when the last refreshes were planned.
    read_up_to: Offset,
    /// The cluster is below feature level 15, so the window rescans, and a query only probes for the index.
    lacks_index: bool,
    /// The last page was a preview that has passed unwanted records.
    has_passed_records: bool,
    loss: Option<UncountedLoss>,
    /// Removed records that were counted late, until the reader takes them.
    pub(super) removed: Vec<Truncated>,
    /// The requests that have failed in a row.
    failures: u32,
    /// The failed requests for due records, until the reader takes the count.
    pub(super) deferred: u64,
}

impl DuePages {
    /// Assumes that the partition has an index. The first refresh finds out, and has the leader start building it.
    pub(super) fn new(group: &str, window: &mut Window<BufferedRecord>) -> Self {
        window.use_index(true);
        Self {
            group: group.to_owned(),
            running: None,
            is_due: false,
            page: None,
            paused_until: None,
            refreshes_left: 1,
            refreshed_at: None,
            read_up_to: window.next_offset(),
            lacks_index: false,
            has_passed_records: false,
            loss: None,
            removed: Vec::new(),
            failures: 0,
            deferred: 0,
        }
    }

    /// Whether records are due, and the leader keeps failing to return them.
    pub(super) fn is_failing(&self) -> bool {
        self.is_due && self.failures >= FAILURES_REPORTED_MIN
    }

    /// Whether due records are on their way to the window.
    pub(super) fn has_due(&self) -> bool {
        self.page.is_some() || (self.is_due && !self.is_failing())
    }

    /// Sends the next query if its time has come, and otherwise returns that time. The response wakes the consumer.
    pub(super) fn start(
        &mut self,
        owned: &AssignedPartition,
        core: &Arc<Core>,
        window: &mut Window<BufferedRecord>,
        clock: &Clock,
    ) -> Option<Instant> {
        if self.running.is_some() || self.page.is_some() {
            return None;
        }
        let due_ms = window.spilled_due_ms();
        self.is_due = !self.lacks_index && due_ms.is_some_and(|due_ms| due_ms <= clock.shared_ms);
        let due_at = clock.at_shared_ms(due_ms?);

        if window.next_offset() > self.read_up_to {
            self.read_up_to = window.next_offset();
            // A cancel is a new record.
            if core.topic.view().checks_timers() {
                self.refreshes_left = REFRESHES_AFTER_NEW_RECORDS;
            } else if window.ranges_need_merge() {
                self.refreshes_left = self.refreshes_left.max(1);
            }
        }
        let refresh_at = self.refreshed_at.map_or(clock.now, |at| at + REFRESH_INTERVAL);
        let refresh_at = (self.refreshes_left > 0 || self.lacks_index).then_some(refresh_at);

        let wanted_at = refresh_at.map_or(due_at, |at| at.min(due_at));
        let query_at = self.paused_until.map_or(wanted_at, |until| until.max(wanted_at));
        if query_at > clock.now {
            return Some(query_at);
        }

        let query = window.due_query(clock)?;
        let is_refresh = refresh_at.is_some_and(|at| at <= clock.now);
        if is_refresh {
            self.refreshes_left = self.refreshes_left.saturating_sub(1);
            self.refreshed_at = Some(clock.now);
            if let Some(loss) = &mut self.loss {
                loss.is_asked = true;
            }
        }
        self.paused_until = Some(clock.now + QUERY_INTERVAL);
        self.send(owned, core, query, is_refresh);
        None
    }

    fn send(&mut self, owned: &AssignedPartition, core: &Arc<Core>, query: DueQuery, wants_counts: bool) {
        let leader = Leader::new(core.cluster.clone(), core.topic.clone(), owned.claim.partition);
        let ranges = query.ranges.iter().map(|range| v1::DueRange {
            start: range.start.get(),
            end: range.end.get(),
            due_ms: range.due_ms,
        });
        let mut request = v1::DueRecordsRequest {
            topic_id: leader.topic_id(),
            partition: owned.claim.partition.get(),
            ranges: ranges.collect(),
            until_ms: query.until_ms,
            max_records: if self.lacks_index { 0 } else { limits::DUE_RECORDS_MAX as u32 },
            wants_counts,
        };
        let is_preview = wants_counts && !self.is_due && !self.lacks_index && core.selection.filter.is_some();
        let preview = is_preview.then(|| core.selection.clone());
        if is_preview {
            request.until_ms = i64::MAX - 1;
            request.max_records = if self.has_passed_records { PREVIEW_RECORDS } else { 1 };
        }
        let request = GroupRequest { group: self.group.clone(), request };

        let (sender, response) = oneshot::channel();
        self.running = Some(response);
        let cluster = core.cluster.clone();
        let topic = core.topic.clone();
        let inbox = core.inbox.clone();
        let closed = owned.closed.clone();
        let ask = async move {
            let page = match leader.send(&request).await {
                Ok(response) => Page::decode(&cluster, &query, preview.as_ref(), response).await,
                Err(error) => Err(error),
            };
            // The leader may have changed, unless it has given one of its own reasons.
            let is_from_leader = |reason| {
                matches!(reason, Reason::Overloaded | Reason::KeyIndexUnavailable | Reason::FailedPrecondition)
            };
            if page.as_ref().is_err_and(|error| !error.reason().is_some_and(is_from_leader)) {
                topic.request_refresh();
            }
            drop(sender.send(page));
            inbox.wake();
        };
        core.tasks.spawn(Kind::DueQuery, async move { _ = closed.run_until_cancelled(ask).await });
    }

    /// Takes the response, if one has arrived. Returns its log start, to which the caller must truncate the window
    /// before it passes a row or finishes the page.
    pub(super) fn receive(
        &mut self,
        owned: &AssignedPartition,
        window: &mut Window<BufferedRecord>,
        clock: &Clock,
    ) -> Option<Offset> {
        let response = self.running.as_mut()?.try_recv();
        if matches!(response, Err(TryRecvError::Empty)) {
            return None;
        }
        self.running = None;

        match response.ok()? {
            Ok(page) => {
                self.failures = 0;
                let log_start = page.log_start;
                if std::mem::take(&mut self.lacks_index) {
                    // A rescan may have changed the ranges since the probe, so its page is not used.
                    window.use_index(true);
                    self.refreshes_left = 1;
                } else {
                    self.page = Some(page);
                }
                return Some(log_start);
            }
            Err(error) if error.reason() == Some(Reason::FailedPrecondition) || self.lacks_index => {
                if !std::mem::replace(&mut self.lacks_index, true) {
                    window.use_index(false);
                }
                self.finish_loss(false);
                self.paused_until = Some(clock.now + PROBE_INTERVAL);
            }
            Err(error) => self.note_failure(owned, &error, clock),
        }
        None
    }

    fn note_failure(&mut self, owned: &AssignedPartition, error: &ClientError, clock: &Clock) {
        self.paused_until = Some(clock.now + RETRY_BACKOFF.after(self.failures).delay());
        self.failures = self.failures.saturating_add(1);
        self.refreshes_left = self.refreshes_left.max(1);
        self.deferred += u64::from(self.is_due);
        if let Some(loss) = &mut self.loss {
            loss.is_asked = false;
        }

        if self.is_failing() && self.failures.is_power_of_two() {
            let partition = owned.claim.partition;
            tracing::warn!(topic = %owned.topic, %partition, %error, "delayed records are late: they can't be read");
        }
    }

    /// Takes the next row of the page. The caller must pass it to the window, or abandon the page.
    pub(super) fn next_row(&mut self) -> Option<(PageSummary, DueRow)> {
        let page = self.page.as_mut()?;
        let row = page.rows.pop_front()?;
        Some((page.summary.clone(), row))
    }

    /// Truncates the window. Of the spilled records it returns those that are known to be gone; see `loss`.
    pub(super) fn truncate(
        &mut self,
        window: &mut Window<BufferedRecord>,
        log_start: Offset,
        clock: &Clock,
    ) -> Option<Truncated> {
        let first = window.spilled().first().map(|range| range.start);
        let Some(first) = first.filter(|first| *first < log_start && !self.lacks_index) else {
            return window.truncate(log_start, clock);
        };

        let before = spilled_count(window);
        let assumed: u64 = window.spilled().iter().map(|range| range.waiting_within(Offset::ZERO, log_start)).sum();
        let truncated = window.truncate(log_start, clock);
        let mut truncated = truncated.unwrap_or(Truncated { offsets: first..log_start, records: 0 });
        let certain = before.saturating_sub(spilled_count(window));
        truncated.records = truncated.records.saturating_sub(assumed) + certain.max(1);

        let records_max = before.min(log_start.distance_from(first)).saturating_sub(certain);
        self.loss = Some(UncountedLoss::new(self.loss.take(), first..log_start, records_max, u64::from(certain == 0)));
        self.plan_refresh();
        Some(truncated)
    }

    fn finish_loss(&mut self, is_counted: bool) {
        let truncated = self.loss.take().and_then(|loss| loss.finish(is_counted));
        self.removed.extend(truncated);
    }

    fn plan_refresh(&mut self) {
        self.refreshes_left = self.refreshes_left.max(1);
    }

    pub(super) fn abandon_page(&mut self) {
        self.page = None;
    }

    /// Drops the request and the page, which an erasure may have overtaken. The refresh takes erased records out of the
    /// counts, so that a trim does not report them as lost.
    pub(super) fn restart(&mut self) {
        self.running = None;
        self.abandon_page();
        self.plan_refresh();
        if let Some(loss) = &mut self.loss {
            loss.is_asked = false;
        }
    }

    /// Ends the page if all its rows are taken.
    pub(super) fn finish_page(&mut self, window: &mut Window<BufferedRecord>) {
        let Some(Page { summary, passes_records, .. }) = self.page.take_if(|page| page.rows.is_empty()) else { return };
        if passes_records && !self.has_passed_records {
            self.plan_refresh();
        }
        self.has_passed_records = passes_records;

        // The index looks only so far for the first record that waits, so a further query may get further.
        let before = spilled_count(window);
        if window.finish_page(&summary) {
            self.refreshes_left = self.refreshes_left.max(1);
            self.paused_until = self.paused_until.filter(|_| !summary.has_more());
        }

        let Some(loss) = &mut self.loss else { return };
        loss.note_missing(before.saturating_sub(spilled_count(window)));
        let is_empty = window.spilled().is_empty();
        if loss.is_asked || is_empty {
            self.finish_loss(summary.is_counted() || is_empty);
        }
    }
}

fn spilled_count(window: &Window<BufferedRecord>) -> u64 {
    window.spilled().iter().map(|range| range.waiting).sum()
}

impl Page {
    async fn decode(
        cluster: &Cluster,
        query: &DueQuery,
        preview: Option<&Selection>,
        response: v1::DueRecordsResponse,
    ) -> Result<Self, ClientError> {
        let v1::DueRecordsResponse { records, next, covered_end, log_start, remaining } = response;
        let mut next = next.map(|next| DueKey { due_ms: next.due_ms, offset: Offset::new(next.offset) });
        let mut remaining: Vec<_> = remaining.iter().map(|it| (Offset::new(it.start), it.count)).collect();

        let mut rows: VecDeque<DueRow> = VecDeque::with_capacity(records.len());
        for v1::DueRecord { offset, due_ms, batch } in records {
            let key = DueKey { due_ms, offset: Offset::new(offset) };
            // The cursor passes all keys before a row, so a row that is out of order would lose records.
            let is_early = preview.is_none() && due_ms > query.until_ms;
            if is_early || rows.back().is_some_and(|previous| previous.key >= key) {
                return Err(ClientError::Protocol("a broker returned due records out of order".to_owned()));
            }
            let record = if batch.is_empty() { None } else { Some(open_record(cluster, key.offset, batch).await?) };
            rows.push_back(DueRow { key, record });
        }

        let mut passes_records = false;
        if let Some(selection) = preview {
            // From the first wanted record on, all go on waiting. So does a removed one, whose loss a trim must count.
            let is_unwanted = |row: &DueRow| row.record.as_ref().is_some_and(|(_, view)| !selection.wants(view));
            passes_records = rows.front().is_some_and(is_unwanted);
            let kept: Vec<DueKey> = rows.drain(..).skip_while(is_unwanted).map(|row| row.key).collect();
            next = kept.first().copied().or(next);
            for key in kept {
                let index = query.ranges.partition_point(|range| range.end <= key.offset);
                if let Some((first, count)) = remaining.get_mut(index) {
                    *first = key.offset.min(*first);
                    *count = count.map(|count| count.saturating_add(1));
                }
            }
        }

        let summary = query.summary(Offset::new(covered_end), next, &remaining);
        Ok(Self { summary, rows, log_start: Offset::new(log_start), passes_records })
    }
}

/// Decodes the record at `offset`, and copies it out of the response, which it would otherwise keep in memory.
async fn open_record(
    cluster: &Cluster,
    offset: Offset,
    batch: Bytes,
) -> Result<(BatchHeader, RecordView), ClientError> {
    let corrupt = |error: BatchError| ClientError::Refused(Refusal::from(error));
    let header = verify_stored(&batch).map_err(corrupt)?;
    let mut opener = BatchOpener::default();
    let mut records = loop {
        let now = cluster.env.now();
        if let Some(records) = opener.open(header, batch.clone(), now) {
            break records;
        }
        opener.check_wait(now)?;
        crate::time::sleep(opener.retry_after()).await;
    };

    match records.next().transpose().map_err(corrupt)? {
        Some(view) if view.offset == offset => Ok((header, view.detached())),
        _ => Err(ClientError::Protocol("a broker returned a batch without the due record".to_owned())),
    }
}

/// A request that names its group, so that the group's rights and rate limit apply.
struct GroupRequest {
    group: String,
    request: v1::DueRecordsRequest,
}

impl Rpc for GroupRequest {
    type Response = v1::DueRecordsResponse;

    fn send(&self, channel: Channel) -> BoxFuture<'static, Result<tonic::Response<Self::Response>, tonic::Status>> {
        let mut request = tonic::Request::new(self.request.clone());
        if let Ok(group) = MetadataValue::try_from(self.group.as_str()) {
            request.metadata_mut().insert(headers::GROUP, group);
        }
        let mut stub = ScheduleClient::new(channel).max_decoding_message_size(limits::BATCH_MESSAGE_BYTES_MAX);
        Box::pin(async move { stub.due_records(request).await })
    }
}
