//! Lists the keys with a prefix, all at once or in pages.

use busbar_proto::{Reason, Refusal};
use bytes::Bytes;
use futures::future::BoxFuture;

use super::{
    reader::{Reader, Stop},
    values::Selection,
};
use crate::{
    error::KeyError,
    keys::{KeyRecord, Keys},
    resilience::RETRY_BACKOFF,
    time,
};

/// How often a list starts to read, if records are removed before it has read them.
const LOADS_MAX: u32 = 5;

/// A list of keys, from [`Keys::list`]. Awaiting it returns the current record of each key, ordered by key.
#[derive(Clone, Debug)]
#[must_use = "a list reads nothing until it is awaited"]
pub struct KeyList {
    keys: Keys,
    selection: Selection,
}

/// A page of a [`KeyList`].
#[derive(Clone, Debug)]
#[non_exhaustive]
pub struct KeyPage {
    /// The current records, ordered by key. A page may be short or empty although another follows.
    pub records: Vec<KeyRecord>,
    /// What to pass to [`KeyList::after`] for the next page; `None` on the last page.
    pub next_after: Option<Bytes>,
}

impl Keys {
    /// The keys that start with `prefix`, with their records. The list reflects each write that was acknowledged before
    /// the call, and has no expired key. A write during the call may be in it or not.
    ///
    /// Each call reads the whole topic, and keeps only the matching keys. To stay up to date, use [`Self::watch`].
    ///
    /// ```no_run
    /// # async fn example(config: busbar_client::Keys) -> Result<(), busbar_client::KeyError> {
    /// for depot in config.list("depot/").await? {
    ///     println!("{:?} = {:?}", depot.key(), depot.value());
    /// }
    /// # Ok(()) }
    /// ```
    ///
    /// # Errors
    /// As [`Self::get`], and [`KeyError::TooLarge`].
    pub fn list(&self, prefix: impl AsRef<[u8]>) -> KeyList {
        KeyList { keys: self.clone(), selection: Selection::new(prefix.as_ref()) }
    }
}

impl KeyList {
    /// The limit for the matching records, each counted with about 200 bytes of overhead. Beyond it, a list fails with
    /// [`KeyError::TooLarge`], and a page ends. Default 256 MiB.
    pub fn memory_bytes(mut self, memory_bytes: usize) -> Self {
        self.selection.memory_bytes = memory_bytes;
        self
    }

    /// Leaves out the keys up to and including this one.
    pub fn after(mut self, key: impl AsRef<[u8]>) -> Self {
        self.selection.after = Some(Bytes::copy_from_slice(key.as_ref()));
        self
    }

    /// Returns the first keys, at most `keys_max` (0 counts as 1), and holds no others in memory.
    ///
    /// # Errors
    /// As [`Keys::get`].
    pub async fn page(mut self, keys_max: usize) -> Result<KeyPage, KeyError> {
        self.selection.keys_max = Some(keys_max);
        self.read().await
    }

    fn read(self) -> BoxFuture<'static, Result<KeyPage, KeyError>> {
        Box::pin(async move {
            let mut backoff = RETRY_BACKOFF;
            for _ in 0..LOADS_MAX {
                match self.load().await {
                    Ok(page) => return Ok(page),
                    Err(Stop::Failed(error)) => return Err(error),
                    Err(Stop::Overtaken) => {}
                }
                time::sleep(backoff.next_jittered(self.keys.topics.cluster.env.random(), None)).await;
            }

            let message = format!("records were removed before the list had read them, {LOADS_MAX} times in a row");
            Err(KeyError::Failed(Refusal::new(Reason::Overloaded, message).into()))
        })
    }

    async fn load(&self) -> Result<KeyPage, Stop> {
        let mut reader = Reader::open(&self.keys, &self.selection, None).await?;
        let mut values = reader.load().await?;
        let next_after = values.last_key.take();
        Ok(KeyPage { records: values.into_records().map(|record| reader.versioned(record)).collect(), next_after })
    }
}

impl IntoFuture for KeyList {
    type Output = Result<Vec<KeyRecord>, KeyError>;
    type IntoFuture = BoxFuture<'static, Self::Output>;

    fn into_future(self) -> Self::IntoFuture {
        Box::pin(async move { Ok(self.read().await?.records) })
    }
}
