//! A lock with a lease, kept in one key and its `shadow`. Every change is conditional, and no two clocks are compared.
//!
//! ```text
//!  holder      claim   renew   renew (sent)                     lost
//!            ----+-------+-------+--------- 0.8 leases ----------+------------------>
//!  contender                         +--------------- 1 lease ---------------+
//!                                  sees that version                       claims
//! ```
//!
//! A contender first stores a *claim*, whose version becomes its token. It holds the lock once it has renewed the claim.
//! Each renewal names the token, so a holder recognises its own record after a lost response, without a random id. A
//! claim whose response was lost belongs to nobody, and delays the others only by its short lease.
//!
//! Invariants: a holder counts its lease from before it sent a renewal, and a contender from after it read that
//! renewal; a lost lock stays lost; only the application's release or drop frees a lock before its lease ends.

mod holder;
mod lease;
mod observer;
mod shadow;

use std::{ops::RangeInclusive, time::Duration};

use busbar_proto::backoff::{Backoff, jitter};
use bytes::Bytes;
use futures::future::BoxFuture;
use tokio::{
    sync::{oneshot, watch},
    time::Instant,
};

pub use self::observer::{HolderWatch, LockHolder};
use self::{
    holder::{Holder, Status},
    lease::Lease,
};
use super::{Condition, KeyError, KeyRecord, Keys, Version};
use crate::{env::Env, error::ClientError, runtime::task::Kind};

/// The pauses between a contender's reads. Up to as much again is added at random.
const POLL_BACKOFF: Backoff = Backoff::new(Duration::from_millis(5), Duration::from_millis(200));

/// The options of a lock, from [`Keys::lock`].
#[derive(Clone, Debug)]
#[must_use = "a lock is not held until it is acquired"]
pub struct LockBuilder {
    keys: Keys,
    name: Bytes,
    value: String,
    lease: Duration,
}

/// A lock that is renewed in the background. Dropping it releases it in the background, if the runtime lives that long.
///
/// ```no_run
/// # async fn migrate(token: u64) {}
/// # async fn example(client: busbar_client::Client) -> anyhow::Result<()> {
/// let lock = client.keys("locks").lock("migration").acquire().await?;
/// tokio::select! {
///     () = migrate(lock.token()) => {}
///     () = lock.lost() => {}
/// }
/// lock.release().await?; // fails if the lock was lost
/// # Ok(()) }
/// ```
#[derive(Debug)]
#[must_use = "dropping a lock releases it"]
pub struct Lock {
    token: u64,
    env: Env,
    status: watch::Receiver<Status>,
    /// Dropped to ask for the release.
    keep: oneshot::Sender<()>,
    released: oneshot::Receiver<Result<(), LockError>>,
}

/// Why a lock was not acquired, was lost, or was not released.
#[derive(Clone, Debug, thiserror::Error)]
#[non_exhaustive]
pub enum LockError {
    /// Somebody else has taken over, changed or deleted the lock's key.
    #[error("the lock was taken over or deleted")]
    Taken,
    /// The brokers did not confirm a renewal or the release in time, or this process was frozen.
    #[error("the lock's record could not be written in time: {last}")]
    Timeout {
        /// What happened to the last attempt.
        last: String,
    },
    /// A call has failed, an option is out of range, or the key holds something other than a lock.
    #[error(transparent)]
    Key(#[from] KeyError),
}

impl LockError {
    /// Whether acquiring the lock may succeed later.
    pub fn is_retryable(&self) -> bool {
        match self {
            Self::Taken | Self::Timeout { .. } => true,
            Self::Key(error) => error.is_retryable(),
        }
    }
}

/// What a contender or a watch has last read, and since when.
#[derive(Clone, Copy, Debug)]
struct Sighting {
    version: Option<Version>,
    since: Instant,
}

impl Sighting {
    /// The sighting after a read that has returned `version` by `now`.
    fn after(last: Option<Self>, version: Option<Version>, now: Instant) -> Self {
        last.filter(|last| last.version == version).unwrap_or(Self { version, since: now })
    }
}

/// What a contender must replace.
enum Obstacle {
    /// The lock's record.
    Record(KeyRecord),
    /// The lock's key is absent. With a shadow, it was deleted and not released.
    Absent { shadow: Option<KeyRecord> },
}

impl Obstacle {
    /// The record whose lease must pass.
    fn record(&self) -> Option<&KeyRecord> {
        match self {
            Self::Record(record) => Some(record),
            Self::Absent { shadow } => shadow.as_ref(),
        }
    }
}

/// The result of one look at the lock.
enum Step {
    Acquired(Lock),
    /// Somebody else has claimed, renewed or released the lock during this call, and so was alive.
    Held,
    /// The holder may be dead.
    Undecided,
}

impl Keys {
    /// The lock with this name, which is a key of the topic. If the key is deleted, the holder loses the lock at its
    /// next renewal, and others wait for its release or its lease. They go by a second key, `busbar-lock-shadow/N/NAME`.
    ///
    /// Use a compacted topic without a retention, because whatever removes both keys frees the lock at once.
    pub fn lock(&self, name: impl AsRef<[u8]>) -> LockBuilder {
        let name = Bytes::copy_from_slice(name.as_ref());
        LockBuilder { keys: self.clone(), name, value: String::new(), lease: lease::DEFAULT }
    }
}

impl LockBuilder {
    /// How long others wait after this holder's last renewal, from 1 s to 24 h. Default 15 s. The holder renews after a
    /// fifth of the lease or 3 s, whichever is less, and gives up after four fifths without a renewal.
    pub fn lease(self, lease: Duration) -> Self {
        Self { lease, ..self }
    }

    /// What [`Self::holder`] and [`Self::watch`] tell others while this contender holds the lock, such as its address.
    /// At most [`Lock::VALUE_BYTES_MAX`]. Empty by default.
    pub fn value(self, value: impl Into<String>) -> Self {
        Self { value: value.into(), ..self }
    }

    /// Waits for the lock, also through outages. Contenders are served in no particular order.
    ///
    /// Dropping the future gives up, and releases the lock if it was just acquired.
    ///
    /// # Errors
    /// An error that waiting does not cure, such as a missing topic or right.
    pub async fn acquire(self) -> Result<Lock, LockError> {
        self.wait().await
    }

    /// Acquires the lock, or returns `None` if it has a live holder. Only a change of the key proves that, such as a
    /// renewal or the release, so the call takes up to about 3 s. If the holder is dead, it takes that holder's lease,
    /// and acquires the lock.
    ///
    /// Dropping the future gives up, and releases the lock if it was just acquired.
    ///
    /// # Errors
    /// As [`Self::acquire`], and the cluster is unavailable.
    pub async fn try_acquire(self) -> Result<Option<Lock>, LockError> {
        self.contend(false).await
    }

    fn wait(&self) -> BoxFuture<'_, Result<Lock, LockError>> {
        Box::pin(async move {
            loop {
                if let Some(lock) = self.contend(true).await? {
                    return Ok(lock);
                }
            }
        })
    }

    fn contend(&self, waits: bool) -> BoxFuture<'_, Result<Option<Lock>, LockError>> {
        Box::pin(async move {
            lease::check(self.lease, &self.value).map_err(KeyError::Failed)?;
            let mut sighting = None;
            let mut backoff = POLL_BACKOFF;
            let mut is_failing = false;
            loop {
                let step = self.step(&mut sighting, waits).await;
                let was_failing = std::mem::replace(&mut is_failing, step.is_err());
                match step {
                    Ok(Step::Acquired(lock)) => return Ok(Some(lock)),
                    Ok(Step::Held) if !waits => return Ok(None),
                    Ok(Step::Held | Step::Undecided) => {}
                    Err(error) if !waits || !error.is_retryable() => return Err(error),
                    Err(_) if was_failing => {}
                    Err(error) => tracing::warn!(topic = self.keys.topic(), %error, "still waiting for a lock"),
                }
                self.pause(&mut backoff).await;
            }
        })
    }

    /// Waits between two reads.
    async fn pause(&self, backoff: &mut Backoff) {
        let pause = backoff.next_delay();
        crate::time::sleep(pause + jitter(pause, self.keys.topics.cluster.env.random())).await;
    }

    /// Reads the lock, and takes it if it is free or its lease has passed.
    async fn step(&self, sighting: &mut Option<Sighting>, waits: bool) -> Result<Step, LockError> {
        let obstacle = self.obstacle().await?;
        let record = obstacle.record();
        let now = self.keys.topics.cluster.env.now();
        let version = record.map(KeyRecord::version);
        let has_changed = sighting.is_some_and(|seen| seen.version != version);
        let seen = Sighting::after(*sighting, version, now);
        *sighting = Some(seen);

        let lease = record.map(Lease::of).transpose()?;
        // A release counts too, or a caller that does not wait would repeat the work of a holder that is quick.
        if has_changed && !waits {
            return Ok(Step::Held);
        }
        if lease.is_some_and(|lease| now < seen.since + lease.duration) {
            return Ok(Step::Undecided);
        }

        match self.take(&obstacle).await {
            Ok(lock) => Ok(Step::Acquired(lock)),
            Err(LockError::Taken | LockError::Key(KeyError::Mismatch { .. })) => Ok(Step::Held),
            Err(error) => Err(error),
        }
    }

    async fn obstacle(&self) -> Result<Obstacle, KeyError> {
        if let Some(record) = self.keys.get(&self.name).await? {
            return Ok(Obstacle::Record(record));
        }
        let shadow_key = shadow::key_of(&self.keys, &self.name).await?;
        let shadow = self.keys.get(shadow_key).await?;

        // The shadow may belong to a claim that came after the first read, and whose holder still renews.
        if shadow.is_some()
            && let Some(record) = self.keys.get(&self.name).await?
        {
            return Ok(Obstacle::Record(record));
        }
        Ok(Obstacle::Absent { shadow })
    }

    /// Stores a claim in place of `obstacle`, and waits for its first renewal.
    async fn take(&self, obstacle: &Obstacle) -> Result<Lock, LockError> {
        let shadow_key = shadow::key_of(&self.keys, &self.name).await?;
        let version = obstacle.record().map(KeyRecord::version);
        let conditions = match obstacle {
            Obstacle::Record(_) => vec![Condition::at(self.name.clone(), version)],
            Obstacle::Absent { .. } => {
                vec![Condition::absent(self.name.clone()), Condition::at(shadow_key.clone(), version)]
            }
        };
        let shadow = Lease { duration: self.lease, token: None }.to_record(shadow_key, "");
        let claim = Lease::CLAIM.to_record(self.name.clone(), "");
        // The claim comes first, so that its token is the same as without a shadow.
        let stored_shadow = self.keys.publish_if([claim, shadow], conditions).await?;
        let token = shadow::claim_of(stored_shadow);

        let cluster = &self.keys.topics.cluster;
        let (report, status) = watch::channel(Status::Claimed);
        let (keep, dropped) = oneshot::channel();
        let (outcome, released) = oneshot::channel();
        let holder = Holder::new(self.clone(), token);
        cluster.tasks.spawn(Kind::Lock, holder.run(report, dropped, outcome));

        // From here on, a cancellation drops the lock, which releases it.
        let mut lock = Lock { token: token.offset(), env: cluster.env.clone(), status, keep, released };
        let first =
            lock.status.wait_for(|status| !matches!(status, Status::Claimed)).await.map(|status| status.clone());
        match first {
            Ok(Status::Lost(error)) => Err(error),
            Ok(_) => Ok(lock),
            Err(_) => Err(runtime_ended()),
        }
    }
}

impl Lock {
    /// The leases that [`LockBuilder::lease`] accepts.
    pub const LEASES: RangeInclusive<Duration> = lease::MIN..=lease::MAX;
    /// The longest value that [`LockBuilder::value`] accepts.
    pub const VALUE_BYTES_MAX: usize = lease::VALUE_BYTES_MAX;

    /// The fencing token, which is higher than that of every earlier holder. A frozen holder can outlast its lease, so
    /// pass the token to what the lock protects, and let that refuse a token below the highest that it has seen.
    ///
    /// The token is an offset. It can fall if the topic is created again, copied, restored or recovered.
    pub fn token(&self) -> u64 {
        self.token
    }

    /// Whether the lock is still held. The call reads the clock, so it is right at once after a freeze.
    pub fn is_held(&self) -> bool {
        let is_renewed = self.status.has_changed().is_ok();
        is_renewed && matches!(*self.status.borrow(), Status::Held { until } if self.env.now() < until)
    }

    /// Waits until the lock is lost; [`Self::release`] then says why. Unless this process is frozen, that is a fifth of
    /// the lease before anybody takes over, less the difference in the clocks' rates. Cancel safe.
    pub async fn lost(&self) {
        // An error means that the task which renews is gone, so the lock is lost too.
        let _ = self.status.clone().wait_for(|status| matches!(status, Status::Lost(_))).await;
    }

    /// Waits until the lock is valid beyond `known`, and returns the end of its validity, or why it is lost. Cancel safe.
    pub(crate) async fn validity_beyond(&self, known: Option<Instant>) -> Result<Instant, LockError> {
        let mut receiver = self.status.clone();
        let is_news = |status: &Status| !matches!(status, Status::Held { until } if Some(*until) <= known);
        let status = receiver.wait_for(is_news).await.map(|status| status.clone());
        match status {
            Ok(Status::Held { until }) => Ok(until),
            Ok(Status::Lost(error)) => Err(error),
            Ok(Status::Claimed) | Err(_) => Err(runtime_ended()),
        }
    }

    /// Frees the lock for the next contender. The release goes on if the future is dropped.
    ///
    /// # Errors
    /// The lock was lost before, or the release was not confirmed. Others then wait for at most the lease.
    pub async fn release(self) -> Result<(), LockError> {
        drop(self.keep);
        self.released.await.unwrap_or_else(|_| Err(runtime_ended()))
    }
}

fn runtime_ended() -> LockError {
    KeyError::Failed(ClientError::RuntimeEnded).into()
}
