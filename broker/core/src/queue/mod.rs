//! The queues that this node serves as the leader of their partitions. The handlers are in `service::queues`, and
//! decisions 0054 and 0059 have the reasons.
//!
//! | file | contents |
//! |---|---|
//! | `settings` | a queue's settings, and the rules of a lease under the policies (pure) |
//! | `request` | what workers ask for, and get |
//! | `job`, `jobs` | one job; a partition's jobs, by what they wait for (pure) |
//! | `dense` | the sets and the map that hold them (pure) |
//! | `intake` | which records to read next, and when to ask the index for the delayed ones (pure) |
//! | `saver` | turns the jobs into commits, and back (pure) |
//! | `backlog` | those three together: all that outlasts a leader (pure) |
//! | `sweep` | which waiting timers to check again (pure) |
//! | `gate` | which kind of job may be leased now: breaker, retry budget, canary and injected faults (pure) |
//! | `outage` | which failures count during an outage |
//! | `partition` | leases and settlements (pure) |
//! | `inspection` | what `busbar why` says about a record (pure) |
//! | `workers` | what each worker holds on this node (pure) |
//! | `suspects` | whether a request gets a job that must run alone (pure) |
//! | `presence` | which versions of the workers read each topic (pure) |
//! | `policies` | applies changed policies and settings to running leases and delays; finds a stalled canary (pure) |
//! | `state` | a queue's partitions on this node, and the requests that wait for records |
//! | `table` | the node's queues, and their memory budget |
//! | `batches` | reads the keys and times of records, the pages of due records, and the records of a lease |

mod backlog;
mod batches;
mod dense;
mod gate;
mod inspection;
mod intake;
mod job;
mod jobs;
mod outage;
mod partition;
mod policies;
mod presence;
mod request;
mod saver;
pub mod settings;
mod state;
mod suspects;
mod sweep;
mod table;
#[cfg(test)]
mod tests;
mod workers;

pub(crate) use self::{
    backlog::GivenUp,
    batches::{Batches, RecordSummary},
    inspection::inspect,
    intake::PageRequest,
    job::{Lessee, Timer},
    outage::OutageReport,
    partition::QueuePartition,
    policies::{adopt_rules, end_lapsed_faults, identify_holder, survey_canary},
    request::{Grant, Payer, Want},
    saver::{Snapshot, Version},
    state::{Handle, LedPartition, QueueState, Stage, StateTooLarge, TakenCommit},
    table::{LocalQueue, Memory, RuleSources},
};
pub use self::{
    request::{Action, LeasedRecord, Settled, Settlement, WorkerKind},
    table::QueueTable,
};
