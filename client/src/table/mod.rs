//! A [`Table`] keeps the current value of each key of a compacted topic in memory.

// | module | job |
// |---|---|
// | `current` | the value of a key that is in several partitions (pure) |
// | `entries` | the current record of each key (pure) |
// | `shared` | the tasks that apply records and catch up |
// | `changes` | the queue of each reader of the changes |

mod changes;
pub(crate) mod current;
mod entries;
mod shared;

use std::{fmt, sync::Arc};

use busbar_proto::batch::FlatRecord;
use futures::future::BoxFuture;

pub use self::changes::TableChanges;
use self::{changes::Feed, entries::Entries, shared::Shared};
use crate::{
    admin::Admin,
    cluster::staleness::Staleness,
    consumer::{ConsumedRecord, ConsumerBuilder, OnLoss, gaps::Horizons},
    error::{ClientError, ConsumeError, TableError},
    runtime::task::{Kind, Tasks},
};

/// Options of a [`Table`]; `build` creates it.
#[derive(Clone, Debug)]
#[must_use = "a builder does nothing until build() is called"]
pub struct TableBuilder {
    consumer: ConsumerBuilder,
    memory_bytes: usize,
}

impl TableBuilder {
    pub(crate) fn new(consumer: ConsumerBuilder) -> Self {
        // A table that skipped records would keep outdated values.
        Self { consumer: consumer.on_loss(OnLoss::Fail), memory_bytes: 256 << 20 }
    }

    /// The limit for the table's records, each counted with about 80 bytes of overhead. Beyond it, the table stops
    /// with [`TableError::TooLarge`]. In a topic with several partitions, a deleted key counts until some seconds after
    /// the table has caught up, and a key's outdated value in another partition counts too. While a table loads again,
    /// its previous records take as much more. Default 256 MiB.
    pub fn memory_bytes(mut self, memory_bytes: usize) -> Self {
        self.memory_bytes = memory_bytes;
        self
    }

    /// Looks up the topic and starts to load it. [`Table::ready`] waits for that.
    ///
    /// # Errors
    /// The topic does not exist or is not compacted, or no broker responds.
    pub async fn build(self) -> Result<Table, ClientError> {
        self.start().await
    }

    fn start(self) -> BoxFuture<'static, Result<Table, ClientError>> {
        Box::pin(async move {
            let consumer = self.consumer.clone().build().await?;
            let core = consumer.core().clone();
            if !core.topic.view().compacted {
                let found = format!("{:?}", core.topic.name);
                let rule = "a table needs a compacted topic; create one with `Cleanup::Compact` or `--cleanup compact`";
                return Err(ClientError::InvalidOption { option: "topic", found, rule });
            }

            let admin = Admin::new(core.cluster.clone());
            let described = Staleness::allow(admin.describe_topic(&*core.topic.name)).await?;
            let horizons = Horizons::of(&described, core.cluster.env.unix_ms());
            let shared = Arc::new(Shared::new(core, self.memory_bytes, horizons));
            let tasks = shared.tasks.clone();
            let ending = shared.clone();
            tasks.on_runtime_end(move || ending.stop(ConsumeError::RuntimeEnded.into()));
            tasks.spawn(Kind::Table, shared.clone().follow(consumer, self.consumer));
            tasks.spawn(Kind::Table, shared.clone().maintain());
            Ok(Table { shared, _running: Arc::new(StopOnDrop(tasks)) })
        })
    }
}

/// The current value of each key of a compacted topic, kept in memory and up to date by a background task.
///
/// Cheap to clone; the table runs until its last clone is dropped. During an outage it keeps the values that it has.
/// If records or tombstones were removed before it read them, it loads again, and keeps those values until it has.
///
/// ```no_run
/// # async fn example(client: busbar_client::Client) -> Result<(), Box<dyn std::error::Error>> {
/// let prices = client.table("prices").build().await?;
/// prices.ready().await?;
/// if let Some(price) = prices.get("ACME")? {
///     println!("{:?}", price.value());
/// }
/// # Ok(()) }
/// ```
///
/// A table has only committed records, but it applies those of a transaction one by one. If a key is in several
/// partitions, as after the topic has grown, the latest of its last records counts, by timestamp. In a tie the key's
/// present partition wins, and no tombstone of another partition hides a value there. A running
/// table does not notice that retention removes a key's record.
#[derive(Clone)]
pub struct Table {
    shared: Arc<Shared>,
    _running: Arc<StopOnDrop>,
}

struct StopOnDrop(Tasks);

impl Drop for StopOnDrop {
    fn drop(&mut self) {
        self.0.stop();
    }
}

impl Table {
    /// Waits until the table has every record that was acknowledged before this call. It therefore also waits for the
    /// transactions that are open now. Each call asks the brokers, so it also serves to read your own writes. Cancel
    /// safe.
    ///
    /// # Errors
    /// The table has stopped, or the end of a partition is not known within the request timeout.
    pub async fn ready(&self) -> Result<(), TableError> {
        self.shared.catch_up().await
    }

    /// The current record of a key; `None` if the key was never set, or is deleted.
    ///
    /// # Errors
    /// The table is still loading, or has stopped.
    pub fn get(&self, key: impl AsRef<[u8]>) -> Result<Option<ConsumedRecord>, TableError> {
        self.read(|entries| entries.get(key.as_ref()).map(|flat| self.record_of(flat)))
    }

    /// The current record of each key, ordered by key. Records above 1 KiB share their bytes with the table.
    ///
    /// # Errors
    /// As [`Self::get`].
    pub fn snapshot(&self) -> Result<Vec<ConsumedRecord>, TableError> {
        self.read(|entries| entries.records().map(|flat| self.record_of(flat)).collect())
    }

    /// The changes from now on. To miss none, call this before [`Self::snapshot`].
    pub fn changes(&self) -> TableChanges {
        let feed = Arc::new(Feed::default());
        let mut state = self.shared.state.write();
        state.feeds.retain(|feed| feed.strong_count() > 0);
        state.feeds.push(Arc::downgrade(&feed));
        TableChanges::new(self.clone(), feed)
    }

    /// The bytes that count towards [`TableBuilder::memory_bytes`].
    pub fn used_bytes(&self) -> usize {
        self.shared.state.read().entries.bytes()
    }

    /// The topic that the table reads.
    pub fn topic(&self) -> &str {
        &self.shared.core.topic.name
    }

    fn record_of(&self, flat: &FlatRecord) -> ConsumedRecord {
        ConsumedRecord::from_flat(self.shared.core.topic.name.clone(), flat)
    }

    fn read<T>(&self, read: impl FnOnce(&Entries) -> T) -> Result<T, TableError> {
        let state = self.shared.state.read();
        state.check_running()?;
        if !state.is_loaded {
            return Err(TableError::Loading { topic: self.topic().to_owned() });
        }
        Ok(read(&state.entries))
    }
}

impl fmt::Debug for Table {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Table").field("topic", &self.topic()).finish_non_exhaustive()
    }
}
