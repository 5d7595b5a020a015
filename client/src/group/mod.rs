//! Consumer groups. A [`GroupConsumer`] shares topics with the other members of its group and acknowledges records one
//! by one. Records that are not acknowledged are redelivered.

// | module | job |
// |---|---|
// | `builder`, `consumer`, `received`, `stats`, `progress`, `removed`, `error` | the public API |
// | `worker`, `handler`, `handle`, `assignment_event` | the same: running handlers; their types; steering from outside |
// | `runner`, `running`, `renewal`, `batches` | a worker's loop; the handlers that run at one time; their leases; collecting a batch |
// | `contained` | turns a handler's panic into a failure |
// | `rules` | the delivery rules in which `busbar push` differs |
// | `callback` | functions of the application that a member calls |
// | `member`, `membership` | state shared by the member's tasks; its registration with the coordinator |
// | `session` | task: the stream to the coordinator |
// | `canary`, `activity` | task: reports the outcomes and stalls of a member that names a version |
// | `failures` | task: reports failed deliveries and dead letters, for operators |
// | `opener`, `start_offsets` | task: starts reading newly assigned partitions; the wait for their first commit |
// | `committer` | task: commits, and releases revoked partitions |
// | `pending_acks` | the acknowledgements of a transaction that is committing |
// | `dlq_task`, `dead_letter` | task: publishes dead letters; their policy and producers |
// | `inspector` | task: answers questions about single records |
// | `control/`, `probe` | policies, the breaker and injected faults; the choice of the breaker's probe |
// | `sample` | the choice of a record that tells an outage from a bad record |
// | `assignment_diff` | compares an assignment with the owned partitions (pure) |
// | `assigned_partition`, `partition_reader` | one partition from assignment to release; its fetched batches |
// | `solo` | keeps a solo delivery apart from the other partitions' suspects |
// | `queue_worker/` | a consumer that is a worker of a queue, in place of the tasks above |
// | `dedup`, `keyless_warning` | record identities (pure); the warning about duplicates in other partitions |
//
// The delivery state of a partition's records is in `busbar-delivery`.

mod activity;
mod assigned_partition;
mod assignment_diff;
mod assignment_event;
mod batches;
mod builder;
mod callback;
mod canary;
mod committer;
mod consumer;
mod contained;
mod control;
mod dead_letter;
mod dedup;
mod dlq_task;
mod error;
mod failures;
mod handle;
mod handler;
mod inspector;
mod keyless_warning;
mod member;
mod membership;
mod opener;
mod partition_reader;
mod pending_acks;
mod probe;
mod progress;
mod queue_worker;
mod received;
mod removed;
mod renewal;
mod rules;
mod runner;
mod running;
mod sample;
mod session;
mod solo;
mod start_offsets;
mod stats;
#[cfg(feature = "testing")]
pub(crate) mod test_delivery;
mod worker;

pub use self::{
    assignment_event::{AssignmentChange, AssignmentEvent},
    builder::GroupBuilder,
    consumer::GroupConsumer,
    control::{DeliveryAction, DeliveryEvent, DeliverySettings, GroupBreaker},
    dead_letter::{DeadLetterPolicy, Expired},
    dedup::Dedup,
    error::{GroupError, SettleError},
    handle::GroupHandle,
    handler::{FromJob, HandlerError, Job},
    progress::GroupProgress,
    received::Received,
    removed::RemovedRecords,
    renewal::LeaseEnd,
    runner::Runner,
    stats::GroupStats,
    worker::{Worker, WorkerBuilder},
};
pub(crate) use self::{contained::Contained, pending_acks::PendingAcks};
