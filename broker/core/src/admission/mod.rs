//! Admission control: the limits that a publish passes before it reaches the disk.
//!
//! A publish passes nine gates, in this order. A gate that waits stops the stream from being read, which is the
//! backpressure. Paths are relative to `broker/core/src`; sizes are those without `limits.memory_bytes`.
//!
//! | gate | file | limit |
//! |---|---|---|
//! | 1. HTTP/2 window | `listener/connection/windows.rs` | 64 KiB to 16 MiB a connection, 192 MiB a node |
//! | 2. partial requests | `listener/connection/tracker/memory.rs` | `limits.unfinished_bytes`, 128 MiB a node |
//! | 3. pending responses | `listener/grpc/publish.rs` | 4,096 requests a stream |
//! | 4. fair admission | `admission/fairness.rs` | 1/8 of gate 6, for streams with over 128 KiB in flight |
//! | 5. partition budget | `admission/budget.rs` | `limits.partition_in_flight_bytes`, 16 MiB |
//! | 6. node budget | here; acquired in `partition/set.rs` | `limits.node_in_flight_bytes`, 128 MiB |
//! | 7. sequencer queue | `partition/set.rs` | 4,096 publishes a Raft group |
//! | 8. entries in flight | `admission/inflight.rs` | 8 a partition; 2 once the node has 64 |
//! | 9. journal queue | `busbar-storage`, `GroupLog` | `LogOptions::queue_bytes`, 64 MiB |
//!
//! | gate | wait | when it is full |
//! |---|---|---|
//! | 1 | unbounded | the client stops sending |
//! | 2 | 30 s a message | the slowest senders are disconnected |
//! | 3 | unbounded | the stream is not read |
//! | 4 | 1 s | the publish continues without a permit |
//! | 5 | 5 s; 500 ms without progress; 250 ms to 4 s if other partitions share the stream | `OVERLOADED` |
//! | 6 | the rest of gate 5's 5 s | `OVERLOADED` |
//! | 7 | unbounded | the stream is not read |
//! | 8 | until an entry completes | publishes merge into larger entries |
//! | 9 | unbounded | the Raft append waits; small ones have a sixteenth more room |
//!
//! A batch that is larger than a budget takes all of it. At gate 2, messages above 16 MiB take turns.
//! Before gate 4, a publish waits for the rate limits of policies (`quotas`, `service/publish_throttle.rs`).
//! After gate 4, a transaction's first batches wait for its coordinator (`service/publish_verification.rs`): 64 MiB a
//! node. Markers enter at gate 7.
//! Before gate 5, [`disk_space`] refuses a publish with `DISK_FULL`, without waiting, if the disk is nearly full.
//! After gate 7, [`storage`] refuses a batch with `THROTTLED` if its topic's storage quota is full.

pub(crate) mod budget;
pub mod disk_space;
pub(crate) mod fairness;
pub mod inflight;
pub mod quotas;
pub mod storage;
pub mod unpacker;

use std::sync::Arc;

use busbar_storage::LogEngine;
use tokio::sync::Semaphore;

use crate::{
    config::Config,
    env::{Clock, Tasks},
};
use disk_space::DiskSpace;
use fairness::FairAdmission;
use inflight::InflightLimiter;
use quotas::Quotas;
use unpacker::Unpacker;

/// The node-wide gates. A node has one `Admission`, which all its listeners and partitions share.
pub struct Admission {
    /// The rate limits and quotas of policies.
    pub(crate) quotas: Arc<Quotas>,
    /// Gate 4.
    pub(crate) fairness: FairAdmission,
    /// Gate 6: one permit for each byte.
    pub(crate) node_budget: Arc<Semaphore>,
    /// Gate 8.
    pub(crate) inflight: InflightLimiter,
    /// Free space on the log's disk.
    pub(crate) disk: Arc<DiskSpace>,
    /// The memory for decompressed batches.
    pub(crate) unpacker: Unpacker,
}

impl Admission {
    pub fn new(config: &Config, engine: LogEngine, clock: Arc<dyn Clock>, tasks: Tasks) -> Self {
        let bytes = config.limits.node_in_flight_bytes.as_usize();
        Self {
            quotas: Quotas::new(clock.clone()),
            disk: Arc::new(DiskSpace::new(engine, clock.clone())),
            fairness: FairAdmission::new(bytes, clock),
            node_budget: Arc::new(Semaphore::new(bytes.min(Semaphore::MAX_PERMITS))),
            inflight: InflightLimiter::default(),
            unpacker: Unpacker::new(tasks, config.budgets().opened),
        }
    }
}
