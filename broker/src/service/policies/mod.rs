//! Policies: their administration, and their distribution to clients.
//!
//! | module | job |
//! |---|---|
//! | [`document`] | reads and validates YAML and JSON; the JSON Schema |
//! | `handler` | apply, rollback, delete, list and history |
//! | `watch` | one client's stream of policies |
//! | `visibility` | what a caller may see of a policy |
//! | `clients` | the clients that watch on this node, and what they run |

mod clients;
pub mod document;
pub(crate) mod handler;
mod visibility;
pub mod watch;
