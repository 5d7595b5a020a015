//! What a node records about itself. `service::monitoring` decides what is exported.
//!
//! | file | contents |
//! |---|---|
//! | `metrics` | the counters that requests update, for the node and for each topic |
//! | `accounts` | the records and bytes of each principal, and the last read of each topic |
//! | `histogram` | a lock-free histogram of durations |
//! | `exposition` | the samples of one scrape, and their text for Prometheus |
//! | `process` | the CPU time, memory and files of the process |

pub(crate) mod accounts;
pub mod exposition;
mod group_rates;
pub(crate) mod histogram;
pub mod metrics;
pub mod process;

pub use busbar_env::util::log_limit::LogRateLimiter;
pub use metrics::{Metrics, PartitionMetrics};

/// The version of this build.
pub const VERSION: &str = env!("CARGO_PKG_VERSION");
