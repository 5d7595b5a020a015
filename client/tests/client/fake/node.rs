//! One node: a tonic server behind a TCP forwarder that can break or freeze its connections.

use std::{net::SocketAddr, sync::Arc};

use busbar_proto::{
    limits,
    ops::{policies_server::PoliciesServer, topics_server::TopicsServer},
    v1::{admin_server::AdminServer, broker_server::BrokerServer, groups_server::GroupsServer},
};
use tokio::{
    io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt},
    net::{TcpListener, TcpStream},
    sync::watch,
    task::JoinHandle,
};
use tokio_stream::wrappers::TcpListenerStream;
use tonic::transport::Server;

use super::{Shared, service::Service};

pub(crate) struct Node {
    public: SocketAddr,
    inner: SocketAddr,
    shared: Arc<Shared>,
    forwarder: Option<JoinHandle<()>>,
    frozen: watch::Sender<bool>,
    _server: JoinHandle<()>,
}

impl Node {
    pub(crate) async fn start(id: u64, shared: Arc<Shared>) -> Self {
        let listener = TcpListener::bind("127.0.0.1:0").await.expect("a loopback port");
        let inner = listener.local_addr().expect("a bound port");
        let service = Service { node: id, shared: shared.clone() };
        let broker = BrokerServer::new(service.clone())
            .max_decoding_message_size(limits::MESSAGE_BYTES_MAX)
            .max_encoding_message_size(limits::MESSAGE_BYTES_MAX);
        // Use the broker's window sizes. A batch larger than the window would need many round trips.
        let windows = Server::builder().initial_stream_window_size(8 << 20).initial_connection_window_size(16 << 20);
        let checked = shared.clone();
        let serve = windows
            .layer(tower::layer::layer_fn(move |routes: tonic::service::Routes| {
                let shared = checked.clone();
                tower::service_fn(move |request| super::access::check(shared.clone(), routes.clone(), request))
            }))
            .add_service(broker)
            .add_service(TopicsServer::new(service.clone()))
            .add_service(PoliciesServer::new(service.clone()))
            .add_service(AdminServer::new(service.clone()))
            .add_service(GroupsServer::new(service).max_decoding_message_size(limits::MESSAGE_BYTES_MAX));
        let server = tokio::spawn(async move {
            serve.serve_with_incoming(TcpListenerStream::new(listener)).await.expect("the server runs");
        });
        let public = TcpListener::bind("127.0.0.1:0").await.expect("a loopback port");
        let address = public.local_addr().expect("a bound port");
        let frozen = watch::Sender::new(false);
        let forwarder = tokio::spawn(forward(public, inner, shared.clone(), frozen.subscribe()));
        Self { public: address, inner, shared, forwarder: Some(forwarder), frozen, _server: server }
    }

    pub(crate) fn address(&self) -> String {
        self.public.to_string()
    }

    pub(crate) async fn kill(&mut self) {
        if let Some(forwarder) = self.forwarder.take() {
            forwarder.abort();
            forwarder.await.expect_err("it ends by being aborted");
        }
    }

    pub(crate) async fn restart(&mut self) {
        assert!(self.forwarder.is_none(), "the node is running");
        let public = TcpListener::bind(self.public).await.expect("its port is free");
        self.forwarder = Some(tokio::spawn(forward(public, self.inner, self.shared.clone(), self.frozen.subscribe())));
    }

    /// Acts like SIGSTOP: connections stay open and new ones are accepted, but no bytes move.
    pub(crate) fn freeze(&self, frozen: bool) {
        self.frozen.send_replace(frozen);
    }
}

/// Forwards connections until it is aborted. Each disconnect breaks the current ones.
async fn forward(public: TcpListener, inner: SocketAddr, shared: Arc<Shared>, frozen: watch::Receiver<bool>) {
    let mut disconnect = shared.disconnect.subscribe();
    let mut connections = tokio::task::JoinSet::new();
    loop {
        tokio::select! {
            accepted = public.accept() => {
                let (client, _) = accepted.expect("a connection");
                let frozen = frozen.clone();
                connections.spawn(async move {
                    let Ok(server) = TcpStream::connect(inner).await else { return };
                    // Otherwise each response waits for the peer's delayed ACK.
                    client.set_nodelay(true).and_then(|()| server.set_nodelay(true)).ok();
                    let ((from_client, to_client), (from_server, to_server)) = (client.into_split(), server.into_split());
                    // The connection closes when either side closes.
                    tokio::select! {
                        () = copy(from_client, to_server, frozen.clone()) => {}
                        () = copy(from_server, to_client, frozen) => {}
                    }
                });
            }
            _ = disconnect.changed() => connections.abort_all(),
        }
    }
}

/// Copies until either side closes. While frozen it writes nothing, not even bytes that it has already read.
async fn copy(mut from: impl AsyncRead + Unpin, mut to: impl AsyncWrite + Unpin, mut frozen: watch::Receiver<bool>) {
    let mut buffer = vec![0; 256 << 10];
    while let Ok(count @ 1..) = from.read(&mut buffer).await {
        if frozen.wait_for(|frozen| !frozen).await.is_err() || to.write_all(&buffer[..count]).await.is_err() {
            return;
        }
    }
}
