//! Reads by key and conditional publishes: [`Keys`], for a topic with a key index.

// | module | job |
// |---|---|
// | `topics` | the open topics of a client, and their partitions |
// | `retry` | one call's deadline and backoff |
// | `leader` | one request to a partition's leader |
// | `gather` | joins concurrent calls into requests |
// | `read`, `history` | a key's last record; its pages |
// | `write`, `producers` | a conditional publish; the producer ids that make its retries safe |
// | `put` | put, delete, schedule and cancel |
// | `prefix` | lists and watches, which read the log |
// | `update` | optimistic updates, which queue by key and share publishes |
// | `lock` | locks, built on the public calls |
//
// Each call runs its own retries, in its caller's task. A partition's task only sends each attempt once.

mod gather;
mod history;
mod leader;
mod lock;
mod prefix;
mod producers;
mod put;
mod read;
mod retry;
mod topics;
mod update;
mod write;

use std::{ops::Deref, sync::Arc};

pub use busbar_proto::keys::Version;
use bytes::Bytes;

pub use self::{
    history::{History, HistoryPage},
    lock::{HolderWatch, Lock, LockBuilder, LockError, LockHolder},
    prefix::{KeyEvent, KeyList, KeyPage, KeyWatch, WatchPosition},
    put::{KeyCancel, KeyWrite},
    update::{Update, UpdateError},
    write::Idempotency,
};
pub(crate) use self::{
    leader::Leader,
    read::{Versions, is_last, versions},
    topics::KeyTopics,
};
use crate::{
    error::KeyError,
    record::{ConsumedRecord, Record},
};

/// The keys of a topic with a [key index](crate::TopicOptions::key_index). Cheap to clone.
///
/// A key's *version* identifies its last record. A key is *absent* if it has no record, if the last is a tombstone, or
/// if retention or a trim has removed the last. All calls are linearizable: they see every publish that was
/// acknowledged before they began, by any producer.
///
/// A call is retried through leader changes for the [request timeout](crate::ClientBuilder::request_timeout). A lone
/// call is sent at once, and the concurrent calls of a client share requests. If the topic is deleted and created
/// again, later calls use the new topic, where no earlier version matches.
///
/// ```no_run
/// # async fn example(client: busbar_client::Client) -> Result<(), busbar_client::KeyError> {
/// use busbar_client::KeyError;
///
/// let seats = client.keys("seats");
/// match seats.put("12A", "ada").if_absent().await {
///     Ok(version) => println!("booked at version {version}"),
///     Err(KeyError::Mismatch { .. }) => println!("the seat is taken"),
///     Err(error) => return Err(error),
/// }
/// # Ok(()) }
/// ```
#[derive(Clone, Debug)]
pub struct Keys {
    topics: Arc<KeyTopics>,
    topic: Arc<str>,
}

impl Keys {
    pub(crate) fn new(topics: Arc<KeyTopics>, topic: String) -> Self {
        Self { topics, topic: topic.into() }
    }

    /// The topic.
    pub fn topic(&self) -> &str {
        &self.topic
    }

    /// The key's last record, or `None` if the key is absent. The record's delay and `ttl` are ignored. Cancel safe.
    ///
    /// ```no_run
    /// # async fn example(seats: busbar_client::Keys) -> Result<(), busbar_client::KeyError> {
    /// if let Some(booking) = seats.get("12A").await? {
    ///     println!("{:?} at version {}", booking.value(), booking.version());
    /// }
    /// # Ok(()) }
    /// ```
    ///
    /// # Errors
    /// [`KeyError::Failed`]: the topic does not exist or has no key index, or its leader did not respond in time.
    pub async fn get(&self, key: impl AsRef<[u8]>) -> Result<Option<KeyRecord>, KeyError> {
        let key = Bytes::copy_from_slice(key.as_ref());
        read::get(self, key).await.map_err(KeyError::Failed)
    }

    /// The key's version, or `None` if the key is absent. Cheaper than [`Self::get`], because no record is read.
    ///
    /// # Errors
    /// As [`Self::get`].
    pub async fn version(&self, key: impl AsRef<[u8]>) -> Result<Option<Version>, KeyError> {
        let key = Bytes::copy_from_slice(key.as_ref());
        read::version(self, key).await.map_err(KeyError::Failed)
    }

    /// Stores all records if all conditions hold, and otherwise none. Returns the version of the last record.
    /// However often the client has to send the records, they are stored once.
    ///
    /// Each record needs a key, and the records must fit into one batch. There may be up to 16 conditions, also on keys
    /// that are not written. All keys must be in one partition. Of the policies only rate limits and storage quotas
    /// apply. If the call is dropped, the records may still be stored.
    ///
    /// ```no_run
    /// # async fn example(seats: busbar_client::Keys) -> Result<(), busbar_client::KeyError> {
    /// use busbar_client::{Condition, Record};
    ///
    /// // Cancels the booking that was read, and no later one.
    /// let version = seats.version("12A").await?;
    /// seats.publish_if([Record::tombstone("12A")], [Condition::at("12A", version)]).await?;
    /// # Ok(()) }
    /// ```
    ///
    /// # Errors
    /// [`KeyError::Mismatch`] if a condition does not hold. [`KeyError::Unknown`] if the records may be stored. Otherwise
    /// [`KeyError::Failed`].
    pub async fn publish_if(
        &self,
        records: impl IntoIterator<Item = Record>,
        conditions: impl IntoIterator<Item = Condition>,
    ) -> Result<Version, KeyError> {
        let writing = self.write(records.into_iter().collect(), conditions.into_iter().collect(), None);
        Ok(writing.await?.0)
    }

    /// The key's retained records, tombstones included, oldest first. In a compacted topic that is at most the last one.
    pub fn history(&self, key: impl AsRef<[u8]>) -> History {
        History::new(self.clone(), Bytes::copy_from_slice(key.as_ref()))
    }
}

/// What [`Keys::publish_if`] requires of a key.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Condition {
    key: Bytes,
    version: Option<Version>,
}

impl Condition {
    /// The key must be absent.
    pub fn absent(key: impl Into<Bytes>) -> Self {
        Self { key: key.into(), version: None }
    }

    /// The key must have this version. `None` stands for an absent key, as in the result of [`Keys::version`].
    pub fn at(key: impl Into<Bytes>, version: impl Into<Option<Version>>) -> Self {
        Self { key: key.into(), version: version.into() }
    }
}

/// A record that was read by its key. It shares memory with its response, so copy the data that you keep for long.
#[derive(Clone, Debug)]
pub struct KeyRecord {
    record: ConsumedRecord,
    incarnation: u64,
}

impl KeyRecord {
    /// The version that this record gave its key. A tombstone's matches no condition, because the key became absent.
    pub fn version(&self) -> Version {
        Version::new(self.record.offset(), self.incarnation)
    }
}

impl Deref for KeyRecord {
    type Target = ConsumedRecord;

    fn deref(&self) -> &ConsumedRecord {
        &self.record
    }
}
