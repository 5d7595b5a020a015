//! The nodes and the network between them and their clients. A node is a tonic server behind links that it can break or
//! freeze.
//!
//! ```text
//!  client <-- in memory, or TCP --> link <-- in memory --> server
//! ```

use std::{convert::Infallible, future::ready, io, sync::Arc, time::Duration};

use busbar_proto::{
    limits,
    ops::{
        acls_server::AclsServer, canaries_server::CanariesServer, deliveries_server::DeliveriesServer,
        group_offsets_server::GroupOffsetsServer, placement_server::PlacementServer, policies_server::PoliciesServer,
        queues_server::QueuesServer, topics_server::TopicsServer, transactions_server::TransactionsServer,
    },
    v1::{
        admin_server::AdminServer, broker_server::BrokerServer, groups_server::GroupsServer, keys_server::KeysServer,
        schedule_server::ScheduleServer,
    },
};
use futures::StreamExt as _;
use tokio::{
    io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt, DuplexStream, duplex, split},
    sync::{mpsc, watch},
};
use tokio_stream::wrappers::ReceiverStream;
use tonic::transport::Server;

use super::{
    Shared,
    env::{Connection, Dialer, Dialing},
    service::Service,
};

const BUFFER_BYTES: usize = 256 << 10;
/// The connections that wait for a server.
const BACKLOG: usize = 4096;

pub(crate) struct Network {
    /// Indexed by node id - 1.
    pub(crate) nodes: Vec<Node>,
    pub(super) latency: Duration,
}

impl Dialer for Network {
    fn dial(&self, address: &str) -> Dialing {
        let running = self.nodes.iter().find(|node| node.address == address && !*node.down.borrow());
        let connection = running.map(|node| {
            let (client, link) = duplex(BUFFER_BYTES);
            node.accept(link, self.latency);
            Box::new(client) as Box<dyn Connection>
        });
        Box::pin(ready(connection.ok_or_else(|| io::ErrorKind::ConnectionRefused.into())))
    }
}

pub(crate) struct Node {
    pub(crate) address: String,
    shared: Arc<Shared>,
    server: mpsc::Sender<DuplexStream>,
    /// A change breaks all connections. While it is set, new ones are refused.
    pub(crate) down: watch::Sender<bool>,
    /// Like SIGSTOP: connections stay open and new ones are accepted, but no bytes move.
    pub(crate) frozen: watch::Sender<bool>,
}

impl Node {
    pub(crate) fn start(id: u64, address: String, shared: Arc<Shared>) -> Self {
        let service = Service { node: id, shared: shared.clone() };
        let broker = BrokerServer::new(service.clone()).max_decoding_message_size(limits::BATCH_MESSAGE_BYTES_MAX);

        // Use the broker's window sizes. A batch larger than the window would need many round trips.
        let windows = Server::builder().initial_stream_window_size(8 << 20).initial_connection_window_size(16 << 20);
        let checked = shared.clone();
        let serve = windows
            .layer(tower::layer::layer_fn(move |routes: tonic::service::Routes| {
                let shared = checked.clone();
                tower::service_fn(move |request| super::access::check(id, shared.clone(), routes.clone(), request))
            }))
            .add_service(broker)
            .add_service(KeysServer::new(service.clone()).max_decoding_message_size(limits::BATCH_MESSAGE_BYTES_MAX))
            .add_service(ScheduleServer::new(service.clone()))
            .add_service(DeliveriesServer::new(service.clone()))
            .add_service(TopicsServer::new(service.clone()))
            .add_service(TransactionsServer::new(service.clone()))
            .add_service(PoliciesServer::new(service.clone()))
            .add_service(QueuesServer::new(service.clone()))
            .add_service(PlacementServer::new(service.clone()))
            .add_service(GroupOffsetsServer::new(service.clone()))
            .add_service(AclsServer::new(service.clone()))
            .add_service(CanariesServer::new(service.clone()))
            .add_service(AdminServer::new(service.clone()))
            .add_service(GroupsServer::new(service).max_decoding_message_size(limits::MESSAGE_BYTES_MAX));
        let (server, accepted) = mpsc::channel(BACKLOG);
        let incoming = ReceiverStream::new(accepted).map(Ok::<_, Infallible>);
        tokio::spawn(serve.serve_with_incoming(incoming));
        Self { address, shared, server, down: watch::Sender::new(false), frozen: watch::Sender::new(false) }
    }

    /// Links a client's connection to the server, until either side closes it, the node is killed or a disconnect is
    /// scripted.
    pub(crate) fn accept(&self, client: impl Connection + 'static, latency: Duration) {
        let (link, server) = duplex(BUFFER_BYTES);
        // If the server is gone or busy, the client finds its connection closed.
        self.server.try_send(server).ok();
        let mut down = self.down.subscribe();
        let mut disconnect = self.shared.disconnect.subscribe();
        let frozen = self.frozen.subscribe();

        tokio::spawn(async move {
            let (from_client, to_client) = split(client);
            let (from_server, to_server) = split(link);
            tokio::select! {
                biased;
                _ = down.changed() => {}
                _ = disconnect.changed() => {}
                () = copy(from_client, to_server, latency, frozen.clone()) => {}
                () = copy(from_server, to_client, latency, frozen) => {}
            }
        });
    }
}

/// Copies until either side closes. While frozen it writes nothing, not even bytes that it has already read.
async fn copy(
    mut from: impl AsyncRead + Unpin,
    mut to: impl AsyncWrite + Unpin,
    latency: Duration,
    mut frozen: watch::Receiver<bool>,
) {
    let mut buffer = vec![0; BUFFER_BYTES];
    while let Ok(count @ 1..) = from.read(&mut buffer).await {
        if !latency.is_zero() {
            tokio::time::sleep(latency).await;
        }

        if frozen.wait_for(|frozen| !frozen).await.is_err() || to.write_all(&buffer[..count]).await.is_err() {
            return;
        }
    }
}
