//! The injected dependencies ([`Env`]) through which a node reaches the outside world, so that a simulation can replace
//! each of them. Random numbers are the exception: openraft offers no way to inject them, so a simulation has to
//! replace the process's source (`getrandom`) anyway.

use std::sync::Arc;

pub mod bucket;
pub mod bucket_url;
pub mod clock;
pub mod descriptors;
pub mod disk;
pub mod fetch;
pub mod net;
pub mod node_clock;
pub mod state;
pub mod task;
mod time_filter;
pub mod util;

pub use bucket::{Bucket, BucketError, Buckets};
pub use bucket_url::BucketUrl;
pub use clock::{Clock, SystemClock};
pub use disk::{Disk, OpenState, SystemDisk};
pub use fetch::Fetcher;
pub use net::{Net, Tcp};
pub use node_clock::NodeClock;
pub use state::{StateError, StateStore};
pub use task::{Blocking, Tasks};

/// The dependencies of one node.
#[derive(Clone)]
pub struct Env {
    /// The clock.
    pub clock: Arc<dyn Clock>,
    /// The disk that holds the node's data.
    pub disk: Arc<dyn Disk>,
    /// The network, for listening and connecting.
    pub net: Arc<dyn Net>,
    /// The HTTP client.
    pub fetcher: Arc<dyn Fetcher>,
    /// The object stores.
    pub buckets: Arc<dyn Buckets>,
    /// Where blocking work runs.
    pub blocking: Blocking,
}

impl Env {
    /// The real clock and network, with this disk and no object store.
    pub fn system(disk: impl Disk + 'static) -> Self {
        let buckets = Arc::new(bucket::NoBuckets);
        Self {
            clock: Arc::new(SystemClock),
            disk: Arc::new(disk),
            net: Arc::new(Tcp),
            fetcher: Arc::new(fetch::SystemFetcher),
            buckets,
            blocking: Blocking::Threads,
        }
    }
}
