//! Optimistic updates of one key: load its history, decide, publish conditionally, and start again after a conflict.
//!
//! Invariants: the condition is the version of the newest record that the decision has seen; a publish whose outcome is
//! unknown is never repeated, because the decision would be applied twice.

use bytes::Bytes;
use futures::future::BoxFuture;

use super::{Condition, KeyError, KeyRecord, Keys, Version};
use crate::{FromJob, Record, resilience::RETRY_BACKOFF};

const ATTEMPTS_DEFAULT: u32 = 50;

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
    max_attempts: u32,
    accepts_truncation: bool,
}

/// Why an [`Update`] has failed, unless its decision has.
#[derive(Clone, Debug, thiserror::Error)]
#[non_exhaustive]
pub enum UpdateError {
    /// Another writer was first at each attempt. Nothing was stored.
    #[error("another writer changed the key during each of {attempts} attempts; nothing was stored")]
    Conflict {
        /// How often the update has decided.
        attempts: u32,
    },
    /// Retention, a trim or a copy may have left out the start of the key's history. Nothing was stored.
    #[error(
        "the partition lacks its oldest records (log start {log_start}), so the key's history may lack its start; if \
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

/// The records that a load has found, oldest first.
struct Loaded {
    records: Vec<KeyRecord>,
    /// The records follow those of the previous load. Otherwise they replace them.
    is_continuation: bool,
}

impl Keys {
    /// Changes a key on the basis of its history, although others may change it at the same time.
    pub fn update(&self, key: impl AsRef<[u8]>) -> Update {
        let key = Bytes::copy_from_slice(key.as_ref());
        Update { keys: self.clone(), key, max_attempts: ATTEMPTS_DEFAULT, accepts_truncation: false }
    }
}

impl Update {
    /// How often to decide before the update fails with [`UpdateError::Conflict`]; at least once. Default 50, which
    /// takes about 20 s.
    pub fn max_attempts(self, attempts: u32) -> Self {
        Self { max_attempts: attempts, ..self }
    }

    /// Decides on the retained records, even if retention or a trim may have removed older ones.
    pub fn accept_truncated_history(self) -> Self {
        Self { accepts_truncation: true, ..self }
    }

    /// Calls `decide` with the key's records since its last tombstone, oldest first, and publishes the returned records
    /// unless the key has changed. After a conflict it waits, loads the new records, and calls `decide` again.
    ///
    /// In a compacted topic, `decide` gets at most the last record. `A` is `Json<T>`, `Protobuf<T>`, or
    /// [`Job`](crate::Job) for undecoded records. A returned record without a key gets the updated key.
    ///
    /// Returns the version of the last published record, or `None` if `decide` has returned no record.
    ///
    /// # Errors
    /// The error of `decide`, unchanged, or an [`UpdateError`] converted to that type.
    pub async fn run<A, R, E>(self, mut decide: impl FnMut(&[A]) -> Result<R, E>) -> Result<Option<Version>, E>
    where
        A: FromJob,
        R: IntoIterator<Item = Record>,
        E: From<UpdateError>,
    {
        let mut history = Vec::new();
        let mut version = None;
        let mut attempts = 0;
        loop {
            let loaded = self.load(version).await?;
            if !loaded.is_continuation {
                history.clear();
                version = None;
            }
            for record in loaded.records {
                history.push(record.decode().map_err(UpdateError::Key)?);
                version = Some(record.version());
            }

            let records: Vec<Record> = decide(&history)?.into_iter().collect();
            if records.is_empty() {
                return Ok(None);
            }

            attempts += 1;
            if let Some(stored) = self.publish(records, version, attempts).await? {
                return Ok(Some(stored));
            }
        }
    }

    /// Reads backwards until a tombstone, the `known` version, or the start of the history.
    fn load(&self, known: Option<Version>) -> BoxFuture<'_, Result<Loaded, UpdateError>> {
        Box::pin(async move {
            let from = known.map_or(0, |version| version.offset());
            let mut pages = self.keys.history(&self.key).from_offset(from).newest_first();
            let mut records = Vec::new();
            let mut log_start = 0;
            while let Some(page) = pages.next_page().await? {
                log_start = page.log_start;
                for record in page.records {
                    let is_continuation = Some(record.version()) == known;
                    if is_continuation || record.is_null() {
                        records.reverse();
                        return Ok(Loaded { records, is_continuation });
                    }
                    if page.is_compacted {
                        return Ok(Loaded { records: vec![record], is_continuation: false });
                    }
                    records.push(record);
                }
            }

            // The known record is gone, so the earlier load can't be continued.
            if known.is_some() {
                return self.load(None).await;
            }
            if log_start > 0 && !self.accepts_truncation {
                return Err(UpdateError::Truncated { log_start });
            }
            records.reverse();
            Ok(Loaded { records, is_continuation: false })
        })
    }

    /// Returns `None` after a conflict, when it is time for the next attempt.
    fn publish(
        &self,
        mut records: Vec<Record>,
        version: Option<Version>,
        attempts: u32,
    ) -> BoxFuture<'_, Result<Option<Version>, UpdateError>> {
        Box::pin(async move {
            for record in &mut records {
                record.key.get_or_insert_with(|| self.key.clone());
            }

            match self.keys.publish_if(records, [Condition::at(self.key.clone(), version)]).await {
                Ok(stored) => return Ok(Some(stored)),
                Err(KeyError::Mismatch { .. }) if attempts < self.max_attempts => {}
                Err(KeyError::Mismatch { .. }) => return Err(UpdateError::Conflict { attempts }),
                Err(error) => return Err(error.into()),
            }

            let random = self.keys.topics.cluster.env.random();
            crate::time::sleep(RETRY_BACKOFF.after(attempts - 1).next_jittered(random, None)).await;
            Ok(None)
        })
    }
}
