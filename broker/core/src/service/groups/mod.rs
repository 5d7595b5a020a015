//! Consumer group requests. Each group lives in one shard, and that shard's leader is the group's coordinator.
//!
//! | file | contents |
//! |---|---|
//! | `router` | finds a group's shard and the shard's leader |
//! | `handler` | requests from members: find the coordinator, join, commit |
//! | `membership` | one member's session on the coordinator |
//! | `subscription` | the topics of a member with patterns |
//! | `canaries` | requests about canary versions: reports, their state, lifting a rollback |
//! | `canary_rollback` | rolls a canary back, and notices when one of its members crashes |
//! | `admin` | list, describe, reset and delete groups, from any node |
//! | `stored_offsets` | refuses a reset of offsets that are in the application's database |
//! | `lag` | the partitions and offsets that count as lag |
//! | `readers` | tells a requester whether a group has a member for its topic |
//! | `record_times` | looks up the timestamps and delivery times of unfinished records |
//! | `surveys` | asks the partitions' due indexes about a group's scheduled records |
//! | `scheduled` | lists those records for an operator |
//! | `authorized_admin` | the rights that those calls need |
//! | `offset_changes` | the old and new offsets in audit records |
//! | `edits` | skips one record, creates an empty group, and sets a filter |
//! | `evictions` | takes one member out of a group or a queue for a time |
//! | `forgetting` | deletes a group's offsets in one topic |
//! | `replays` | prepares the topic for the replays to one group |
//! | `inspection` | passes questions about single records to the members that own them |
//! | `kafka` | the requests of Kafka clients |
//! | `kafka_members` | Kafka members in `admin`'s descriptions |
//!
//! The coordinator's background work is in `controller/group_coordinator.rs`.

pub mod admin;
pub(crate) mod authorized_admin;
pub(crate) mod canaries;
pub(crate) mod canary_rollback;
pub mod edits;
pub mod evictions;
pub mod forgetting;
pub mod handler;
pub mod inspection;
pub mod kafka;
mod kafka_members;
pub(crate) mod lag;
pub mod membership;
pub(super) mod offset_changes;
mod queue_workers;
pub(crate) mod readers;
pub(crate) mod record_times;
pub mod replays;
mod rereads;
mod rewind;
pub(super) mod router;
pub mod scheduled;
mod stored_offsets;
mod subscription;
pub(crate) mod surveys;
