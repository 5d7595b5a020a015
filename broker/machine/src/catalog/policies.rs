//! The cluster's policies and their history.

use std::sync::Arc;

use busbar_proto::policy::PolicySet;

/// The policies in the catalog.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Policies {
    active: Arc<PolicySet>,
}

impl Policies {
    /// The policies in force.
    pub fn active(&self) -> &Arc<PolicySet> {
        &self.active
    }
}
