//! Policies: settings that are declared on the cluster, and that clients and brokers enforce. `docs/guides/POLICIES.md`
//! is the manual.
//!
//! These types ignore unknown fields, so that an older client can read a newer document. The broker rejects unknown
//! fields when a document is applied.

mod canary;
mod document;
mod fault;
pub mod limits;
mod pause;
mod rate_limit;
mod redelivery;
mod resilience;
mod routing;
mod set;
mod split_table;
mod storage_quota;
mod units;

pub use canary::Canary;
pub use document::{Policy, UnreadablePolicy};
pub use fault::{Fault, FaultTarget};
pub use rate_limit::{LimitKey, RateLimit};
pub use redelivery::Redelivery;
pub use resilience::{Breaker, Retries, Timeouts};
pub use routing::{Shadow, Split};
pub use set::{ActivePolicy, PolicyRef, PolicySet, Scope};
pub use split_table::SplitTable;
pub use storage_quota::StorageQuota;
pub use units::{Percent, Period};

/// Stands for the target of a split or shadow in the document of a client that may not see that topic. No topic can
/// have this name.
pub const HIDDEN_TOPIC: &str = "(hidden)";
