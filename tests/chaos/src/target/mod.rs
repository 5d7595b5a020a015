//! The interface to the broker under test: its processes and its clients. The workload, the faults and the final read
//! are the same for every broker.

pub(crate) mod busbar;
#[cfg(feature = "nats")]
pub(crate) mod nats;

use std::{collections::BTreeMap, future::Future, sync::Arc};

use futures::future::BoxFuture;

use crate::{net::Net, recorder::Recorder};

/// The outcome of a send.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum SendOutcome {
    /// Stored at this offset.
    Stored(u64),
    /// Stored by an earlier attempt, at an offset that the client does not know.
    #[cfg(feature = "kafka")]
    StoredEarlier,
    /// Definitely not stored, now or later.
    Rejected,
    Unknown,
}

/// A consumed record.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Read {
    pub(crate) partition: u32,
    pub(crate) offset: u64,
    pub(crate) value: u64,
}

/// A replica's contents: for each batch, the offset of its last record and a hash of the log up to there.
pub(crate) type Hashes = Vec<(u64, u64)>;

/// The broker's processes and their proxies.
pub(crate) trait Nodes: Send {
    fn ids(&self) -> Vec<u64>;
    fn net(&self) -> &Net;
    /// The administration of policies, if the broker has them.
    fn policies(&self) -> Option<busbar_client::Policies> {
        None
    }
    /// The currently known leader of each partition that has one.
    fn leaders(&self) -> impl Future<Output = BTreeMap<u32, u64>> + Send;
    /// Kills the nodes at the same time with SIGKILL.
    fn kill(&mut self, ids: &[u64]) -> impl Future<Output = anyhow::Result<()>> + Send;
    /// Starts those of the nodes that are not running, and waits until they are ready.
    fn start(&mut self, ids: &[u64]) -> impl Future<Output = anyhow::Result<()>> + Send;
    /// Stops a node gracefully and starts it again.
    fn restart(&mut self, id: u64) -> impl Future<Output = anyhow::Result<()>> + Send;
    fn pause(&self, id: u64) -> anyhow::Result<()>;
    fn resume(&self, id: u64) -> anyhow::Result<()>;
    /// Changes the replicas of a partition. `draw` selects the partition and the nodes.
    fn move_partition(&self, draw: usize) -> impl Future<Output = anyhow::Result<()>> + Send;
    /// Gives every partition all its replicas again after [`Self::move_partition`], and waits until they are in sync.
    fn restore_replicas(&self) -> impl Future<Output = anyhow::Result<()>> + Send;
    /// Whether a node repairs damaged files from other replicas. Without repair, [`Self::corrupt`] would only show that
    /// damaged data is lost.
    fn can_repair(&self) -> bool;
    /// Flips bits in the log files of a stopped node. `draw` selects the bits.
    fn corrupt(&self, id: u64, draw: usize) -> anyhow::Result<()>;
    /// Reduces the free space below the nodes' reserve until [`Self::free_disk`]. Returns false if that is not
    /// possible.
    fn fill_disk(&mut self) -> anyhow::Result<bool>;
    /// Frees the space that [`Self::fill_disk`] took.
    fn free_disk(&mut self) -> anyhow::Result<()>;
    /// Waits until every replica has the whole log. All nodes must be running, all links healed, and the load stopped.
    fn caught_up(&self) -> impl Future<Output = anyhow::Result<()>> + Send;
    /// Reads each replica of a partition separately, up to `end`.
    fn replicas(&self, partition: u32, end: u64) -> impl Future<Output = anyhow::Result<Vec<(u64, Hashes)>>> + Send;
    /// Shuts the cluster down.
    fn finish(self) -> impl Future<Output = anyhow::Result<()>> + Send;
}

/// Creates clients, each with its own connections.
pub(crate) trait Clients: Clone + Send + Sync + 'static {
    type Publisher: Publisher;
    type Reader: Reader;

    fn publisher(&self) -> impl Future<Output = anyhow::Result<Self::Publisher>> + Send;
    /// Creates a reader of all partitions that starts at these offsets. `number` identifies concurrent readers, so that
    /// they can use different read modes.
    fn reader(
        &self,
        starts: &BTreeMap<u32, u64>,
        number: usize,
    ) -> impl Future<Output = anyhow::Result<Self::Reader>> + Send;
    /// The offset after the last record of each partition.
    fn ends(&self) -> impl Future<Output = anyhow::Result<BTreeMap<u32, u64>>> + Send;
    /// Group members that run until `stop`. Empty if the checker can't check the broker's groups.
    fn members(&self, recorder: Arc<Recorder>, stop: crate::load::Stop) -> Vec<BoxFuture<'static, anyhow::Result<()>>>;
}

/// A producer.
pub(crate) trait Publisher: Send + Sync + 'static {
    /// Sends a value and returns a future of its outcome. Waits while the client's buffer is full.
    ///
    /// # Errors
    /// The client did not accept the value and will never send it. The producer is unusable afterwards.
    fn publish(
        &self,
        partition: u32,
        value: u64,
    ) -> impl Future<Output = anyhow::Result<BoxFuture<'static, SendOutcome>>> + Send;
}

/// A consumer.
pub(crate) trait Reader: Send + 'static {
    /// Returns the next records, at least one. Cancel safe.
    ///
    /// # Errors
    /// The consumer has failed permanently.
    fn next(&mut self) -> impl Future<Output = anyhow::Result<Vec<Read>>> + Send;
}
