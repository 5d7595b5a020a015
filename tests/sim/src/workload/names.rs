//! The server names in the clients' configuration. Like DNS names, they stay the same when nodes change addresses.

use std::sync::Arc;

use busbar_client::env::{Dialer, Dialing};
use parking_lot::Mutex;

use super::ClusterView;
use crate::net::Interface;

/// Resolves the names at each dial.
pub(super) struct Names {
    pub(super) cluster_view: Arc<Mutex<ClusterView>>,
    pub(super) interface: Interface,
}

fn name(number: usize) -> String {
    format!("server-{number}:7400")
}

impl Names {
    /// One name for each machine, comma-separated.
    pub(super) fn servers(&self) -> String {
        (0..self.cluster_view.lock().servers.split(',').count()).map(name).collect::<Vec<_>>().join(",")
    }
}

impl Dialer for Names {
    fn dial(&self, address: &str) -> Dialing {
        let view = self.cluster_view.lock();
        let resolved = view.servers.split(',').enumerate().find(|(number, _)| name(*number) == address);
        self.interface.dial(resolved.map_or(address, |(_, resolved)| resolved))
    }
}
