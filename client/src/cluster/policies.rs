//! The policies that a client runs. Producers and consumers read them here and watch for changes.

use std::sync::Arc;

use busbar_proto::{
    ANONYMOUS,
    policy::{PolicySet, Scope},
};
use tokio::sync::watch;

/// The last good policies from the cluster, and the principal that they are matched against.
#[derive(Clone, Debug)]
pub(crate) struct ClientPolicies {
    pub(crate) set: Arc<PolicySet>,
    pub(crate) principal: Arc<str>,
}

impl ClientPolicies {
    /// The scope of this client's producer or consumer of `topic`.
    pub(crate) fn scope<'a>(&'a self, topic: &'a str, group: Option<&'a str>) -> Scope<'a> {
        Scope::new(topic, &self.principal, group)
    }
}

/// Holds the current [`ClientPolicies`].
#[derive(Debug)]
pub(crate) struct PolicyStore {
    current: watch::Sender<ClientPolicies>,
}

impl Default for PolicyStore {
    fn default() -> Self {
        Self { current: watch::Sender::new(ClientPolicies { set: Arc::default(), principal: ANONYMOUS.into() }) }
    }
}

impl PolicyStore {
    /// The current policies, and each change.
    pub(crate) fn watch(&self) -> watch::Receiver<ClientPolicies> {
        self.current.subscribe()
    }

    pub(crate) fn replace(&self, policies: ClientPolicies) {
        self.current.send_replace(policies);
    }
}
