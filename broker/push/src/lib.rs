//! `busbar push`: a member of a consumer group that posts each record to one HTTP service, and settles it by the
//! response. Key order, backoff, the retry budget, the breaker, faults and canaries are those of `busbar-client`.
//!
//! | module | job |
//! |---|---|
//! | `outcome` | what a status means (pure) |
//! | `limiter` | how many requests may be in flight (pure) |
//! | `pause` | the pause after a `Retry-After` (pure) |
//! | `lone` | when a record that may crash the service is posted alone |
//! | `judge` | whether a failure is the record's or the service's (pure) |
//! | `message` | the headers and the body for a record |
//! | `secrets` | the bearer token and the signatures |
//! | `endpoint`, `socket` | the URL, and the connections to it; reading a response that comes early |
//! | `poster` | what the client's worker does with a record: posts it, and settles it by the verdict |
//! | `sidecar` | the membership: joins, reports a pause, and stands by while the service is down |
//! | `health` | logs and exports why the member gets no records |
//! | `metrics`, `monitor` | the metrics; the port for them and for probes |

mod endpoint;
mod health;
mod judge;
mod limiter;
mod lone;
mod message;
mod metrics;
mod monitor;
mod outcome;
#[cfg(test)]
mod overload_tests;
mod pause;
mod poster;
mod secrets;
mod sidecar;
mod socket;

pub use self::{
    endpoint::Endpoint,
    message::ContentMode,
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
