//! Request handlers. They do not depend on the client's protocol: a listener translates a request into domain types
//! and calls a handler with a [`RequestContext`]. Metadata and administrative responses are plain `v1` structs.
//!
//! | file | contents |
//! |---|---|
//! | `broker` | [`Broker`]: the handlers of one node |
//! | `context` | what is known about the caller |
//! | [`authentication`], [`authorization`], [`audit`] | who the caller is, what it may do, and the record of both |
//! | `validate` | the names and limits that every listener checks while it translates |
//! | `publish`, `producers` | publishes; producer ids, names and state |
//! | `publish_throttle` | the rate limits of a stream of publishes |
//! | `record_check` | whether the records of a Kafka client's batch can be read |
//! | `topic_lookup`, `delete_records` | the topics of a request that names many; deleting a partition's oldest records |
//! | `erasure` | erases given offsets or keys, and writes the receipt |
//! | `topic_matching` | the topics that a reader's patterns match |
//! | `fetch` | offset lookups and the read loop of a subscription |
//! | [`keys`] | conditional publishes and reads by key |
//! | `groups` | consumer groups |
//! | [`queues`] | leases of records to workers; the administration of queues |
//! | `transactions`, `publish_verification` | transactions; a partition's check of their batches |
//! | `metadata`, `describe` | the cluster as this node sees it; the state of replicas on all nodes |
//! | `topics`, `cluster_admin` | create, alter and delete topics; move partitions, drain and remove nodes |
//! | `rename` | renames a topic, and finds what treats it differently afterwards |
//! | [`loss`] | what a change of a topic would lose as a side effect |
//! | [`monitoring`] | readiness, metrics and versions |
//! | [`diagnostics`] | this node's clients, configuration and log level |
//! | `placement` | rebalance; cancel moves and drains |
//! | `views`, `replica_states` | the `v1` structs in those responses |
//! | [`policies`] | policy documents, their administration and their distribution to clients |
//! | [`topic_configs`] | a topic's settings by name; the defaults for new topics |
//! | [`settings`] | applies and exports a file of settings |
//! | `users` | administration of users; the caller's identity |
//! | `trash` | moves topics into the trash, and purges them |
//! | `settled` | erases the settled dead letters and the finished replays whose originals are gone |
//! | `restore` | restores from the bucket of another cluster |
//! | `relations` | a topic's owners and ancestors |
//! | `linking`, `pattern_exclusion` | links a chosen topic to its owners, which keeps it out of patterns |
//! | `derived_topics` | creates dead-letter topics and replay topics |
//! | [`seals`] | proves that a topic had the original of a dead letter |
//! | `upload` | brings the bucket up to date on request |
//! | `append_times` | the append time of a duplicate batch |
//! | `entity_configs` | Kafka's client quotas, and its configs of groups and brokers |
//! | `peers`, `join` | requests from other nodes, except Raft's |
//! | [`safe_stop`] | the wait until this node may stop |
//!
//! [`crate::offline`] has the tools that work without a running node. They inspect, export, recover and delete data.

mod append_times;
pub mod audit;
pub mod authentication;
pub mod authorization;
mod broker;
mod cluster_admin;
mod context;
mod delete_records;
mod derived_topics;
mod describe;
pub mod diagnostics;
mod elections;
pub mod entity_configs;
mod erasure;
pub mod fetch;
pub mod groups;
mod join;
pub mod keys;
mod linking;
pub mod loss;
pub mod metadata;
pub mod monitoring;
mod pattern_exclusion;
pub mod peers;
mod placement;
pub mod policies;
pub mod producers;
mod publish;
pub mod publish_throttle;
mod publish_verification;
pub mod queues;
mod record_check;
mod relations;
mod remote_status;
mod rename;
mod replica_states;
mod restore;
pub mod safe_stop;
pub mod seals;
pub mod settings;
mod settled;
pub mod topic_configs;
pub mod topic_lookup;
mod topic_matching;
mod topics;
pub mod transactions;
mod trash;
mod upload;
mod users;
pub mod validate;
pub mod views;

pub use broker::{Broker, Handlers};
pub use context::{ClientProtocol, RequestContext};
pub use delete_records::{delete_records, trim_topic};
