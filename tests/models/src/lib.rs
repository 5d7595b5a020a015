//! Models of Busbar's lock-heavy components under [`shuttle`]. Its scheduler runs their threads and tasks in thousands
//! of different orders, so a lost wakeup shows up as a deadlock.
//!
//! `build.rs` copies the shipped source files, and this crate compiles them again. Here `tokio` and `parking_lot` are
//! aliases of this crate, which provides shuttle's types under those names. So the product needs no test switch, and a
//! model cannot drift from the code.
//!
//! | model | component |
//! |---|---|
//! | [`channels`] | the broker's channel: senders, capacity and wakers |
//! | [`queues`] | the journal writer's queue: its cap and its admission |
//! | [`caches`] | the tail cache's byte count, while entries are added, dropped and evicted |
//! | [`buffer_pools`] | a producer's buffer pool, and the share of stalled partitions |
//!
//! Not modelled: time (nothing times out, so every waiter must be woken) and the memory ordering of atomics.

extern crate self as parking_lot;
extern crate self as tokio;

mod locks;
pub mod models;

pub use locks::{Condvar, Mutex, MutexGuard};
pub use models::{buffer_pools, caches, channels, queues};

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
        use std::task::{Context, Poll};

        /// As in tokio.
        pub struct RestoreOnPending;

        impl RestoreOnPending {
            /// As in tokio.
            pub fn made_progress(&self) {}
        }

        /// Tasks here are preempted anyway.
        pub fn poll_proceed(_: &mut Context<'_>) -> Poll<RestoreOnPending> {
            Poll::Ready(RestoreOnPending)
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
shipped!(cache channel error frame hard_state replica_tombstone queue buffer_pool partition_table types);

mod group {
    shipped!(slots state);

    /// Stands in for the engine's group: the log state, without segments.
    #[derive(Debug, Default)]
    pub(crate) struct Group {
        pub(crate) inner: crate::Mutex<state::GroupState>,
    }
}
