//! Tunnels: client connections that a node's gateway makes for an HTTP caller (decision 0041). They arrive on the peer
//! port, or in memory, and start with the caller's address and credentials:
//!
//! ```text
//!  "BUSBAR/T" | length u32 | Origin, as JSON | gRPC or HTTP/1.1, as a client would send it
//! ```
//! From then on a tunnel is a connection of that caller: it takes a client's slot, and each request is authenticated,
//! authorized, audited and limited. Only the address and the names in the certificate are taken on the peer's word.

use std::{
    io,
    sync::{Arc, OnceLock},
    time::Duration,
};

use arc_swap::ArcSwapOption;
use axum::{
    Router,
    extract::Request,
    http::{HeaderValue, header::AUTHORIZATION},
};
use busbar_broker::{
    service::ClientProtocol,
    tls::{ClientCertificate, ConnectionSecurity},
};
use busbar_env::{Tasks, net::Stream};
use serde::{Deserialize, Serialize};
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tower::ServiceExt as _;

use super::transport;
use crate::{
    connection::{
        preface::{Connection, TUNNEL},
        tracker::ConnectionTracker,
    },
    grpc,
};

const ORIGIN_BYTES_MAX: u32 = 64 << 10;
const ORIGIN_TIMEOUT: Duration = Duration::from_secs(10);
/// An idle tunnel takes a client's slot, and has no proxy to outlast.
const HTTP_IDLE_TIMEOUT: Duration = Duration::from_secs(10);

/// What a tunnel carries.
#[derive(Clone, Copy, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub(super) enum Carries {
    Grpc,
    /// Requests for the other node's gateway.
    Http,
}

/// The caller behind a tunnel. It is not `Debug`, because it may hold a token.
#[derive(Clone, Serialize, Deserialize)]
pub(super) struct Origin {
    pub(super) carries: Carries,
    pub(super) address: String,
    pub(super) is_encrypted: bool,
    /// The value of the header `authorization`.
    pub(super) authorization: Option<String>,
    /// The name and the expiry of the certificate that the other node has verified.
    pub(super) certificate: Option<(String, i64)>,
    /// That certificate's subject.
    pub(super) subject: Option<String>,
}

impl Origin {
    /// Opens a tunnel on a new connection to a peer port.
    pub(super) async fn write(&self, stream: &mut Stream) -> io::Result<()> {
        let json = serde_json::to_vec(self)?;
        stream.write_all(&[&TUNNEL[..], &(json.len() as u32).to_be_bytes(), &json].concat()).await?;
        stream.flush().await
    }

    async fn read(stream: &mut Connection) -> io::Result<Self> {
        let length = stream.read_u32().await?;
        if length > ORIGIN_BYTES_MAX {
            return Err(io::Error::other(format!("its origin has {length} bytes")));
        }
        let mut json = Vec::new();
        stream.take(length.into()).read_to_end(&mut json).await?;
        // The parser's message could quote the token.
        serde_json::from_slice(&json).map_err(|_| io::Error::other("its origin is malformed"))
    }
}

/// The end at which tunnels arrive. Until the node serves clients, arriving tunnels are closed.
#[derive(Clone, Default)]
pub struct Tunnels {
    clients: Arc<OnceLock<Clients>>,
    gateway: Arc<ArcSwapOption<Router>>,
}

struct Clients {
    services: Router,
    tracker: Arc<ConnectionTracker>,
    streams_max: u32,
    tasks: Tasks,
}

impl Tunnels {
    /// Serves tunnels like connections to the client port from now on.
    pub(crate) fn attach(&self, services: Router, tracker: Arc<ConnectionTracker>, streams_max: u32, tasks: Tasks) {
        drop(self.clients.set(Clients { services, tracker, streams_max, tasks }));
    }

    pub(super) fn attach_gateway(&self, gateway: Router) {
        self.gateway.store(Some(Arc::new(gateway)));
    }

    /// Drops the gateway. The gateway holds the node and these tunnels, so without this the node's state store would
    /// never be closed.
    pub fn detach_gateway(&self) {
        self.gateway.store(None);
    }

    /// Serves a connection to the peer port that has sent the tunnel's preface. It gives up its slot there, so that
    /// tunnels never keep out the links between nodes.
    pub(crate) async fn accept(self, mut connection: Connection) {
        match tokio::time::timeout(ORIGIN_TIMEOUT, Origin::read(&mut connection)).await {
            Ok(Ok(origin)) => self.serve(origin, connection.into_stream()).await,
            Ok(Err(error)) => tracing::debug!(%error, "closing a tunnel"),
            Err(_) => tracing::debug!("closing a tunnel that names no origin"),
        }
    }

    pub(super) async fn serve(self, origin: Origin, stream: Stream) {
        let Origin { carries, address, is_encrypted, authorization, certificate, subject } = origin;
        let Some(Clients { services, tracker, streams_max, tasks }) = self.clients.get() else { return };
        let Ok(authorization) = authorization.map(HeaderValue::try_from).transpose() else { return };
        let Some(permit) = tracker.admit(&address).await else { return };

        let client_certificate = certificate.map(|(name, expires_at_ms)| ClientCertificate {
            name: name.into(),
            subject: subject.map(Arc::from),
            expires_at_ms,
        });
        // The gateway finds nodes by their default addresses.
        let security = ConnectionSecurity { is_encrypted, client_certificate, listener: None };
        let connection = Connection::new(stream, security, permit);

        let gateway = self.gateway.load_full();
        match (carries, gateway.as_deref()) {
            (Carries::Grpc, _) => {
                let routes = as_caller(services.clone(), authorization).into();
                grpc::transport::connection::serve(connection, routes, *streams_max, tasks.clone()).await;
            }
            (Carries::Http, Some(gateway)) => {
                let gateway = as_caller(gateway.clone(), authorization);
                transport::serve(connection, HTTP_IDLE_TIMEOUT, &move |_: &str| gateway.clone()).await;
            }
            (Carries::Http, None) => {}
        }
    }
}

/// Gives each request the caller's token, and marks it as one that a gateway makes.
fn as_caller(inner: Router, mut authorization: Option<HeaderValue>) -> Router {
    authorization.iter_mut().for_each(|value| value.set_sensitive(true));
    Router::new().fallback_service(inner.map_request(move |mut request: Request| {
        request.extensions_mut().insert(ClientProtocol::Http);
        if let Some(authorization) = &authorization {
            request.headers_mut().insert(AUTHORIZATION, authorization.clone());
        }
        request
    }))
}
