//! Busbar's lock-heavy pieces under [`shuttle`]: a scheduler of its own runs their threads and tasks in thousands of
//! different orders, and a wakeup that gets lost shows as a deadlock.
//!
//! The pieces are the very files that ship, taken by `build.rs` and compiled once more: only here `tokio` and `parking_lot` are the names of this
//! crate, which has shuttle's types under them. So the product has no switch for it, and a model can't drift away from the
//! code.
//!
//! | model | piece |
//! |---|---|
//! | [`channels`] | the broker's channel: senders, places, wakers |
//! | [`queues`] | what waits for the journal's writer: its cap, and who is let in |
//! | [`caches`] | the tail cache's count of bytes, while entries are added, dropped and evicted |
//! | [`rooms`] | a producer's room for records, and the share of stuck partitions |
//!
//! Not modelled: time (nothing times out, so that whoever waits must be woken) and the memory order of atomics.

extern crate self as parking_lot;
extern crate self as tokio;

mod locks;
pub mod models;

pub use locks::{Condvar, Mutex, MutexGuard};
pub use models::{caches, channels, queues, rooms};

/// As in tokio.
pub mod sync {
    pub use shuttle_tokio::sync::*;
    /// As in tokio.
    pub mod futures {
        pub use shuttle_tokio::sync::futures::*;
    }
}

/// As in tokio.
pub mod task {
    /// As in tokio.
    pub mod coop {
        /// Tasks here are preempted anyway.
        pub async fn cooperative<F: Future>(future: F) -> F::Output {
            future.await
        }
    }
}

macro_rules! shipped {
    ($($name:ident)*) => {
        $(#[allow(dead_code, unreachable_pub, missing_docs, reason = "a part of another crate")]
        pub(crate) mod $name {
            include!(concat!(env!("OUT_DIR"), "/", stringify!($name), ".rs"));
        })*
    };
}
shipped!(cache channel error frame hard_state replica_tombstone queue buffer_pool types);

mod group {
    shipped!(slots state);

    /// Stands in for the engine's group: the log state, without segments.
    #[derive(Debug, Default)]
    pub(crate) struct Group {
        pub(crate) inner: crate::Mutex<state::GroupState>,
    }
}
