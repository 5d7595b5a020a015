//! The writes of one key: put, delete, schedule and cancel. Each is a conditional publish of one record, after the
//! checks that make the record mean what the call's name says.

use std::time::{Duration, SystemTime};

use busbar_delivery::times::{DELIVER_AT, EXPIRES_AT};
use busbar_proto::{Reason, Refusal};
use bytes::Bytes;
use futures::future::BoxFuture;

use super::{Condition, KeyRecord, Keys, Version, retry::Retry};
use crate::{
    cluster::topic::TopicView,
    error::{ClientError, KeyError},
    record::{Record, last_header},
    schedule::ScheduleTime,
};

/// How often a cancel reads its key again because another writer has changed it.
const CANCEL_ATTEMPTS_MAX: usize = 32;

/// A write of one key, from [`Keys::put`], [`Keys::delete`] or [`Keys::schedule`]. Awaiting it stores the record once,
/// and returns the record's version. The errors are those of [`Keys::publish_if`].
#[derive(Clone, Debug)]
#[must_use = "a write does nothing until it is awaited"]
pub struct KeyWrite {
    keys: Keys,
    key: Bytes,
    record: Record,
    condition: Option<Condition>,
    call: Call,
}

/// The cancel of a timer, from [`Keys::cancel`]. Awaiting it returns the tombstone's version, or `None` if the key was
/// absent and nothing was stored. The errors are those of [`Keys::publish_if`].
#[derive(Clone, Debug)]
#[must_use = "a cancel does nothing until it is awaited"]
pub struct KeyCancel(KeyWrite);

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Call {
    PutOrDelete,
    Schedule,
    Cancel,
}

impl Keys {
    /// Sets the key to a value, or to a [`Record`] with headers.
    ///
    /// ```no_run
    /// # async fn example(seats: busbar_client::Keys) -> Result<(), busbar_client::KeyError> {
    /// use std::time::Duration;
    ///
    /// let held = seats.put("12A", "held").if_absent().key_expires_after(Duration::from_secs(600)).await?;
    /// seats.put("12A", "paid").if_version(held).await?;
    /// # Ok(()) }
    /// ```
    ///
    /// A record with a [`ttl`](Record::ttl) is refused, because that ends its deliveries and not its key.
    pub fn put(&self, key: impl AsRef<[u8]>, value: impl Into<Record>) -> KeyWrite {
        self.write_of(key.as_ref(), value.into(), Call::PutOrDelete)
    }

    /// Deletes the key with a tombstone. Without a condition, it also succeeds if the key is absent.
    pub fn delete(&self, key: impl AsRef<[u8]>) -> KeyWrite {
        self.write_of(key.as_ref(), Record { tombstone: true, ..Record::default() }, Call::PutOrDelete)
    }

    /// Sets or replaces the key's timer: groups and queues deliver the record at `due`, which is a `Duration` from now
    /// or a `SystemTime`. Refused unless the topic is a [store](crate::TopicOptions::store), because no other topic
    /// replaces or cancels a scheduled record.
    pub fn schedule(&self, key: impl AsRef<[u8]>, value: impl Into<Record>, due: impl Into<ScheduleTime>) -> KeyWrite {
        let record = Record { deliver_at: Some(due.into()), ..value.into() };
        self.write_of(key.as_ref(), record, Call::Schedule)
    }

    /// Cancels the key's timer with a tombstone, and stores nothing if the key is absent. Refused where
    /// [`Self::schedule`] is, and if the key's last record is not scheduled. It needs the right to read the topic, too.
    pub fn cancel(&self, key: impl AsRef<[u8]>) -> KeyCancel {
        KeyCancel(KeyWrite { call: Call::Cancel, ..self.delete(key) })
    }

    fn write_of(&self, key: &[u8], record: Record, call: Call) -> KeyWrite {
        KeyWrite { keys: self.clone(), key: Bytes::copy_from_slice(key), record, condition: None, call }
    }
}

impl KeyWrite {
    /// Writes only if the key is absent, and otherwise fails with [`KeyError::Mismatch`].
    pub fn if_absent(self) -> Self {
        self.if_version(None)
    }

    /// Writes only if the key has this version, and otherwise fails with [`KeyError::Mismatch`]. `None` stands for an
    /// absent key, as in the result of [`Keys::version`].
    pub fn if_version(self, version: impl Into<Option<Version>>) -> Self {
        Self { condition: Some(Condition::at(self.key.clone(), version)), ..self }
    }

    /// Deletes the key after this time, unless it is written again. See [`Record::key_expires_after`].
    pub fn key_expires_after(self, lifetime: Duration) -> Self {
        Self { record: self.record.key_expires_after(lifetime), ..self }
    }

    /// As [`Self::key_expires_after`], with an absolute time.
    pub fn key_expires_at(self, time: SystemTime) -> Self {
        Self { record: self.record.key_expires_at(time), ..self }
    }

    /// For the gateway and the command, which publish the record under an idempotency key: makes the call's checks, and
    /// returns the record without storing it.
    #[doc(hidden)]
    pub fn checked_record(self) -> BoxFuture<'static, Result<Record, KeyError>> {
        Box::pin(async move {
            if let Some(fault) = self.fault() {
                return Err(KeyError::Failed(Refusal::new(Reason::InvalidArgument, fault).into()));
            }
            if self.call != Call::PutOrDelete {
                require_timers(&self.keys).await.map_err(KeyError::Failed)?;
            }
            Ok(self.record.key(self.key))
        })
    }

    /// Why the record would not do what the call says.
    fn fault(&self) -> Option<&'static str> {
        let record = &self.record;
        let has_ttl = record.expires_at.is_some() || last_header(record, EXPIRES_AT).is_some();
        if record.key.as_ref().is_some_and(|own| *own != self.key) {
            Some("the record has another key than the call; leave the record's key out")
        } else if has_ttl && self.call == Call::PutOrDelete {
            Some(
                "a `ttl` ends a record's deliveries, and its key would stay; to expire the key, use `key_expires_after`",
            )
        } else if record.tombstone && record.key_expires_at.is_some() {
            Some("a tombstone deletes its key at once, so it takes no expiry")
        } else if record.tombstone && self.call == Call::Schedule {
            Some("a tombstone deletes its key at once, so it can't be scheduled; use `key_expires_after` or `cancel`")
        } else if self.call == Call::Schedule && last_header(record, DELIVER_AT).is_some() {
            Some("the record has the header `busbar-deliver-at`, but the call states the time; leave the header out")
        } else {
            None
        }
    }
}

impl IntoFuture for KeyWrite {
    type Output = Result<Version, KeyError>;
    type IntoFuture = BoxFuture<'static, Self::Output>;

    fn into_future(mut self) -> Self::IntoFuture {
        Box::pin(async move {
            let keys = self.keys.clone();
            let condition = self.condition.take();
            let record = self.checked_record().await?;
            keys.publish_if([record], condition).await
        })
    }
}

impl KeyCancel {
    /// Cancels only if the key has this version, as in [`KeyWrite::if_version`].
    pub fn if_version(self, version: impl Into<Option<Version>>) -> Self {
        Self(self.0.if_version(version))
    }

    /// For the gateway: checks the topic, and returns the tombstone without storing it.
    #[doc(hidden)]
    pub fn checked_record(self) -> BoxFuture<'static, Result<Record, KeyError>> {
        self.0.checked_record()
    }

    /// For the gateway: refuses to cancel a key whose last record is not scheduled.
    #[doc(hidden)]
    pub fn refusal_for(last: &KeyRecord) -> Option<KeyError> {
        let message = "the key's last record is not scheduled, so there is no timer to cancel; use `delete`";
        let is_timer = last.deliver_at_ms().is_some();
        (!is_timer).then(|| KeyError::Failed(Refusal::new(Reason::FailedPrecondition, message).into()))
    }

    /// The tombstone depends on the version that was read, so it never deletes a value that has replaced the timer.
    async fn run(self) -> Result<Option<Version>, KeyError> {
        let keys = self.0.keys.clone();
        let key = self.0.key.clone();
        let required = self.0.condition.as_ref().map(|condition| condition.version);
        let tombstone = self.checked_record().await?;

        for _ in 0..CANCEL_ATTEMPTS_MAX {
            let last = keys.get(&key).await?;
            let current = last.as_ref().map(KeyRecord::version);
            if required.is_some_and(|required| required != current) {
                return Err(KeyError::Mismatch { key, current });
            }
            let Some(last) = last else { return Ok(None) };
            if let Some(refusal) = Self::refusal_for(&last) {
                return Err(refusal);
            }

            let written = keys.publish_if([tombstone.clone()], [Condition::at(key.clone(), current)]).await;
            if !matches!(written, Err(KeyError::Mismatch { .. })) {
                return written.map(Some);
            }
        }
        let message = "other writers keep changing the key, so nothing was stored";
        Err(KeyError::Failed(Refusal::new(Reason::Overloaded, message).into()))
    }
}

impl IntoFuture for KeyCancel {
    type Output = Result<Option<Version>, KeyError>;
    type IntoFuture = BoxFuture<'static, Self::Output>;

    fn into_future(self) -> Self::IntoFuture {
        Box::pin(self.run())
    }
}

async fn require_timers(keys: &Keys) -> Result<(), ClientError> {
    let topic = Retry::new(keys, "look up the topic").topic().await?;
    if topic.watch.confirm(&topic.cluster, TopicView::has_timers).await {
        return Ok(());
    }

    let lack = if topic.watch.view().key_index { "is not compacted" } else { "has no key index" };
    let message = format!(
        "topic {:?} {lack}, so it has no timers, and a scheduled record could be neither replaced nor cancelled; \
         create a topic with `TopicOptions::store()` or `busbar topic create --store`",
        keys.topic()
    );
    Err(Refusal::new(Reason::FailedPrecondition, message).into())
}
