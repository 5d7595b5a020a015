//! Splits and shadows: the policies that make a producer write to other topics.
//!
//! ```text
//!  send() --> router --+--> the producer's own core  \  one buffer,
//!                      +--> a split target's core    /  one set of counters
//!                      '--> copy --> shadow queue --> task --> the shadow topic's core
//! ```
//! | module | job |
//! |---|---|
//! | `router` | follows the policies; opens and retires targets |
//! | `route` | where one record goes |
//! | `target` | keeps a core open for another topic |
//! | `shadow` | queues, marks and sends the copies |
//! | `once` | routes a list with an idempotency key, so that it is stored once under any change of the policies |
//! | `split_history` | the splits under which such a list may have been stored |
//!
//! Invariant: a producer has at most one core for each split target, so a topic gets a key's records in order even if
//! the split is removed and applied again.

pub(super) mod once;
mod route;
mod router;
mod shadow;
mod split_history;
mod target;

pub(super) use self::router::Router;
pub(crate) use self::{route::selected_by_split, shadow::REPLY_HEADERS};
