//! A record as a consumer returns it. It shares memory with its batch, so keeping the record keeps the whole batch
//! alive. Copy the data that you keep for long.

use std::sync::{Arc, OnceLock};

use busbar_delivery::{
    dead_letter::restore_original_position,
    key_expiry::EXPIRED_HEADER,
    times::{self, DELIVER_AT, EXPIRES_AT},
};
use busbar_proto::{
    PartitionId,
    batch::{FlatRecord, HeaderSlices, RecordView},
};
use bytes::Bytes;

use super::{Unstored, null_header::NULL};

/// What a header takes beside its name and value, once it is listed or printed.
const HEADER_OVERHEAD_BYTES: usize = 72;

static EMPTY: Bytes = Bytes::new();

/// A record read from a topic.
///
/// ```no_run
/// # fn example(record: busbar_client::ConsumedRecord) {
/// let position = (record.topic(), record.partition(), record.offset());
/// println!("{position:?}: {:?} = {:?}, from {:?}", record.key(), record.value(), record.header("region"));
/// # }
/// ```
#[derive(Clone, Debug)]
pub struct ConsumedRecord {
    topic: Arc<str>,
    partition: PartitionId,
    view: RecordView,
    /// The replay topic and the offset there, if the other fields show the original of a replayed record.
    replayed_at: Option<Box<(Arc<str>, u64)>>,
    /// Set if an update sees the record before it is stored. The view's offset is then its index in its publish.
    unstored: Option<Arc<Unstored>>,
    /// Set on first use, if the record has several `baggage` headers.
    pub(crate) joined_baggage: OnceLock<Box<[u8]>>,
}

impl ConsumedRecord {
    pub(crate) fn new(topic: Arc<str>, partition: PartitionId, view: RecordView) -> Self {
        Self { topic, partition, view, replayed_at: None, unstored: None, joined_baggage: OnceLock::new() }
    }

    pub(crate) fn unstored(self, unstored: Arc<Unstored>) -> Self {
        Self { unstored: Some(unstored), ..self }
    }

    /// Shows a record of a replay topic as its original in `origin`, unless that is `None`.
    pub(crate) fn shown_in(mut self, origin: Option<&Arc<str>>) -> Self {
        let Some(origin) = origin else { return self };
        let replay_topic = std::mem::replace(&mut self.topic, origin.clone());
        self.replayed_at = Some(Box::new((replay_topic, self.offset())));
        restore_original_position(&mut self.view);
        self
    }

    /// A copy that shares no memory with the batch.
    #[must_use]
    pub(crate) fn detached(&self) -> Self {
        let copy = Self::new(self.topic.clone(), self.partition, self.view.detached());
        Self { replayed_at: self.replayed_at.clone(), ..copy }
    }

    /// A copy in the least memory, without the topic. A replay becomes its original.
    pub(crate) fn flattened(&self) -> FlatRecord {
        FlatRecord::new(self.partition, &self.view)
    }

    pub(crate) fn from_flat(topic: Arc<str>, flat: &FlatRecord) -> Self {
        Self::new(topic, flat.partition(), flat.view())
    }

    /// Bytes of the key, the value and the headers. An empty header counts too.
    pub(crate) fn payload_bytes(&self) -> usize {
        let headers = self.header_slices();
        let headers = headers.bytes() + headers.len() * HEADER_OVERHEAD_BYTES;
        self.view.key.as_ref().map_or(0, Bytes::len) + self.value().len() + headers
    }

    /// The memory that a [detached](Self::detached) copy takes.
    pub(crate) fn detached_bytes(&self) -> usize {
        size_of::<Self>() + self.payload_bytes()
    }

    /// The topic.
    pub fn topic(&self) -> &str {
        &self.topic
    }

    /// The partition.
    pub fn partition(&self) -> u32 {
        self.partition.get()
    }

    /// The record's offset in the partition.
    pub fn offset(&self) -> u64 {
        let offset = self.view.offset.get();
        self.unstored.as_ref().map_or(offset, |unstored| unstored.offset_at(offset))
    }

    /// Whether the record is a dead letter that was [replayed to this group](crate::DeadLetters::replay). It
    /// then has the topic, partition, offset and timestamp of its original. So a handler that ignores the offsets that
    /// it has passed must make an exception, or go by [`Self::stored_at`].
    pub fn is_replay(&self) -> bool {
        self.replayed_at.is_some()
    }

    /// The topic, partition and offset that the record was read from. Only for [a replay](Self::is_replay) do they
    /// differ from the record's own: they are in the group's replay topic, and tell each replay from all others.
    pub fn stored_at(&self) -> (&str, u32, u64) {
        match self.replayed_at.as_deref() {
            Some((topic, offset)) => (topic, self.partition(), *offset),
            None => (self.topic(), self.partition(), self.offset()),
        }
    }

    /// The producer's timestamp, or the leader's in a topic with `LogAppendTime`, in milliseconds since the Unix epoch.
    pub fn timestamp_ms(&self) -> i64 {
        if let Some(unstored) = &self.unstored {
            unstored.note_question();
        }
        self.view.timestamp_ms
    }

    /// The key.
    pub fn key(&self) -> Option<&Bytes> {
        self.view.key.as_ref()
    }

    /// The payload; empty for a null value (see [`Self::is_null`]).
    pub fn value(&self) -> &Bytes {
        self.view.value.as_ref().unwrap_or(&EMPTY)
    }

    /// Whether the value is null, which Kafka's clients can write: "the key is deleted".
    pub fn is_null(&self) -> bool {
        self.view.value.is_none()
    }

    /// Names and values of the headers, in order; names may repeat. A null value reads as empty, and stays null if it
    /// is cloned into a [`Record`](crate::Record).
    pub fn headers(&self) -> impl Iterator<Item = (&str, &Bytes)> {
        self.nullable_headers().map(|(name, value)| (name, value.unwrap_or(&NULL)))
    }

    /// Like [`Self::headers`], with `None` for a null value.
    pub fn nullable_headers(&self) -> impl Iterator<Item = (&str, Option<&Bytes>)> {
        self.view.shared_headers()
    }

    /// Like [`Self::nullable_headers`], with borrowed values. It allocates nothing, however many headers there are.
    pub fn header_slices(&self) -> HeaderSlices<'_> {
        self.view.header_slices()
    }

    /// The value of the last header of that name.
    pub fn header(&self, name: &str) -> Option<&Bytes> {
        self.view.header(name)
    }

    /// The earliest time at which a group delivers the record, in milliseconds since the Unix epoch. `None` if the
    /// header is missing or malformed. See [`Record::deliver_after`](crate::Record::deliver_after).
    pub fn deliver_at_ms(&self) -> Option<i64> {
        self.header(DELIVER_AT).and_then(|text| times::parse(text))
    }

    /// The time from which a group does not deliver the record, in the form of [`Self::deliver_at_ms`]. See
    /// [`Record::ttl`](crate::Record::ttl).
    pub fn expires_at_ms(&self) -> Option<i64> {
        self.header(EXPIRES_AT).and_then(|text| times::parse(text))
    }

    /// The time at which the record's key expires, in the form of [`Self::deliver_at_ms`]. See
    /// [`Record::key_expires_after`](crate::Record::key_expires_after).
    pub fn key_expires_at_ms(&self) -> Option<i64> {
        times::key_expiry_ms(&self.view)
    }

    /// If this is the tombstone with which the leader has ended an expired key: the offset of the value that expired.
    pub fn expired_offset(&self) -> Option<u64> {
        let text = self.header(EXPIRED_HEADER).filter(|_| self.is_null())?;
        str::from_utf8(text).ok()?.parse().ok()
    }
}
