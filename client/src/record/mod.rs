//! Records in their three forms: [`Record`] to publish, [`FetchedBatch`] as received, [`ConsumedRecord`] as read.

mod batch_records;
mod consumed;
mod fetched;
mod null_header;
mod unstored;

use std::time::{Duration, SystemTime, UNIX_EPOCH};

use busbar_delivery::times::{self, DELIVER_AT, EXPIRES_AT, KEY_EXPIRES_AT};
use bytes::Bytes;

pub use self::consumed::ConsumedRecord;
pub(crate) use self::{
    batch_records::BatchRecords,
    fetched::{AssignmentEpoch, FetchedBatch},
    null_header::{last_header, push_record},
    unstored::Unstored,
};
use crate::schedule::{ScheduleTime, WrongTime};

/// Most bytes that a record's own framing takes in a batch: length, attributes, deltas, key and value length,
/// header count, each a varint at its longest.
const FRAMING_BYTES_MAX: usize = 40;
/// The most framing bytes of each header: two lengths.
const HEADER_FRAMING_BYTES_MAX: usize = 10;

/// A record to publish: a value with an optional key, headers and times.
///
/// ```
/// use busbar_client::Record;
///
/// let record = Record::new("paid").key("order-17").header("region", "eu");
/// assert_eq!(record.key.as_deref(), Some(&b"order-17"[..]));
/// ```
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Record {
    /// The partition. `None` chooses by key or, without a key, by load.
    pub partition: Option<u32>,
    /// Records with equal keys go to one partition and keep their order.
    pub key: Option<Bytes>,
    /// The payload.
    pub value: Bytes,
    /// The value is null, not empty, which deletes the key. See [`Record::tombstone`].
    pub tombstone: bool,
    /// Names and values, in order; names may repeat.
    pub headers: Vec<(String, Bytes)>,
    /// Milliseconds since the Unix epoch; `None` = now.
    pub timestamp_ms: Option<i64>,
    /// The time from which the record is not sent, in milliseconds since the Unix epoch. With `None`, only the
    /// producer's delivery timeout applies.
    pub send_before_ms: Option<i64>,
    /// Consumer groups do not deliver the record before this time.
    pub deliver_at: Option<ScheduleTime>,
    /// Consumer groups do not deliver the record from this time on.
    pub expires_at: Option<ScheduleTime>,
    /// The key is deleted at this time, unless a later record has replaced this one. See [`Record::key_expires_after`].
    pub key_expires_at: Option<ScheduleTime>,
}

impl Record {
    /// A record with this value.
    pub fn new(value: impl Into<Bytes>) -> Self {
        Self { value: value.into(), ..Self::default() }
    }

    /// A record with a null value, which deletes a key. In a compacted topic, all older records of the key are removed.
    /// The tombstone itself is removed once active readers have had time to see it.
    ///
    /// Every record of a compacted topic needs a key, and a batch for such a topic has at most 16 records.
    ///
    /// ```
    /// use busbar_client::Record;
    ///
    /// let gone = Record::tombstone("order-17");
    /// assert!(gone.tombstone);
    /// assert!(gone.value.is_empty());
    /// ```
    pub fn tombstone(key: impl Into<Bytes>) -> Self {
        Self { key: Some(key.into()), tombstone: true, ..Self::default() }
    }

    /// Sets the key to owned or static text or bytes. For a borrowed key, use [`Self::key_from`].
    #[must_use]
    pub fn key(mut self, key: impl Into<Bytes>) -> Self {
        self.key = Some(key.into());
        self
    }

    /// Sets the key to a copy of borrowed text or bytes.
    #[must_use]
    pub fn key_from(self, key: impl AsRef<[u8]>) -> Self {
        self.key(Bytes::copy_from_slice(key.as_ref()))
    }

    /// Appends a header with a copy of borrowed text or bytes.
    #[must_use]
    pub fn header_from(self, name: impl Into<String>, value: impl AsRef<[u8]>) -> Self {
        self.header(name, Bytes::copy_from_slice(value.as_ref()))
    }

    /// Appends a header.
    #[must_use]
    pub fn header(mut self, name: impl Into<String>, value: impl Into<Bytes>) -> Self {
        self.headers.push((name.into(), value.into()));
        self
    }

    /// Appends a header with a null value. In [`Self::headers`] it looks like an empty one.
    #[must_use]
    pub fn null_header(self, name: impl Into<String>) -> Self {
        self.header(name, null_header::NULL.clone())
    }

    /// Sends the record to this partition, whatever its key. A topic with a key index accepts only the key's partition.
    #[must_use]
    pub fn partition(mut self, partition: u32) -> Self {
        self.partition = Some(partition);
        self
    }

    /// Sets the timestamp, in milliseconds since the Unix epoch.
    #[must_use]
    pub fn timestamp_ms(mut self, timestamp_ms: i64) -> Self {
        self.timestamp_ms = Some(timestamp_ms);
        self
    }

    /// Sets a time after which the record is not sent or resent; its delivery then fails. An attempt in flight at that
    /// time is awaited. The record may be failed up to 10 ms early. If it is set several times, the earliest wins.
    ///
    /// This time stays in the producer; [`Record::deadline`] propagates with the record.
    ///
    /// Records whose times are over 10 ms apart do not share a batch. The time is by the wall clock, so keep the clock
    /// skew between your machines below the shortest deadline. A machine that is ahead gives up early, and a machine
    /// that is behind sends expired records.
    ///
    /// ```
    /// # use std::time::{Duration, SystemTime};
    /// let record = busbar_client::Record::new("quote").send_before(SystemTime::now() + Duration::from_secs(2));
    /// assert!(record.send_before_ms.is_some());
    /// ```
    #[must_use]
    pub fn send_before(mut self, deadline: SystemTime) -> Self {
        let since_epoch = deadline.duration_since(UNIX_EPOCH).unwrap_or(Duration::ZERO);
        let deadline_ms = i64::try_from(since_epoch.as_millis()).unwrap_or(i64::MAX);
        self.send_before_ms = Some(self.send_before_ms.map_or(deadline_ms, |own| own.min(deadline_ms)));
        self
    }

    /// Consumer groups deliver the record no sooner than `delay` after it was sent. It is stored at once, and waits in
    /// the consuming client while other records proceed. Both clients use the brokers' clock, as far as they know it.
    /// Written as the header `busbar-deliver-at`. A consumer without a group gets the record at once. A producer
    /// refuses a delay that is not shorter than the topic's retention and the record's [TTL](Self::ttl).
    ///
    /// Records with the same delay keep their order. Delayed records beyond half of a member's
    /// [window](crate::GroupBuilder::window_records) are read again when they are due, which makes them 0.1 s to 1 s
    /// late, plus the time of the read.
    ///
    /// In a compacted topic with a [key index](crate::TopicOptions::key_index), the record is a *timer*: a later record
    /// with its key replaces it, and a tombstone cancels it. One that is stored after the timer is due may be too late.
    ///
    /// ```
    /// # use std::time::Duration;
    /// use busbar_client::Record;
    ///
    /// let reminder = Record::new("pay").deliver_after(Duration::from_secs(3600)).ttl(Duration::from_secs(7200));
    /// # assert!(reminder.deliver_at.is_some());
    /// # assert!(reminder.expires_at.is_some());
    /// ```
    #[must_use]
    pub fn deliver_after(mut self, delay: Duration) -> Self {
        self.deliver_at = Some(ScheduleTime::In(delay));
        self
    }

    /// As [`Self::deliver_after`], with an absolute time.
    #[must_use]
    pub fn deliver_at(mut self, time: SystemTime) -> Self {
        self.deliver_at = Some(ScheduleTime::at(time));
        self
    }

    /// The record expires `ttl` after it was sent. From then on, consumer groups neither deliver nor redeliver it; they
    /// count it or dead-letter it ([`GroupBuilder::expired`](crate::GroupBuilder::expired)). A record that was
    /// delivered in time may be acknowledged later. Written as the header `busbar-expires-at`.
    #[must_use]
    pub fn ttl(mut self, ttl: Duration) -> Self {
        self.expires_at = Some(ScheduleTime::In(ttl));
        self
    }

    /// As [`Self::ttl`], with an absolute time.
    #[must_use]
    pub fn expires_at(mut self, time: SystemTime) -> Self {
        self.expires_at = Some(ScheduleTime::at(time));
        self
    }

    /// The key expires `lifetime` after the record was sent: the leader then deletes it with a tombstone, unless a
    /// later record has replaced this one. Written as the header `busbar-key-expires-at`. The topic needs a
    /// [key index](crate::TopicOptions::key_index) and compaction, and any other refuses the record.
    ///
    /// ```
    /// # use std::time::Duration;
    /// let session = busbar_client::Record::new("alice").key("s-1").key_expires_after(Duration::from_secs(900));
    /// # assert!(session.key_expires_at.is_some());
    /// ```
    #[must_use]
    pub fn key_expires_after(mut self, lifetime: Duration) -> Self {
        self.key_expires_at = Some(ScheduleTime::In(lifetime));
        self
    }

    /// As [`Self::key_expires_after`], with an absolute time.
    #[must_use]
    pub fn key_expires_at(mut self, time: SystemTime) -> Self {
        self.key_expires_at = Some(ScheduleTime::at(time));
        self
    }

    /// Converts the three fields of type [`ScheduleTime`] into headers, relative to now, and clears the fields.
    pub(crate) fn write_schedule_headers(&mut self, now_ms: impl FnOnce() -> i64) {
        if self.deliver_at.is_none() && self.expires_at.is_none() && self.key_expires_at.is_none() {
            return;
        }
        let now_ms = now_ms();
        let fields = [
            (DELIVER_AT, self.deliver_at.take()),
            (EXPIRES_AT, self.expires_at.take()),
            (KEY_EXPIRES_AT, self.key_expires_at.take()),
        ];
        for (name, time) in fields {
            let time = time.map(|time| (name.to_owned(), Bytes::from(time.unix_ms(now_ms).to_string())));
            self.headers.extend(time);
        }
    }

    /// The time until the record is due, by its field or its header. `None` if the record is not delayed.
    pub(crate) fn delay(&self, now_ms: impl FnOnce() -> i64) -> Option<Duration> {
        let due = self.deliver_at.or_else(|| self.time_header(DELIVER_AT))?;

        let now_ms = now_ms();
        u64::try_from(due.unix_ms(now_ms).saturating_sub(now_ms)).ok().map(Duration::from_millis)
    }

    /// Whether the record has a delivery time, and has expired by then.
    pub(crate) fn expires_before_due(&self, now_ms: impl FnOnce() -> i64) -> bool {
        let Some(due) = self.deliver_at.or_else(|| self.time_header(DELIVER_AT)) else { return false };
        let Some(expiry) = self.expires_at.or_else(|| self.time_header(EXPIRES_AT)) else { return false };

        let now_ms = now_ms();
        expiry.unix_ms(now_ms) <= due.unix_ms(now_ms)
    }

    /// Whether the record is a value with a delivery time, and its key has expired by then.
    pub(crate) fn key_expires_before_due(&self, now_ms: impl FnOnce() -> i64) -> bool {
        let Some(due) = self.deliver_at.or_else(|| self.time_header(DELIVER_AT)) else { return false };
        let Some(expiry) = self.key_expires_at.or_else(|| self.time_header(KEY_EXPIRES_AT)) else { return false };

        let now_ms = now_ms();
        !self.tombstone && expiry.unix_ms(now_ms) <= due.unix_ms(now_ms)
    }

    /// Whether the record asks that its key expires, by its field or its header.
    pub(crate) fn has_key_expiry(&self) -> bool {
        !self.tombstone && (self.key_expires_at.is_some() || self.time_header(KEY_EXPIRES_AT).is_some())
    }

    /// The delivery or expiry time that is in the wrong unit or form, if there is one.
    pub(crate) fn wrong_time(&self) -> Option<WrongTime> {
        let fields =
            [(DELIVER_AT, self.deliver_at), (EXPIRES_AT, self.expires_at), (KEY_EXPIRES_AT, self.key_expires_at)];
        fields.into_iter().find_map(|(header, field)| {
            let time_ms = match field {
                Some(ScheduleTime::In(_)) => return None,
                Some(ScheduleTime::AtMs(time_ms)) => Some(time_ms),
                None => times::parse(&self.headers.iter().rfind(|(name, _)| name == header)?.1),
            };
            WrongTime::of(header, time_ms)
        })
    }

    /// Whether the timestamp has ten digits. As seconds it is after 2001, and as milliseconds in early 1970.
    pub(crate) fn has_timestamp_in_seconds(&self) -> bool {
        matches!(self.timestamp_ms, Some(1_000_000_000..10_000_000_000))
    }

    fn time_header(&self, header: &str) -> Option<ScheduleTime> {
        let (_, text) = self.headers.iter().rfind(|(name, _)| name == header)?;
        times::parse(text).map(ScheduleTime::AtMs)
    }

    /// The most bytes that the record takes in a batch.
    pub(crate) fn bytes_max(&self) -> usize {
        let headers: usize =
            self.headers.iter().map(|(name, value)| name.len() + value.len() + HEADER_FRAMING_BYTES_MAX).sum();
        FRAMING_BYTES_MAX + self.key.as_ref().map_or(0, Bytes::len) + self.value.len() + headers
    }
}

impl From<Bytes> for Record {
    fn from(value: Bytes) -> Self {
        Self::new(value)
    }
}

impl From<&'static str> for Record {
    fn from(value: &'static str) -> Self {
        Self::new(value)
    }
}

impl From<String> for Record {
    fn from(value: String) -> Self {
        Self::new(value)
    }
}

impl From<Vec<u8>> for Record {
    fn from(value: Vec<u8>) -> Self {
        Self::new(value)
    }
}
