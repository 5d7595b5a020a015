//! The queues that this node serves as the leader of their partitions. The handlers are in `service::queues`.
//!
//! | file | contents |
//! |---|---|
//! | `settings` | a queue's settings, and the rules of a lease under the policies (pure) |
//! | `request` | what workers ask for, and get |
//! | `partition` | the leases of one partition, its breaker and its canary's share (pure) |
//! | `workers` | what each worker holds on this node (pure) |
//! | `state` | a queue's partitions on this node, and the requests that wait for records |
//! | `table` | the node's queues, and their memory budget |
//! | `batches` | reads the keys and times of records, and the records of a lease |

mod batches;
mod partition;
mod request;
pub mod settings;
mod state;
mod table;
#[cfg(test)]
mod tests;
mod workers;

pub(crate) use self::{
    batches::Batches,
    partition::{GivenUp, QueuePartition},
    request::{Grant, Want},
    state::{Handle, QueueState, Stage},
    table::LocalQueue,
};
pub use self::{
    request::{Action, LeasedRecord, Settled, Settlement, WorkerKind},
    table::QueueTable,
};
