//! The task that renews a lock until the application lets go, and then releases it.

use bytes::Bytes;
use tokio::{
    sync::{oneshot, watch},
    time::Instant,
};

use super::{LockBuilder, LockError, lease::Lease, shadow};
use crate::{
    Record,
    keys::{Condition, KeyError, Keys, Version},
    resilience::RETRY_BACKOFF,
};

/// What the application may rely on.
#[derive(Clone, Debug)]
pub(super) enum Status {
    /// The first renewal is under way.
    Claimed,
    Held {
        until: Instant,
    },
    Lost(LockError),
}

/// The owner of a stored claim.
pub(super) struct Holder {
    keys: Keys,
    name: Bytes,
    value: String,
    lease: Lease,
    /// The last version that is known to be this holder's.
    version: Version,
    /// An attempt of the current write may have been stored.
    is_uncertain: bool,
}

impl Holder {
    pub(super) fn new(lock: LockBuilder, claim: Version) -> Self {
        let LockBuilder { keys, name, value, lease } = lock;
        Self {
            keys,
            name,
            value,
            lease: Lease { duration: lease, token: Some(claim) },
            version: claim,
            is_uncertain: false,
        }
    }

    pub(super) async fn run(
        mut self,
        status: watch::Sender<Status>,
        mut dropped: oneshot::Receiver<()>,
        outcome: oneshot::Sender<Result<(), LockError>>,
    ) {
        // An abandoned renewal may still be stored. The release then meets a mismatch, and recognises the token.
        let loss = tokio::select! {
            biased;
            loss = self.renew_until_lost(&status) => Some(loss),
            _ = &mut dropped => None,
        };

        let Some(loss) = loss else {
            if let Err(Err(error)) = outcome.send(self.release().await) {
                tracing::warn!(topic = self.keys.topic(), %error, "a dropped lock was not released");
            }
            return;
        };

        if matches!(status.send_replace(Status::Lost(loss.clone())), Status::Held { .. }) {
            tracing::warn!(topic = self.keys.topic(), error = %loss, "a lock is lost");
        }
        // An earlier release would cut short the time that the application has to stop its work.
        let _ = dropped.await;
        if matches!(loss, LockError::Taken) {
            // The outcome comes last, because the process may exit once it has that.
            self.remove_shadow().await;
            let _ = outcome.send(Err(loss));
        } else {
            let _ = outcome.send(Err(loss));
            // The loss is reported, and a failure only makes the next contender wait for the lease.
            let _ = self.release().await;
        }
    }

    async fn renew_until_lost(&mut self, status: &watch::Sender<Status>) -> LockError {
        let mut until = self.now() + self.lease.validity();
        loop {
            let sent = match self.write(self.lease.to_record(self.name.clone(), &self.value), until).await {
                Ok(sent) => sent,
                Err(error) => return error,
            };

            // The clock is read under the channel's lock, so that `is_held` can't turn from false to true.
            let extended = sent + self.lease.validity();
            let is_extended = status.send_if_modified(|status| {
                let is_in_time = self.now() < until;
                if is_in_time {
                    *status = Status::Held { until: extended };
                }
                is_in_time
            });
            if !is_extended {
                return LockError::Timeout { last: "the response came too late".to_owned() };
            }

            until = extended;
            crate::time::sleep_until(sent + self.lease.renewal_interval()).await;
        }
    }

    async fn release(&mut self) -> Result<(), LockError> {
        let deadline = self.now() + self.keys.topics.cluster.request_timeout;
        match self.write(Record::tombstone(self.name.clone()), deadline).await {
            Ok(_) => Ok(()),
            Err(LockError::Taken) => {
                let was_deleted = self.remove_shadow().await;
                // The change that the last attempt met was probably the tombstone of an earlier one.
                if self.is_uncertain && !was_deleted { Ok(()) } else { Err(LockError::Taken) }
            }
            Err(error) => Err(error),
        }
    }

    /// Frees a lock whose key was deleted. Returns whether the shadow was still this holder's. A failure only makes the
    /// next contender wait for the lease.
    async fn remove_shadow(&self) -> bool {
        let Ok(key) = shadow::key_of(&self.keys, &self.name).await else { return false };
        self.keys.delete(key).if_version(self.lease.token.map(shadow::version_of)).await.is_ok()
    }

    /// Replaces this holder's record. Returns a time before the stored record was sent.
    async fn write(&mut self, record: Record, deadline: Instant) -> Result<Instant, LockError> {
        self.is_uncertain = false;
        let mut backoff = RETRY_BACKOFF;
        let mut last = None;
        while self.now() < deadline {
            let sent = self.now();
            match crate::time::timeout_at(deadline, self.attempt(record.clone())).await {
                Ok(Ok(true)) => return Ok(sent),
                Ok(Ok(false)) => continue,
                Ok(Err(LockError::Key(error))) if error.is_retryable() => last = Some(error.to_string()),
                Ok(Err(error)) => return Err(error),
                Err(_) => {
                    last.get_or_insert_with(|| "the brokers did not acknowledge it".to_owned());
                    break;
                }
            }

            let resume = self.now() + backoff.next_jittered(self.keys.topics.cluster.env.random(), None);
            crate::time::sleep_until(resume.min(deadline)).await;
        }
        Err(LockError::Timeout { last: last.unwrap_or_else(|| "this process was frozen or blocked".to_owned()) })
    }

    /// Returns false if an earlier renewal turns out to be stored, and the write must be repeated on top of it.
    async fn attempt(&mut self, record: Record) -> Result<bool, LockError> {
        let mut records = Vec::with_capacity(2);
        if record.tombstone {
            records.push(Record::tombstone(shadow::key_of(&self.keys, &self.name).await?));
        }
        records.push(record);

        match self.keys.publish_if(records, [Condition::at(self.name.clone(), self.version)]).await {
            Ok(version) => {
                self.version = version;
                return Ok(true);
            }
            Err(KeyError::Mismatch { .. }) => {}
            Err(error) => {
                self.is_uncertain |= matches!(error, KeyError::Unknown(_));
                return Err(error.into());
            }
        }

        let current = self.keys.get(&self.name).await?;
        let own = current.filter(|record| Lease::of(record).is_ok_and(|lease| lease.token == self.lease.token));
        self.version = own.ok_or(LockError::Taken)?.version();
        Ok(false)
    }

    fn now(&self) -> Instant {
        self.keys.topics.cluster.env.now()
    }
}
