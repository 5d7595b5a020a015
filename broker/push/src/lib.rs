//! `busbar push`: a member of a consumer group that posts each record to one HTTP service, and settles it by the
//! response. Key order, backoff, the retry budget, the breaker, faults and canaries are those of `busbar-client`.
//!
//! | module | job |
//! |---|---|
//! | `outcome` | what a status means (pure) |
//! | `limiter` | how many requests may be in flight (pure) |
//! | `outage` | whether a failure is the record's or the service's (pure) |
//! | `message` | the headers and the body for a record |
//! | `secrets` | the bearer token and the signatures |
//! | `endpoint` | the URL, and the connections to it |
//! | `sidecar` | the loop that takes, posts and settles records |
//! | `metrics`, `monitor` | the metrics; the port for them and for probes |

mod endpoint;
mod limiter;
mod message;
mod metrics;
mod monitor;
mod outage;
mod outcome;
mod secrets;
mod sidecar;

pub use self::{
    endpoint::Endpoint,
    metrics::Metrics,
    monitor::serve,
    secrets::Secrets,
    sidecar::{Options, Sidecar},
};

/// A setting can't be used. The message quotes no secret.
#[derive(Debug, thiserror::Error)]
#[error("{setting} {problem}")]
pub struct InvalidSetting {
    setting: String,
    problem: String,
}

impl InvalidSetting {
    fn new(setting: impl Into<String>, problem: impl Into<String>) -> Self {
        Self { setting: setting.into(), problem: problem.into() }
    }
}
