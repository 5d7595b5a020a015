//! A fake cluster that serves the clients' protocol from memory. It is the [`TestBroker`](super::TestBroker) of
//! applications, and the client's own tests include this source to script faults and to kill nodes. So it names nothing of
//! the client but `env`, which its parent module supplies.
//!
//! | module | job |
//! |---|---|
//! | `state`, `log`, `faults`, `clock` | what the nodes share |
//! | `node`, `access` | servers and their connections; the checks around each call |
//! | `service`, `publish`, `subscribe` | metadata and records |
//! | `keys` | reads by key and conditional publishes |
//! | `schedule`, `deliveries` | the index of due times; the search for erased records |
//! | `admin`, `growth`, `racks`, `policies` | topics and the cluster |
//! | `groups`, `members` | assignments and commits; the members' calls |
//! | `queues`, `leases`, `queue_settings` | the calls of queues; one partition of a queue; its settings |
//! | `matching`, `replays` | the topics that patterns match; replay topics |
//! | `transactions` | their coordinator |
//! | `timeouts` | ends sessions and transactions |
//!
//! Invariants: every acknowledged record is in the log. A partition has one log, whichever node leads it.

mod access;
mod admin;
mod clock;
mod deliveries;
mod faults;
mod groups;
mod growth;
mod keys;
mod leases;
mod log;
mod matching;
mod members;
mod node;
mod policies;
mod publish;
mod queue_settings;
mod queues;
mod racks;
mod replays;
mod schedule;
mod service;
mod state;
mod subscribe;
mod timeouts;
mod transactions;

use std::{sync::Arc, time::Duration};

pub(crate) use self::{
    clock::Clock,
    faults::{PublishFault, SubscribeFault},
    groups::Group,
    log::Log,
    node::{Network, Node},
    state::{Partition, Shared, State},
};
use super::env::{self, Env, SeededEntropy};

/// The name that the cluster reports.
const NAME: &str = "in-memory";

/// A fake cluster. The nodes run until the cluster and its clients are dropped.
pub(crate) struct Cluster {
    pub(crate) shared: Arc<Shared>,
    pub(crate) network: Arc<Network>,
    entropy: Arc<SeededEntropy>,
}

impl Cluster {
    /// Starts a node for each address, which only names it. `latency` is the one-way delay of a connection.
    pub(crate) fn new(addresses: Vec<String>, clock: Clock, latency: Duration) -> Self {
        let shared = Arc::new(Shared::new(addresses.clone(), clock));
        let nodes = (1..).zip(addresses).map(|(id, address)| Node::start(id, address, shared.clone())).collect();
        Self { shared, network: Arc::new(Network { nodes, latency }), entropy: Arc::new(SeededEntropy::new(0)) }
    }

    /// From now on sessions and transactions time out, as on a broker.
    pub(crate) fn start_timeouts(&self) {
        tokio::spawn(timeouts::run(Arc::downgrade(&self.shared), self.shared.changes.subscribe()));
    }

    pub(crate) fn servers(&self) -> String {
        self.shared.state.lock().addresses.join(",")
    }

    /// The network, seeded randomness and clock for a client whose wall clock is this far ahead.
    pub(crate) fn env(&self, ahead_ms: i64) -> Env {
        let clock = self.shared.state.lock().clock.ahead(ahead_ms);
        Env::new(Arc::new(clock), self.entropy.clone()).with_dialer(self.network.clone())
    }
}
