//! The client of Busbar, a replicated event broker: publish, consume, administer. Retries, batching, backpressure,
//! deduplication and failover are built in and on by default: applications see them act and never write them.
//!
//! ```no_run
//! # async fn example() -> Result<(), Box<dyn std::error::Error>> {
//! use busbar_client::{Client, Job, Record, stop_signal};
//!
//! let client = Client::connect("127.0.0.1:7400").await?; // any node will do; the rest are discovered
//!
//! let producer = client.producer("orders").build().await?;
//! let stored = producer.send_and_wait(Record::new("12.50").key_from("customer-7")).await?;
//! println!("stored at offset {}", stored.offset); // now on the disks of a quorum
//! producer.close().await?;
//!
//! let charge = async move |order: Job| {
//!     println!("{:?} pays {:?}", order.key(), order.value());
//!     Ok(()) // an error or a crash has the record delivered again
//! };
//! let worker = client.group("billing").topics(["orders"]).worker().build().await?;
//! worker.run(charge, stop_signal()?).await?; // finishes the running handlers, and commits
//! # Ok(()) }
//! ```
//! `busbar dev up` starts a cluster to try this on, `busbar topic create orders` creates the topic.
//!
//! # Where to begin
//! | to | use |
//! |---|---|
//! | connect as the `busbar` command does | [`Client::from_env`] |
//! | publish | [`Client::producer`], [`Producer`], [`Record`] |
//! | publish to any topic, with one buffer | [`Client::multi_topic_producer`] |
//! | publish a record once, across restarts | [`Producer::publish_once`] |
//! | process records, each acknowledged on its own, the work shared by several processes | [`Client::group`], [`Worker`] |
//! | process records in batches, or with a tower service | [`WorkerBuilder::batches`], [`Worker::run_service`] |
//! | tell whether a worker is healthy | [`GroupHandle::health`] |
//! | read all topics that match a pattern | [`GroupBuilder::topics`], [`Client::multi_consumer`] |
//! | share slow work among more workers than partitions | [`GroupBuilder::queue`], [`Client::queue`] |
//! | read without a group: from the start, the end, or a position that you store | [`Client::consumer`] |
//! | read one record, or the last few | [`Client::record`], [`ConsumerBuilder::last`] |
//! | get, put, list and watch keys, update an entity, set a timer, hold a lock | [`Client::keys`], [`Keys::update`], [`Keys::lock`] |
//! | keep the current value of each key in memory | [`Client::table`] |
//! | publish to several topics and acknowledge records, atomically | [`Client::transactional_producer`] |
//! | send a request and get a reply | [`Client::requester`], [`Client::responder`] |
//! | publish what a database transaction has written, if and only if it commits | [`Client::outbox_relay`] |
//! | give each record its effect in a database exactly once | [`GroupBuilder::offsets_from`] |
//! | inspect and replay a group's dead letters | [`Client::dead_letters`] |
//! | create topics, inspect the cluster | [`Client::admin`] |
//! | publish and read without an async runtime | [`blocking`] |
//!
//! All of these share the client's connections and metadata: create one [`Client`] and clone it. Import the types
//! from the crate's root; [`types`] lists them. Administration returns the protocol's messages, from [`v1`] and [`ops`].
//!
//! # The outcome of a record
//! A [`Delivery`] resolves to the record's partition and offset once it is stored durably. Otherwise it fails with a
//! [`DeliveryError`], which says whether the record is certainly *not* stored (rejected) or may be (unknown: no
//! response within 30 s of retries). Both results carry a [`DeliveryReport`] with every attempt: its node, its
//! duration, and why it was retried.
//!
//! Errors report whether the same call may succeed later (`is_retryable`) and, for a call that changes something,
//! whether it is certain that nothing was changed (`has_no_side_effects`).
//!
//! # What is done for you
//! | | default | change it |
//! |---|---|---|
//! | **publishing** | | |
//! | a record is stored once, and in order, however often it is sent | on | |
//! | retries with backoff and jitter | for 30 s | [`ProducerBuilder::delivery_timeout`] |
//! | batches that grow with the load | no waiting | [`ProducerBuilder::linger`], [`ProducerBuilder::batch_bytes`] |
//! | backpressure | `send` waits beyond 32 MiB | [`ProducerBuilder::buffer_bytes`], [`Producer::try_send`] |
//! | buffer kept for healthy partitions while one is stuck | half of the buffer | [`ProducerBuilder::parked_bytes`] |
//! | a retry budget for each broker | 10 a second and 20 % | [`ProducerBuilder::retry_budget`] |
//! | circuit breakers for brokers and partitions | on | [`ProducerBuilder::circuit_breaker`] |
//! | an identity that outlives restarts, one instance at a time | with a name | [`ProducerBuilder::name`] |
//! | **consuming** | | |
//! | flow control | 8 MiB ahead | [`ConsumerBuilder::credit_bytes`] |
//! | redelivery with backoff, leases | 5 deliveries, 30 s | [`GroupBuilder::max_deliveries`], [`GroupBuilder::lease`] |
//! | dead letters | to `<topic>.dlq` | [`GroupBuilder::dead_letter`] |
//! | many records at once, those of a key in order | opt-in | [`WorkerBuilder::concurrency`] |
//! | leases renewed while a handler runs | for 5 min | [`WorkerBuilder::handler_timeout`] |
//! | running handlers finished at a stop | for 20 s | [`WorkerBuilder::drain_timeout`] |
//! | duplicates dropped, also after a crash | off | [`GroupBuilder::dedup`] |
//! | only records whose headers match | off | [`GroupBuilder::filter`] |
//! | **everywhere** | | |
//! | discovery and failover | on | |
//! | delays and expiry | opt-in | [`Record::deliver_after`], [`Record::ttl`] |
//! | deadlines that propagate to the records that a record causes | opt-in | [`Record::deadline`] |
//!
//! The guides begin at `docs/guides/CLIENT.md`, and `docs/reference/RUST_CLIENT.md` has the rules that span calls.
//!
//! # Features
//! | feature | adds |
//! |---|---|
//! | `serde` | typed events: `Record::json`, and `Json<T>` as a handler's argument |
//! | `prost` | typed events: `Record::protobuf`, and `Protobuf<T>` as a handler's argument |
//! | `testing` | records for a handler's unit test, and an in-memory broker for a whole flow |
//! | `tracing` | spans of sending, receiving, processing and settling |
//! | `opentelemetry` | automatic trace context on records, and metrics |
//! | `contexts` | the command's contexts and local cluster, for [`Client::from_env`] |
//! | `cloudevents` | CloudEvents in and out |
//!
//! The client enables only tokio's features `macros`, `net`, `rt`, `signal`, `sync` and `time`.
//!
//! # Spans
//! Spans have level info, and follow OpenTelemetry's messaging conventions.
//!
//! | span | covers |
//! |---|---|
//! | `send {topic}` | from `send()` to the outcome, even if nobody awaits it |
//! | `receive {topic}` | a batch reaching the application; linked to the spans that sent it |
//! | `process {topic}` | [`Received::process`], or a worker's or responder's handler |
//! | `ack`, `nack`, `reject`, `commit {topic}` | settlements and commits |
//! | `create {topic}` | `Record::created_for`, for a record that is sent later |
//!
//! The attributes are `error.type` and, under `messaging.`: `system`, `operation.name`, `operation.type`,
//! `destination.name`, `destination.partition.id`, `message.body.size`, `consumer.group.name`, `batch.message_count`,
//! `busbar.offset`, `busbar.batch.message_count` and `busbar.policy`.
//!
//! With `opentelemetry`, a record keeps a context that it already has, and the current baggage is added. Several
//! `baggage` headers form one list. Malformed values are omitted. A batch's
//! `process` span is linked to its first 128 records.

// Layers, top first. A module imports only from lower layers. All it knows of the broker comes from busbar-proto.
//
//   blocking, internal           wrappers for programs without a runtime; what only the project's programs need
//   client                       the entry point
//   target                       servers and credentials from variables and contexts
//   why, patterns                the state of one record; request/reply, outbox, dead letters
//   table                        the current value of each key
//   transactional                transactions over producers and groups
//   group                        consumer groups
//   keys                         reads by key and conditional publishes
//   queue                        leases of a queue's records
//   producer, consumer, admin
//   context, events              trace context, deadlines, spans, metrics; CloudEvents
//   error                        all error types; re-exports those of cluster
//   cluster                      nodes, connections, topic metadata, the brokers' clock
//   record, report, resilience   records; delivery reports; backoff, retry budgets, circuit breakers
//   partitioner, schedule, runtime (env: clock and randomness; task: the only place that spawns; timer;
//                                time and background: timers and a runtime for callers outside tokio)
//
// Pure state machines, without I/O or a clock: the windows, batcher, send_slots, subscription, partitioner, breaker,
// budget.
//
// The body of an `async fn` is compiled in every crate that awaits it, with all that it awaits in turn. So a public one
// leaves its work to a plain function that is neither generic nor inline and returns a `BoxFuture`; for a single RPC,
// `cluster::rpc` has one. Only the fast paths of per-record calls are not boxed.

pub mod admin;
pub mod blocking;
mod client;
mod cluster;
mod concurrent;
pub mod consumer;
mod context;
mod data_loss;
mod dead_letter_topic;
mod decompression;
pub mod error;
#[cfg(feature = "cloudevents")]
mod events;
pub mod group;
#[doc(hidden)]
pub mod internal;
#[cfg(feature = "serde")]
mod json;
pub mod keys;
mod missing_topic;
mod partition_table;
mod partitioner;
pub mod patterns;
mod policy_effect;
pub mod producer;
#[cfg(feature = "prost")]
mod protobuf;
mod publish_check;
pub mod queue;
mod record;
mod report;
mod resilience;
mod runtime;
mod schedule;
pub mod table;
mod target;
#[cfg(test)]
mod test_support;
#[cfg(feature = "testing")]
pub mod testing;
mod topic_link;
pub mod transactional;
pub mod types;
pub mod why;

#[cfg(feature = "cloudevents")]
pub use cloudevents;
#[cfg(feature = "prost")]
pub use prost;

pub use busbar_proto::{
    ErrorCode, NamePattern, NodeId, Reason, Refusal, TopicId,
    batch::{Compression, HeaderSlices},
    filter::{DigestNameError, Filter, FilterError},
};

// Inlined, the protocol's messages and server stubs would be most of this crate's pages.
#[doc(no_inline)]
pub use busbar_proto::{self as proto, ops, policy, v1};
#[doc(no_inline)]
pub use bytes::Bytes;

pub use self::{
    client::{Client, ClientBuilder},
    context::{MalformedTraceParent, TraceParent},
    partitioner::partition_of_key,
    record::Record,
    schedule::ScheduleTime,
};

/// The addresses of nodes, and the state of a client's connections and metadata.
pub mod connection {
    pub use crate::cluster::{
        address::{Address, InvalidAddress},
        reachability::{ConnectionState, ConnectionWatch},
        staleness::Staleness,
        tls::{TlsError, TlsErrorKind},
    };
}

// One glob, so that the first page lists the modules instead of some 150 names.
#[doc(no_inline)]
pub use self::types::*;

#[cfg(feature = "cloudevents")]
pub use self::events::EventError;
#[cfg(feature = "serde")]
pub use self::json::Json;
#[cfg(feature = "prost")]
pub use self::protobuf::Protobuf;
use self::runtime::time;
pub use self::runtime::{env, signal::stop_signal};
