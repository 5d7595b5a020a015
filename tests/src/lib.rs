//! The harness of the integration tests: clusters of real processes, workloads, and checks of what clients observed.
//!
//! | module | contents |
//! |---|---|
//! | [`process`] | a cluster of `busbar serve` processes: start, kill, pause, join |
//! | [`node`] | one such process, its directory and its ports |
//! | [`locks`] | for tests that need a fixed port or the whole machine |
//! | [`scratch`] | temporary directories for the nodes' data |
//! | [`dev`] | a local cluster of `busbar dev up` |
//! | [`minio`] | a MinIO server, as the nodes' object store |
//! | [`haproxy`] | HAProxy, as the proxy of a mesh |
//! | [`relocate`] | changing the addresses of stopped nodes, and replacing them |
//! | [`rot`] | corruption of a stopped node's files |
//! | [`secure`] | the certificates of a secure cluster, and credentials for it |
//! | [`cli`] | running the `busbar` command and capturing its output |
//! | [`curl`] | calling the HTTP API with curl |
//! | [`groups`] | consumer group members that use the RPCs directly |
//! | [`flood`] | publishers that send all that a rate limit allows |
//! | [`hostile`] | clients that never finish a request or never read a response |
//! | [`http`] | requests to a node's HTTP port, and its metrics |
//! | [`kafka`] | raw requests of Kafka's protocol |
//! | [`topic`] | the leaders of a topic, and their offsets |
//! | [`wire`] | raw `busbar.v1` calls, for requests that the client library would never send |
//! | [`workload`] | publishers that record each outcome, and a reader of whole topics |
//! | [`verify`] | the records published and read, as a history for `busbar-checker` |
//! | [`wait`] | deadlines and polling |
//! | [`manual`] | reading pages of the manual, and checking the generated ones |
//!
//! Invariants: tests assert behaviour, never timing. Every wait has a deadline that only a broken broker reaches. The
//! harness signals only processes that it started, and they exit with it.

pub mod cli;
pub mod curl;
pub mod dev;
pub mod flood;
pub mod groups;
pub mod haproxy;
pub mod hostile;
pub mod http;
pub mod kafka;
pub mod locks;
pub mod manual;
pub mod minio;
pub mod node;
mod ports;
pub mod process;
mod programs;
pub mod relocate;
pub mod rot;
pub mod scratch;
pub mod secure;
pub mod topic;
pub mod verify;
pub mod wait;
pub mod wire;
pub mod workload;
