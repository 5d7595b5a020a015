//! `busbar.v1` over gRPC: the servers for clients and for peers, with their limits.

mod acls;
mod admin;
mod admin_read;
mod canaries;
mod convert;
mod data;
mod deliveries;
mod diagnostics;
mod erasures;
mod group_offsets;
mod groups;
mod health;
mod kafka_groups;
mod keys;
mod monitoring;
mod placement;
mod policies;
mod publish;
mod queues;
mod reflection;
mod restores;
mod schedule;
pub mod seed;
mod settings;
mod subscribe;
mod target;
mod topics;
mod traffic;
mod transactions;
pub(crate) mod transport;
mod users;

use std::sync::Arc;

use busbar_broker::{
    service::{Broker, peers::PeerHandler},
    tls::{Port, Tls, Transports},
};
use busbar_env::{Clock, Tasks, net::Listener};
use busbar_peer::DescribeSeedResponse;
use busbar_proto::{
    limits::{BATCH_MESSAGE_BYTES_MAX, MESSAGE_BYTES_MAX},
    v1::{admin_server::AdminServer, broker_server::BrokerServer, groups_server::GroupsServer},
};
use busbar_raft::network::{
    grpc::{PeerService, SeedService},
    server::PeerServer,
};
use tokio::sync::watch;
use tonic::service::Routes;

use super::connection::{
    accept::{self, ClientPort},
    preface::Protocol,
    tracker::{ConnectionLimits, ConnectionTracker},
};
use crate::http::Tunnels;

/// Limits of the peer port. Each node needs two links and an occasional call.
const PEER_LIMITS: ConnectionLimits = ConnectionLimits::new(1024, 64 << 20, 2 * BATCH_MESSAGE_BYTES_MAX);
const PEER_STREAMS_MAX: u32 = 64;

/// Serves clients until the tasks are cancelled. All client listeners of a node share `tracker`.
pub fn serve_clients(
    ports: Vec<ClientPort>,
    broker: Arc<Broker>,
    tls: Arc<Tls>,
    tracker: Arc<ConnectionTracker>,
    tunnels: &Tunnels,
    tasks: &Tasks,
) {
    let streams_max = broker.config().limits.streams_per_connection_max;
    let data = BrokerServer::new(data::DataService::new(broker.clone()))
        .max_decoding_message_size(MESSAGE_BYTES_MAX)
        .max_encoding_message_size(BATCH_MESSAGE_BYTES_MAX);
    let groups = GroupsServer::new(groups::GroupsService::new(broker.clone()))
        .max_decoding_message_size(MESSAGE_BYTES_MAX)
        .max_encoding_message_size(BATCH_MESSAGE_BYTES_MAX);
    let topics = topics::server(broker.clone());
    let monitoring = monitoring::server(broker.clone(), tracker.clone());
    let placement = placement::server(broker.clone());
    let admin = AdminServer::new(admin::AdminService::new(broker.clone()))
        .max_decoding_message_size(1 << 20)
        .max_encoding_message_size(MESSAGE_BYTES_MAX);

    let routes = Routes::new(data)
        .add_service(acls::server(broker.clone()))
        .add_service(groups)
        .add_service(keys::server(broker.clone()))
        .add_service(schedule::server(broker.clone()))
        .add_service(canaries::server(broker.clone()))
        .add_service(group_offsets::server(broker.clone()))
        .add_service(kafka_groups::server(broker.clone()))
        .add_service(deliveries::server(broker.clone()))
        .add_service(queues::server(broker.clone()))
        .add_service(admin)
        .add_service(topics)
        .add_service(users::server(broker.clone()))
        .add_service(restores::server(broker.clone()))
        .add_service(erasures::server(broker.clone()))
        .add_service(settings::server(broker.clone()))
        .add_service(monitoring)
        .add_service(diagnostics::server(broker.clone()))
        .add_service(traffic::server(broker.clone()))
        .add_service(transactions::server(broker.clone()))
        .add_service(placement)
        .add_service(policies::server(broker.clone()))
        .prepare();
    // Probes have no credentials, so the health service comes after the check.
    let routes =
        target::checked(reflection::add_to(routes), broker.clone()).add_service(health::server(broker)).prepare();

    // A tunnel is a connection that an HTTP gateway makes for its caller. Another node's tunnel arrives at the peer
    // port, but gets the services and limits of the client port.
    tunnels.attach(routes.clone().into_axum_router(), tracker.clone(), streams_max, tasks.clone());
    let inner = tasks.clone();
    let serve = move |connection, protocol| {
        let routes = routes.clone();
        let tasks = inner.clone();
        async move {
            match protocol {
                Protocol::Http2 => transport::connection::serve(connection, routes, streams_max, tasks).await,
                _ => tracing::debug!("closing a peer link that connected to the client port"),
            }
        }
    };

    for ClientPort { socket, listener } in ports {
        accept::serve(socket, (Port::Client, listener, tls.clone()), tracker.clone(), tasks, serve.clone());
    }
}

/// Serves the other nodes until the tasks are cancelled. Raft links and gRPC calls share the port; the preface
/// distinguishes them. Returns the end at which the port's tunnels arrive.
pub fn serve_peers(
    listener: Box<dyn Listener>,
    peers: PeerServer<PeerHandler>,
    description: DescribeSeedResponse,
    tls: Arc<Tls>,
    clock: Arc<dyn Clock>,
    tasks: &Tasks,
) -> Tunnels {
    let seed = SeedService::new(watch::channel(description).1);
    let routes = Routes::new(PeerService::new(peers.clone())).add_service(seed).prepare();
    let inner = tasks.clone();
    let tunnels = Tunnels::default();
    let arriving = tunnels.clone();
    let tracker = peer_tracker(&tls, clock, tasks);

    accept::serve(listener, (Port::Peer, None, tls), tracker, tasks, move |connection, protocol| {
        let routes = routes.clone();
        let tasks = inner.clone();
        let peers = peers.clone();
        let tunnels = arriving.clone();
        async move {
            if protocol == Protocol::Tunnel {
                return tunnels.accept(connection).await;
            }
            if protocol == Protocol::Http2 {
                return transport::connection::serve(connection, routes, PEER_STREAMS_MAX, tasks).await;
            }

            // A Raft link counts as one request for its whole life, so that it is not evicted as idle.
            let tracked = connection.tracked().clone();
            let _permit = tracked.try_start_request();
            tokio::select! {
                () = peers.serve(connection, || tracked.record_activity()) => {}
                () = tracked.evicted() => {}
            }
        }
    });
    tunnels
}

fn peer_tracker(tls: &Tls, clock: Arc<dyn Clock>, tasks: &Tasks) -> Arc<ConnectionTracker> {
    let requires_authentication = tls.transports(Port::Peer, None) == Transports::Tls;
    let limits = ConnectionLimits { requires_authentication, allows_slow_messages: true, ..PEER_LIMITS };
    ConnectionTracker::start(limits, clock, tasks)
}
