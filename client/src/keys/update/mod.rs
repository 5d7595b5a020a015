//! Optimistic updates of one key: load its history, decide, publish conditionally, and start again after a conflict.
//!
//! Only one conditional publish can win each round trip. So a client's updates of a key don't compete: they queue, decide
//! one after the other, and share a publish. One load, its decisions and their publish are a *round*.

// | module | job |
// |---|---|
// | `call` | one update: its decisions, and what a round's outcome means for it |
// | `queue` | the updates of one key, and the task that runs their rounds |
// | `round` | the decisions that share a publish |
// | `known` | the key's history, loaded and decoded once |
// | `pace` | the pauses that give other clients their turns (pure) |
// | `cache` | a client's queues, within a limit |

mod cache;
mod call;
mod known;
mod pace;
mod queue;
mod round;

use bytes::Bytes;

pub(super) use self::cache::UpdateCache;
use self::call::{Call, Outcome};
use super::{KeyError, Keys, Version};
use crate::{FromJob, Record};

/// An update of one key, from [`Keys::update`].
///
/// ```no_run
/// # async fn example(client: busbar_client::Client) -> anyhow::Result<()> {
/// use busbar_client::{Job, Record};
///
/// let book = |bookings: &[Job]| {
///     anyhow::ensure!(bookings.len() < 180, "the flight is full");
///     Ok([Record::new("ada")])
/// };
/// client.keys("flights").update("LH-400").run(book).await?;
/// # Ok(()) }
/// ```
#[derive(Clone, Debug)]
#[must_use = "an update does nothing until it is run"]
pub struct Update {
    keys: Keys,
    key: Bytes,
    max_attempts: Option<u32>,
    accepts_truncation: bool,
}

/// Why an [`Update`] has failed, unless its decision has.
#[derive(Clone, Debug, thiserror::Error)]
#[non_exhaustive]
pub enum UpdateError {
    /// Another writer was first at each attempt. Nothing was stored.
    #[error("contention on the key: another writer changed it during each of {attempts} attempts; nothing was stored")]
    Conflict {
        /// How often the update has tried to publish.
        attempts: u32,
    },
    /// Retention, a trim or a copy may have left out the start of the key's history, or one of its records was erased.
    /// Nothing was stored.
    #[error(
        "the key's history may lack records before offset {log_start}, as after retention, a trim or an erasure; if \
         the rest is enough to decide, call `accept_truncated_history`"
    )]
    Truncated {
        /// See [`HistoryPage::log_start`](crate::HistoryPage::log_start).
        log_start: u64,
    },
    /// A read or the publish has failed. After [`KeyError::Unknown`], the records may be stored.
    #[error(transparent)]
    Key(#[from] KeyError),
}

impl UpdateError {
    /// Whether the same update may succeed later. Repeat it blindly only if it also had no side effects.
    pub fn is_retryable(&self) -> bool {
        match self {
            Self::Conflict { .. } => true,
            Self::Truncated { .. } => false,
            Self::Key(error) => error.is_retryable(),
        }
    }

    /// Whether it is certain that nothing was stored.
    pub fn has_no_side_effects(&self) -> bool {
        !matches!(self, Self::Key(KeyError::Unknown(_)))
    }
}

impl Keys {
    /// Changes a key on the basis of its history, although others may change it at the same time.
    ///
    /// A client's concurrent updates of a key queue and share publishes: up to 1,000 records in one, or 16 in a compacted
    /// topic. Between calls, the client keeps about 64 MiB of the most recent histories, and loads only what is new. A
    /// client that keeps a key busy pauses now and then, for up to a quarter of a second, to let other clients write.
    pub fn update(&self, key: impl AsRef<[u8]>) -> Update {
        let key = Bytes::copy_from_slice(key.as_ref());
        Update { keys: self.clone(), key, max_attempts: None, accepts_truncation: false }
    }
}

impl Update {
    /// How often another writer may be first before the update fails with [`UpdateError::Conflict`]; at least once. By
    /// default it tries for 20 s, and at least 50 times. The other updates of this client don't count as writers.
    pub fn max_attempts(self, attempts: u32) -> Self {
        Self { max_attempts: Some(attempts), ..self }
    }

    /// Decides on the retained records, even if retention, a trim or an erasure may have removed older ones.
    pub fn accept_truncated_history(self) -> Self {
        Self { accepts_truncation: true, ..self }
    }

    /// Calls `decide` with the key's records since its last tombstone, oldest first, and publishes the returned records
    /// unless the key has changed. `decide` may be called several times, and only its last result counts.
    ///
    /// In a compacted topic, `decide` gets at most the last record. `A` is `Json<T>`, `Protobuf<T>`, or
    /// [`Job`](crate::Job) for undecoded records. A returned record without a key gets the updated key.
    ///
    /// The last records may be those of this client's other updates, and not be stored yet. The call returns, also with
    /// the error of `decide`, only once they are. If `decide` asks such a record for its offset or timestamp, it is
    /// called again when the record has them, and so shares no publish.
    ///
    /// Returns the version of the last published record, or `None` if `decide` has returned no record. If the call is
    /// dropped after `decide` has returned, the records may still be stored.
    ///
    /// # Errors
    /// The error of `decide`, unchanged, or an [`UpdateError`] converted to that type.
    pub async fn run<A, R, E>(self, mut decide: impl FnMut(&[A]) -> Result<R, E>) -> Result<Option<Version>, E>
    where
        A: FromJob + Send + 'static,
        R: IntoIterator<Item = Record>,
        E: From<UpdateError>,
    {
        let updated = self.apply(move |history: &[A]| decide(history).map(|records| (records, ()))).await;
        updated.map(|(version, ())| version)
    }

    /// As [`Self::run`], for a function that returns a value beside its records. The call returns that value.
    ///
    /// ```no_run
    /// # async fn example(counters: busbar_client::Keys) -> anyhow::Result<()> {
    /// use busbar_client::{Job, Record};
    ///
    /// let draw = |drawn: &[Job]| anyhow::Ok(([Record::new("ada")], drawn.len() + 1));
    /// let ticket = counters.update("tickets").run_returning(draw).await?;
    /// # Ok(()) }
    /// ```
    ///
    /// # Errors
    /// As [`Self::run`].
    pub async fn run_returning<A, R, T, E>(self, decide: impl FnMut(&[A]) -> Result<(R, T), E>) -> Result<T, E>
    where
        A: FromJob + Send + 'static,
        R: IntoIterator<Item = Record>,
        E: From<UpdateError>,
    {
        self.apply(decide).await.map(|(_, value)| value)
    }

    async fn apply<A, R, T, E>(
        self,
        mut decide: impl FnMut(&[A]) -> Result<(R, T), E>,
    ) -> Result<(Option<Version>, T), E>
    where
        A: FromJob + Send + 'static,
        R: IntoIterator<Item = Record>,
        E: From<UpdateError>,
    {
        let mut call = Call::new(self);
        loop {
            let invitation = call.wait_for_turn().await?;
            let mut result = None;
            let decision = call.decide(invitation, |history: &[A]| {
                let mut records = Vec::new();
                result = Some(decide(history).map(|(returned, value)| {
                    records.extend(returned);
                    value
                }));
                records
            })?;

            let Some((decision, result)) = decision.zip(result) else { continue };
            if let Outcome::Holds(version) = call.outcome(decision).await? {
                return result.map(|value| (version, value));
            }
        }
    }
}
