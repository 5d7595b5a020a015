//! Policies: their administration, and their distribution to clients.
//!
//! | module | job |
//! |---|---|
//! | [`document`] | reads and validates YAML and JSON; the JSON Schema |
//! | `handler` | apply, rollback, delete, list and history |
//! | `fault_starts` | when the fault of a new version starts |
//! | `shadows` | keeps a shadow's copies from the readers of its sources |
//! | `warnings` | likely mistakes in a valid policy |
//! | `watch` | one client's stream of policies |
//! | `visibility` | what a caller may see of a policy |
//! | `clients` | the clients that watch on this node, and what they run |
//! | `kafka_clients` | the Kafka clients of this node, which run no policies |
//! | `faults` | the faults that this node injects for them |
//! | `unsplit` | counts the records that a split selects and can't move |

mod clients;
pub mod document;
mod fault_starts;
pub mod faults;
pub(crate) mod handler;
pub mod kafka_clients;
mod shadows;
pub mod unsplit;
mod visibility;
pub(crate) mod warnings;
pub mod watch;
