//! `busbar.v1` over gRPC: the servers for clients and for peers, with their limits.

mod admin;
mod data;
mod groups;
mod publish;
mod shelf;
mod subscribe;
pub(crate) mod transport;

use std::sync::Arc;

use busbar_proto::{
    limits::MESSAGE_BYTES_MAX,
    v1::{admin_server::AdminServer, broker_server::BrokerServer, groups_server::GroupsServer},
};
use tonic::service::Routes;

use super::connection::{
    accept::{self, Protocol},
    tracker::{ConnectionLimits, ConnectionTracker},
};
use crate::{
    env::{Clock, Tasks, net::Listener},
    raft::network::{
        grpc::{PeerHooks, PeerService},
        server::PeerServer,
    },
    service::Broker,
};

/// What the other nodes may have open: two links each, and a call now and then.
const PEER_CAPS: ConnectionLimits =
    ConnectionLimits { places: 1024, unfinished_bytes: 64 << 20, untaken_bytes: 64 << 20 };
const PEER_STREAMS_MAX: u32 = 64;

/// Serves clients until the tasks are cancelled.
pub fn serve_clients(listener: Box<dyn Listener>, broker: Arc<Broker>, tasks: &Tasks) {
    let limits = &broker.config().limits;
    let streams_max = limits.streams_per_connection_max;
    let caps = ConnectionLimits {
        places: limits.connections_max as usize,
        unfinished_bytes: limits.unfinished_bytes.as_usize(),
        untaken_bytes: limits.untaken_bytes.as_usize(),
    };
    let tracker = ConnectionTracker::new(caps, broker.clock().clone());
    let data = BrokerServer::new(data::DataService::new(broker.clone()))
        .max_decoding_message_size(MESSAGE_BYTES_MAX)
        .max_encoding_message_size(MESSAGE_BYTES_MAX);
    let groups = GroupsServer::new(groups::GroupsService::new(broker.clone()))
        .max_decoding_message_size(MESSAGE_BYTES_MAX)
        .max_encoding_message_size(MESSAGE_BYTES_MAX);
    let admin = AdminServer::new(admin::AdminService::new(broker))
        .max_decoding_message_size(1 << 20)
        .max_encoding_message_size(MESSAGE_BYTES_MAX);
    let routes = Routes::new(data).add_service(groups).add_service(admin).prepare();
    let inner = tasks.clone();
    accept::each(listener, tracker, tasks, move |connection, protocol| {
        let (routes, tasks) = (routes.clone(), inner.clone());
        async move {
            match protocol {
                Protocol::Http2 => transport::connection::serve(connection, routes, streams_max, tasks).await,
                Protocol::Frames => tracing::debug!("closing a node's link on the clients' port"),
            }
        }
    });
}

/// Serves the other nodes until the tasks are cancelled: links as they are, the rest by gRPC. They share the port, told
/// apart by their greeting.
pub fn serve_peers<H: PeerHooks>(
    listener: Box<dyn Listener>,
    peers: PeerServer<H>,
    clock: Arc<dyn Clock>,
    tasks: &Tasks,
) {
    let routes = Routes::new(PeerService::new(peers.clone())).prepare();
    let inner = tasks.clone();
    accept::each(listener, ConnectionTracker::new(PEER_CAPS, clock), tasks, move |connection, protocol| {
        let (routes, tasks, peers) = (routes.clone(), inner.clone(), peers.clone());
        async move {
            if protocol == Protocol::Http2 {
                return transport::connection::serve(connection, routes, PEER_STREAMS_MAX, tasks).await;
            }
            let tracked = connection.tracked().clone();
            let _visit = tracked.visit();
            tokio::select! {
                () = peers.serve(connection, || tracked.record_activity()) => {}
                () = tracked.evicted() => {}
            }
        }
    });
}
