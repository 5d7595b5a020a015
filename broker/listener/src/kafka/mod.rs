//! Kafka's protocol, on a port of its own. `busbar_kafka` has the messages; this module translates them into calls of
//! the handlers that gRPC uses, so both protocols share records, rights and limits.
//!
//! | file | contents |
//! |---|---|
//! | `connection` | the loop of one connection |
//! | `inbox`, `outbox` | frames in, and responses out in the order of their requests |
//! | `idle` | how long a connection waits for its client |
//! | `socket` | the connection that `inbox` and `outbox` share |
//! | `minority` | when a node without the catalog's quorum closes a connection |
//! | `request_memory` | what handling a request takes |
//! | `login` | who the connection belongs to |
//! | `sasl` | PLAIN, SCRAM and OAUTHBEARER |
//! | `dispatch` | the table of APIs, and ApiVersions |
//! | `call` | what a handler knows about its request |
//! | `admin` | topics, configs, the cluster and ACLs |
//! | `authorized` | the operations that a response reports as allowed |
//! | `errors` | Kafka's code for each refusal |
//! | `groups` | consumer groups and their offsets |
//! | `share` | share groups, which are queues |
//! | `transactions` | the coordinator's APIs, for producers and operators |
//! | `throttle_time` | how much of a wait for a rate limit is reported |
//! | `topics` | topics, offsets and leader epochs in Kafka's types |
//! | `metadata`, `produce`, `fetch`, `offsets` | the APIs for records |

mod admin;
mod authorized;
mod call;
mod connection;
mod dispatch;
mod errors;
mod fetch;
mod groups;
mod idle;
mod inbox;
mod login;
mod metadata;
mod minority;
mod offsets;
mod outbox;
mod produce;
mod request_memory;
mod sasl;
mod share;
mod socket;
mod throttle_time;
mod topic_list;
mod topics;
mod transactions;

use std::sync::Arc;

pub(crate) use self::admin::configs::native as topic_configs;
use self::call::Call;
use busbar_broker::{
    service::Broker,
    telemetry::LogRateLimiter,
    tls::{Port, Tls},
};
use busbar_env::Tasks;

use super::connection::{
    accept::{self, ClientPort},
    preface::{Connection, Protocol},
    tracker::ConnectionTracker,
};

/// Serves Kafka clients until the tasks are cancelled. All client listeners of a node share `tracker`.
pub fn serve(
    ports: Vec<ClientPort>,
    broker: Arc<Broker>,
    tls: Arc<Tls>,
    tracker: Arc<ConnectionTracker>,
    tasks: &Tasks,
) {
    let fault_log = Arc::new(LogRateLimiter::default());
    let share_sessions = Arc::new(share::Sessions::default());
    let serve = move |connection: Connection, protocol: Protocol| {
        if protocol == Protocol::Other {
            // The connection outlives a cancellation briefly, to send the responses that it owes.
            let served = connection::serve(connection, broker.clone(), share_sessions.clone(), fault_log.clone());
            broker.tasks().spawn_until_done(served);
        } else if let Some(times) = fault_log.note(broker.clock().now()) {
            let peer = connection.tracked().peer();
            tracing::warn!(%peer, times, "closing peer connections to the Kafka port: check their address");
        }
        std::future::ready(())
    };
    for ClientPort { socket, listener } in ports {
        accept::serve(socket, (Port::Kafka, listener, tls.clone()), tracker.clone(), tasks, serve.clone());
    }
}
