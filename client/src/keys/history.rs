//! Pages through a key's retained records.

use std::{sync::Arc, time::Duration};

use busbar_proto::{Reason, Refusal, limits::HISTORY_PAGE_RECORDS_MAX, v1};
use bytes::Bytes;
use futures::future::BoxFuture;
use tokio::sync::{OwnedSemaphorePermit, Semaphore};

use super::{KeyRecord, Keys, Version, gather::Failure, read::open_record, retry::Retry, topics::Topic};
use crate::{
    error::{ClientError, KeyError},
    time,
};

/// A page ends once its records have this size. A small response may decompress to gigabytes.
const PAGE_BYTES_TARGET: usize = 4 << 20;

/// A key's retained records, in pages. Each page sees the publishes that were acknowledged before it was asked for.
///
/// ```no_run
/// # async fn example(accounts: busbar_client::Keys) -> Result<(), busbar_client::KeyError> {
/// let mut history = accounts.history("account-7");
/// while let Some(page) = history.next_page().await? {
///     for event in page.records {
///         println!("{}: {:?}", event.offset(), event.value());
///     }
/// }
/// # Ok(()) }
/// ```
#[derive(Clone, Debug)]
#[must_use = "a history reads nothing until next_page() is called"]
pub struct History {
    keys: Keys,
    key: Bytes,
    /// The range of the records that were not returned yet.
    from_offset: u64,
    before_offset: Option<u64>,
    newest_first: bool,
    page_size: usize,
    /// The incarnation of the first page.
    incarnation: Option<u64>,
    has_ended: bool,
    /// What a request must have a permit of, and how long it waits for one.
    turns: Option<(Arc<Semaphore>, Duration)>,
}

/// A page of a [`History`].
#[derive(Clone, Debug)]
#[non_exhaustive]
pub struct HistoryPage {
    /// The records, tombstones included.
    pub records: Vec<KeyRecord>,
    /// Whether another page follows.
    pub has_more: bool,
    /// The key's version when the page was read, or `None` if the key was absent.
    pub current: Option<Version>,
    /// The partition's first offset. If it is above 0, retention or a trim may have removed records of the key. A
    /// copy of a topic that had lost records reports at least 1. A page with the record that follows an erased one
    /// reports that record's offset.
    pub log_start: u64,
    /// Whether the topic is compacted, so that the history is at most the last record.
    pub is_compacted: bool,
    /// Changes with each erasure in the topic.
    pub(crate) erasure_count: u64,
}

impl History {
    pub(super) fn new(keys: Keys, key: Bytes) -> Self {
        Self {
            keys,
            key,
            from_offset: 0,
            before_offset: None,
            newest_first: false,
            page_size: HISTORY_PAGE_RECORDS_MAX,
            incarnation: None,
            has_ended: false,
            turns: None,
        }
    }

    /// Leaves out the records below this offset.
    pub fn from_offset(mut self, offset: u64) -> Self {
        self.from_offset = offset;
        self
    }

    /// Leaves out the records from this offset on.
    pub fn before_offset(mut self, offset: u64) -> Self {
        self.before_offset = Some(offset);
        self
    }

    /// Begins with the newest record.
    pub fn newest_first(mut self) -> Self {
        self.newest_first = true;
        self
    }

    /// The most records of a page, brought into the range from 1 to 1,000. Default 1,000. A page of large records has
    /// fewer.
    pub fn page_size(mut self, records: usize) -> Self {
        self.page_size = records.clamp(1, HISTORY_PAGE_RECORDS_MAX);
        self
    }

    /// For the gateway, which limits the pages in its memory. A page holds a permit of `turns` only while it is requested
    /// and decoded, and not while it waits for a leader. It fails with `OVERLOADED` if it gets none within `patience`.
    #[doc(hidden)]
    pub fn in_turns(mut self, turns: Arc<Semaphore>, patience: Duration) -> Self {
        self.turns = Some((turns, patience));
        self
    }

    /// The next page, or `None` after the last. The first call always returns a page, perhaps an empty one. After an
    /// error or a dropped call, the next call reads the same page.
    ///
    /// # Errors
    /// As [`Keys::get`]. `FAILED_PRECONDITION` if the topic was created again or restored since the first page.
    pub async fn next_page(&mut self) -> Result<Option<HistoryPage>, KeyError> {
        if self.has_ended {
            return Ok(None);
        }
        self.read_page().await.map(Some).map_err(KeyError::Failed)
    }

    fn read_page(&mut self) -> BoxFuture<'_, Result<HistoryPage, ClientError>> {
        Box::pin(async move {
            let (topic, response, _turn) = self.ask().await?;
            let v1::KeyHistoryResponse {
                incarnation,
                batches,
                has_more,
                log_start,
                current,
                is_compacted,
                erasure_count,
            } = response;
            if self.incarnation.is_some_and(|first| first != incarnation) {
                let message = "the topic was created again or restored since the first page: read the history again";
                return Err(Refusal::new(Reason::FailedPrecondition, message).into());
            }

            let mut batches = batches.into_iter();
            let mut records = Vec::new();
            let mut bytes = 0;
            while bytes < PAGE_BYTES_TARGET
                && let Some(batch) = batches.next()
            {
                let record = open_record(&topic, &self.key, batch, incarnation).await?;
                bytes += record.payload_bytes();
                records.push(record);
            }

            match records.last().map(|last| last.offset()) {
                Some(last) if self.newest_first => self.before_offset = Some(last),
                Some(last) => self.from_offset = last.saturating_add(1),
                None => {}
            }
            let has_more = has_more || batches.next().is_some();
            self.has_ended = !has_more;
            self.incarnation = Some(incarnation);
            Ok(HistoryPage {
                records,
                has_more,
                current: current.map(Version::from),
                log_start,
                is_compacted,
                erasure_count,
            })
        })
    }

    async fn turn(&self) -> Result<Option<OwnedSemaphorePermit>, ClientError> {
        let Some((turns, patience)) = &self.turns else { return Ok(None) };
        if let Ok(Ok(turn)) = time::timeout(*patience, Arc::clone(turns).acquire_owned()).await {
            return Ok(Some(turn));
        }
        let message = "this node is reading as many pages of records as its memory allows";
        Err(Refusal::new(Reason::Overloaded, message).retry_after(Duration::from_secs(1)).into())
    }

    async fn ask(&self) -> Result<(Arc<Topic>, v1::KeyHistoryResponse, Option<OwnedSemaphorePermit>), ClientError> {
        let mut retry = Retry::new(&self.keys, "read a key's history");
        loop {
            let topic = retry.topic().await?;
            let leader = &topic.partition(&self.key).leader;
            let request = v1::KeyHistoryRequest {
                topic_id: leader.topic_id(),
                partition: leader.partition.get(),
                key: self.key.clone(),
                from_offset: self.from_offset,
                before_offset: self.before_offset,
                max_records: self.page_size as u32,
                newest_first: self.newest_first,
            };

            // The wait for a turn has its own limit, and must not use up the time for the request.
            let queued_at = leader.cluster.env.now();
            let turn = self.turn().await?;
            let waited = leader.cluster.env.now().saturating_duration_since(queued_at);
            retry.deadline += waited;
            retry.send_before += waited;

            let route = leader.route();
            let failure = match time::timeout_at(retry.deadline, leader.send(&request)).await {
                Ok(Ok(response)) => return Ok((topic.clone(), response, turn)),
                Ok(Err(error)) => Failure::Error(error),
                Err(_) => Failure::TimedOut { was_sent: true },
            };
            drop(turn);
            retry.after(failure, leader, route).await?;
        }
    }
}
