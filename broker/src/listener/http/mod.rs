//! The HTTP port (`listen.http_address`), for probes and scrapes. It starts before the node and stops after it, so that
//! `/livez` responds during a long recovery and during the shutdown.
//!
//! | file | contents |
//! |---|---|
//! | `routes` | the paths and their responses |
//! | `transport` | one HTTP/1.1 connection, with its limits |

mod routes;
#[cfg(test)]
mod tests;
mod transport;

use std::{io, sync::Arc};

use super::connection::{
    accept,
    tracker::{ConnectionLimits, ConnectionTracker},
};
use crate::{
    config::HostPort,
    env::{Env, Tasks},
    service::Broker,
    tls::{Port, Tls},
};
use routes::Endpoints;

/// The connections fit into the file descriptors that a node keeps for its own use. They reserve no memory: request
/// bodies are not read, and a connection holds one response at a time.
const LIMITS: ConnectionLimits = ConnectionLimits::new(64, 0, 0);

/// Serves the HTTP port until it is dropped.
pub struct HttpServer {
    address: String,
    endpoints: Arc<Endpoints>,
    tasks: Tasks,
}

impl HttpServer {
    /// Starts to listen. Until [`HttpServer::attach`], the node is reported as starting.
    ///
    /// # Errors
    /// The address can't be bound.
    pub fn start(address: &HostPort, env: &Env, tls: Arc<Tls>) -> io::Result<Self> {
        let listener = accept::bind(&*env.net, &address.to_string(), "HTTP")?;
        let address = listener.address()?;
        let tasks = Tasks::with_blocking(env.blocking);
        let endpoints = Arc::new(Endpoints::new(tasks.clone(), env.clock.unix_ms(), tls.mode()));
        let router = routes::router(endpoints.clone());
        let tracker = ConnectionTracker::new(LIMITS, env.clock.clone());
        let serve = move |connection, _| transport::serve(connection, router.clone());
        accept::serve(listener, (Port::Http, tls), tracker, &tasks, serve);
        Ok(Self { address, endpoints, tasks })
    }

    /// Reports on this node from now on.
    pub fn attach(&self, broker: Arc<Broker>) {
        broker.monitoring.traffic.set_http_address(&self.address);
        self.endpoints.attach(broker);
    }

    /// The address that the port is bound to.
    pub fn address(&self) -> &str {
        &self.address
    }
}

impl Drop for HttpServer {
    fn drop(&mut self) {
        self.tasks.cancel();
    }
}
