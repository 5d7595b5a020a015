//! The state that all requests share.

use std::{
    ops::Deref,
    sync::{Arc, Weak},
    time::Duration,
};

use crate::{
    backend::{Backend, IdentityKey},
    body::BodyBudget,
    cache::Cache,
    caller::Session,
};

/// Callers that have a client at one time. Each client has two or three connections to each node.
const SESSIONS_MAX: usize = 256;
/// A client or producer that is unused for this long is closed.
pub(crate) const IDLE_MAX: Duration = Duration::from_secs(60);
const SWEEP_INTERVAL: Duration = Duration::from_secs(5);

/// The gateway's settings.
#[derive(Clone, Debug, Default)]
pub struct Options {
    /// Host names under which a browser may use the gateway, beside IP addresses and `localhost`. `*` allows any.
    pub browser_hosts: Vec<String>,
}

/// The state of all handlers. Cheap to clone.
#[derive(Clone)]
pub(crate) struct Gateway(Arc<Shared>);

pub(crate) struct Shared {
    pub(crate) backend: Box<dyn Backend>,
    pub(crate) options: Options,
    pub(crate) sessions: Cache<IdentityKey, Session>,
    pub(crate) bodies: BodyBudget,
}

impl Gateway {
    pub(crate) fn start(backend: Box<dyn Backend>, options: Options) -> Self {
        let sessions = Cache::new("callers", SESSIONS_MAX);
        let shared = Arc::new(Shared { backend, options, sessions, bodies: BodyBudget::default() });
        tokio::spawn(sweep(Arc::downgrade(&shared)));
        Self(shared)
    }
}

impl Deref for Gateway {
    type Target = Shared;

    fn deref(&self) -> &Shared {
        &self.0
    }
}

/// Closes what is idle, until the gateway is dropped.
async fn sweep(shared: Weak<Shared>) {
    loop {
        tokio::time::sleep(SWEEP_INTERVAL).await;
        let Some(shared) = shared.upgrade() else { return };
        shared.sessions.evict_idle(IDLE_MAX);
    }
}
