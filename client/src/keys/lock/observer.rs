//! Tells who holds a lock, and watches for a change. It only reads, so it needs no right to write.
//!
//! Invariant: like a contender, a watch counts a lease from after it read a renewal, and compares no two clocks.

use std::time::Duration;

use futures::future::BoxFuture;

use super::{LockBuilder, POLL_BACKOFF, Sighting, lease::Lease};
use crate::{
    ConsumedRecord,
    keys::{KeyError, KeyRecord},
};

/// The holder of a lock, as its last renewal names it.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct LockHolder {
    /// What the holder gave to [`LockBuilder::value`]. Empty if it gave nothing.
    pub value: String,
    /// The holder's [fencing token](super::Lock::token).
    pub token: u64,
    /// How long others wait after the holder's last renewal.
    pub lease: Duration,
}

impl LockHolder {
    /// The holder that a record of a lock's key names. `None` for any other record, and for that of a contender which
    /// does not hold the lock yet.
    pub fn of(record: &ConsumedRecord) -> Option<Self> {
        let (lease, value) = Lease::parse(std::str::from_utf8(record.value()).ok()?)?;
        Some(Self { value: value.to_owned(), token: lease.token?.offset(), lease: lease.duration })
    }
}

/// Fails if the key holds something other than a lock.
fn holder_of(record: Option<&KeyRecord>) -> Result<Option<LockHolder>, KeyError> {
    let Some(record) = record else { return Ok(None) };
    Lease::of(record)?;
    Ok(LockHolder::of(record))
}

impl LockBuilder {
    /// The lock's holder, or `None` if the lock is free. One read can't tell that a holder has died, so this names a
    /// dead holder until another takes over; [`Self::watch`] can tell. Cancel safe.
    ///
    /// # Errors
    /// As [`Keys::get`](crate::Keys::get), and [`KeyError::Decode`] if the key holds something other than a lock.
    pub async fn holder(&self) -> Result<Option<LockHolder>, KeyError> {
        let record = self.keys.get(&self.name).await?;
        holder_of(record.as_ref())
    }

    /// Watches who holds the lock.
    ///
    /// ```no_run
    /// # async fn example(locks: busbar_client::Keys) -> Result<(), busbar_client::KeyError> {
    /// let mut leaders = locks.lock("scheduler").watch();
    /// loop {
    ///     match leaders.next().await? {
    ///         Some(leader) => println!("{} leads", leader.value),
    ///         None => println!("nobody leads"),
    ///     }
    /// }
    /// # }
    /// ```
    pub fn watch(&self) -> HolderWatch {
        HolderWatch { lock: self.clone(), sighting: None, has_reported: false, reported: None }
    }
}

/// The holders of a lock, from [`LockBuilder::watch`]. It reads the lock a few times a second while [`Self::next`] is
/// awaited, so it may miss a holder that comes and goes between two reads.
#[derive(Debug)]
#[must_use = "a watch does nothing until next() is called"]
pub struct HolderWatch {
    lock: LockBuilder,
    sighting: Option<Sighting>,
    has_reported: bool,
    reported: Option<LockHolder>,
}

impl HolderWatch {
    /// Returns the present holder at the first call. Later calls wait for another holder, also through outages. `None`
    /// means that the lock is free, or that the watch has seen no renewal for the holder's lease. Cancel safe.
    ///
    /// # Errors
    /// An error that waiting does not cure, such as a missing topic or right, or a key that is no lock.
    pub async fn next(&mut self) -> Result<Option<LockHolder>, KeyError> {
        self.wait_for_change().await
    }

    fn wait_for_change(&mut self) -> BoxFuture<'_, Result<Option<LockHolder>, KeyError>> {
        Box::pin(async move {
            let mut backoff = POLL_BACKOFF;
            let mut is_failing = false;
            loop {
                let read = self.read().await;
                let was_failing = std::mem::replace(&mut is_failing, read.is_err());
                match read {
                    Ok(holder) if self.has_reported && holder == self.reported => {}
                    Ok(holder) => {
                        self.has_reported = true;
                        self.reported.clone_from(&holder);
                        return Ok(holder);
                    }
                    Err(error) if !error.is_retryable() => return Err(error),
                    Err(_) if was_failing => {}
                    Err(error) => tracing::warn!(topic = self.lock.keys.topic(), %error, "can't read a watched lock"),
                }
                self.lock.pause(&mut backoff).await;
            }
        })
    }

    async fn read(&mut self) -> Result<Option<LockHolder>, KeyError> {
        let env = &self.lock.keys.topics.cluster.env;
        // A slow response says nothing about the time after it was asked for.
        let asked = env.now();
        let record = self.lock.keys.get(&self.lock.name).await?;
        let seen = Sighting::after(self.sighting, record.as_ref().map(KeyRecord::version), env.now());
        self.sighting = Some(seen);
        Ok(holder_of(record.as_ref())?.filter(|holder| asked < seen.since + holder.lease))
    }
}
