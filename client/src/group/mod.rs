//! Consumer groups. A [`GroupConsumer`] shares topics with the other members of its group and acknowledges records one
//! by one. Records that are not acknowledged are redelivered.

// | module | job |
// |---|---|
// | `builder`, `consumer`, `received`, `handle`, `health`, `assignment_event`, `stats`, `progress`, `removed`, `error` | the public API |
// | `worker/` | runs handlers: their types, the loop, their leases, batches, and tower services |
// | `joining` | a worker that is built before it can join |
// | `member/` | the state that a member's tasks share, and the tasks that join, open partitions and commit |
// | `partition/` | one partition from assignment to release, and the choices among partitions |
// | `dead_letter/` | the dead-letter policy, and the task that publishes dead letters |
// | `reports/` | the tasks that report canaries, failures and single records to the coordinator, and the lag to the metrics |
// | `control/` | policies, the breaker and injected faults |
// | `queue_worker/` | a consumer that is a worker of a queue, in place of a member's tasks |
// | `internal` | what only the command, the gateway and push need |
// | `replay_gate` | holds a replayed record back while its key is checked for a later record |
// | `priority` | the order in which a member or a worker takes its topics |
// | `rules` | the delivery rules in which `busbar push` differs |
// | `callback`, `hook` | functions of the application that a member calls, or awaits |
// | `stored_offsets/` | offsets in the application's database |
//
// The delivery state of a partition's records is in `busbar-delivery`.

mod assignment_event;
mod builder;
mod callback;
mod consumer;
pub(crate) mod control;
mod dead_letter;
mod error;
mod failed_records;
mod handle;
mod health;
mod hindrance;
mod hook;
#[doc(hidden)]
pub(crate) mod internal;
mod joining;
mod member;
mod partition;
mod priority;
mod progress;
mod queue_worker;
mod received;
mod removed;
mod replay_gate;
mod reports;
mod rules;
mod stats;
mod stored_offsets;
#[cfg(feature = "testing")]
pub(crate) mod test_delivery;
pub(crate) mod worker;

#[doc(no_inline)]
pub use tower::Service;

pub use self::{
    assignment_event::{AssignmentChange, AssignmentEvent},
    builder::{GroupBuilder, QueueBuilder},
    consumer::GroupConsumer,
    control::{DeliveryAction, DeliveryEvent, DeliverySettings, GroupBreaker},
    dead_letter::{DeadLetterPolicy, Expired},
    error::{GroupError, SettleError},
    handle::GroupHandle,
    health::{Health, HealthStatus},
    hook::PartitionClaim,
    partition::dedup::Dedup,
    progress::GroupProgress,
    received::Received,
    removed::RemovedRecords,
    stats::GroupStats,
    stored_offsets::OffsetUpdate,
    worker::{
        Worker, WorkerBuilder,
        batch::{BatchWorker, BatchWorkerBuilder},
        handler::{FromJob, HandlerError, Job},
        renewal::LeaseEnd,
        run::Handler,
    },
};
pub(crate) use self::{
    control::Settlement,
    member::pending_acks::PendingAcks,
    worker::{
        DRAIN_TIMEOUT,
        contained::Contained,
        run::{Run, Running},
    },
};
