//! The peer port of a node that has no id yet. It tells other empty nodes so, and notes the members that connect.
//!
//! Empty nodes found a new cluster together, and each is named among the founders by its ticket. A node that a member
//! of an existing cluster contacts must join that cluster instead, so the node withdraws its ticket.

use std::{
    collections::{BTreeMap, BTreeSet},
    io,
    sync::Arc,
    time::{Duration, Instant},
};

use busbar_broker::{
    data_dir::Founder,
    tls::{Port, Tls},
};
use busbar_env::{
    Clock, Tasks,
    net::{Listener, Stream},
};
use busbar_machine::catalog::ADDRESS_BYTES_MAX;
use busbar_peer::{DescribeSeedResponse, Frame, describe_seed_response as wire, frame::Body};
use busbar_raft::network::{frames::Incoming, grpc::SeedService};
use futures::future::BoxFuture;
use parking_lot::Mutex;
use tokio::sync::watch;
use tonic::service::Routes;

use super::{PEER_STREAMS_MAX, peer_tracker, transport};
use crate::connection::{accept, preface::Protocol};

/// How long a link has to send its hello, and the tasks to end.
const TIMEOUT: Duration = Duration::from_secs(5);
/// The ticket of a node that founds no cluster.
const NO_TICKET: u64 = 0;
/// One member is enough to join through.
const MEMBERS_MAX: usize = 8;
/// Much longer than a member waits before it connects again.
const MEMBER_REMEMBERED_FOR: Duration = Duration::from_secs(15);

/// Serves the peer port until [`Self::stop`].
pub struct EmptyNodeServer {
    listener: SharedListener,
    description: watch::Sender<DescribeSeedResponse>,
    /// When each member last connected.
    members: Arc<Mutex<BTreeMap<String, Instant>>>,
    clock: Arc<dyn Clock>,
    tasks: Tasks,
}

impl EmptyNodeServer {
    /// Starts to respond with `description`.
    pub fn start(
        listener: Box<dyn Listener>,
        description: DescribeSeedResponse,
        tls: Arc<Tls>,
        clock: Arc<dyn Clock>,
        tasks: &Tasks,
    ) -> Self {
        let listener = SharedListener::new(listener);
        let cluster = description.cluster.clone();
        let tasks = tasks.child();
        let description = watch::Sender::new(description);
        let members = Arc::new(Mutex::new(BTreeMap::new()));

        let routes = Routes::new(SeedService::new(description.subscribe())).prepare();
        let tracker = peer_tracker(&tls, clock.clone(), &tasks);
        let shared = (routes, tasks.clone(), members.clone(), cluster, clock.clone(), description.clone());
        accept::serve(
            Box::new(listener.clone()),
            (Port::Peer, None, tls),
            tracker,
            &tasks,
            move |connection, protocol| {
                let (routes, tasks, members, cluster, clock, description) = shared.clone();
                async move {
                    if protocol == Protocol::Http2 {
                        return transport::connection::serve(connection, routes, PEER_STREAMS_MAX, tasks).await;
                    }

                    // Any other connection may be a member's Raft link. Only its hello is read.
                    let first = tokio::time::timeout(TIMEOUT, Incoming::untrusted(connection).next()).await;
                    let Ok(Ok(Some(Frame { body: Some(Body::Hello(hello)), .. }))) = first else { return };

                    // `incarnation` is the cluster's id, which is empty until the sender knows of a founded cluster.
                    let is_member = hello.cluster == cluster && !hello.incarnation.is_empty();
                    let mut members = members.lock();
                    let address = hello.peer_address;
                    let has_room = members.len() < MEMBERS_MAX || members.contains_key(&address);
                    let has_valid_address = (1..=ADDRESS_BYTES_MAX).contains(&address.len());
                    if is_member && has_room && has_valid_address {
                        members.insert(address, clock.now());
                        description.send_modify(|description| description.ticket = NO_TICKET);
                    }
                }
            },
        );

        Self { listener, description, members, clock, tasks }
    }

    /// Sets the ticket in the responses. With 0, no cluster is founded with this node. The ticket stays 0 while there
    /// are [`Self::members`].
    pub fn set_ticket(&self, ticket: u64) {
        let members = self.members.lock();
        self.description
            .send_modify(|description| description.ticket = if members.is_empty() { ticket } else { NO_TICKET });
    }

    /// The peer addresses of the members of a cluster of this name that have recently connected.
    pub fn members(&self) -> BTreeSet<String> {
        let mut members = self.members.lock();
        let now = self.clock.now();
        members.retain(|_, at| now.saturating_duration_since(*at) < MEMBER_REMEMBERED_FOR);
        members.keys().cloned().collect()
    }

    /// Closes all connections, and returns the port, which has stayed bound.
    pub async fn stop(self) -> Box<dyn Listener> {
        // The tasks only wait for the network.
        self.tasks.shutdown(TIMEOUT).await;
        Box::new(self.listener.clone())
    }
}

impl Drop for EmptyNodeServer {
    fn drop(&mut self) {
        self.tasks.cancel();
    }
}

/// The founders as a response lists them.
pub fn describe_founders(founders: &[Founder]) -> Vec<wire::Founder> {
    founders.iter().map(|it| wire::Founder { ticket: it.ticket, peer_address: it.peer_address.clone() }).collect()
}

/// A port that one accept loop after another uses.
#[derive(Clone)]
struct SharedListener {
    address: Option<String>,
    inner: Arc<tokio::sync::Mutex<Box<dyn Listener>>>,
}

impl SharedListener {
    fn new(inner: Box<dyn Listener>) -> Self {
        Self { address: inner.address().ok(), inner: Arc::new(inner.into()) }
    }
}

impl Listener for SharedListener {
    fn address(&self) -> io::Result<String> {
        self.address.clone().ok_or_else(|| io::ErrorKind::AddrNotAvailable.into())
    }

    fn accept(&mut self) -> BoxFuture<'_, io::Result<(Stream, String)>> {
        Box::pin(async { self.inner.lock().await.accept().await })
    }
}
