//! What a node records about itself. `service::monitoring` decides what is exported.
//!
//! | file | contents |
//! |---|---|
//! | `metrics` | the counters that requests update, for the node and for each topic |
//! | `histogram` | a lock-free histogram of durations |
//! | `exposition` | the samples of one scrape, and their text for Prometheus |
//! | `process` | the CPU time, memory and files of the process |
//! | `log_limit` | rate limiting for log messages |

pub(crate) mod exposition;
pub(crate) mod histogram;
mod log_limit;
pub(crate) mod metrics;
pub(crate) mod process;

pub use log_limit::LogRateLimiter;
pub use metrics::{Metrics, PartitionMetrics};

/// The version of this build.
pub(crate) const VERSION: &str = env!("CARGO_PKG_VERSION");
