//! Tests without a cluster: [`TestRecord`] for one handler, and [`TestBroker`] for an application's whole flow.

mod broker;
// The client's own tests use the rest.
#[allow(dead_code, unused_imports)]
mod fake;
mod record;

pub use self::{broker::TestBroker, record::TestRecord};
use crate::env;
