//! Behind an HTTP/2 proxy that answers pings, the client leaves a silent node, and only a silent one.

use std::{convert::Infallible, future::ready, sync::Arc, time::Duration};

use busbar_client::{
    Client, StartAt,
    env::{Connection, Dialer, Dialing},
};
use futures::{StreamExt as _, TryFutureExt as _, stream};
use hyper_util::rt::TokioIo;
use parking_lot::Mutex;
use tokio::{
    io::duplex,
    time::{sleep, timeout},
};
use tonic::{
    Status,
    body::Body,
    codegen::http::{Request, Response},
    transport::{Endpoint, Server},
};
use tower::{ServiceExt as _, service_fn};

use crate::{fake::Cluster, groups::next, logged::Logged, within};

const GUARANTEE: Duration = Duration::from_secs(10);
const MINUTE: Duration = Duration::from_secs(60);
const NODE_1: &str = "127.0.0.1:1";
const NODE_2: &str = "127.0.0.1:2";
/// A load balancer that sends health checks to node 2, and all other calls to node 1.
const BALANCER: &str = "127.0.0.1:100";
const WARNING: &str = "does not answer health checks";

type LocalReply = fn() -> Response<Body>;

#[derive(Clone, Default)]
struct Behaviour {
    /// The proxy's own response to new calls for node 1.
    local_reply: Arc<Mutex<Option<LocalReply>>>,
    check_delay: Duration,
    streams_max: Option<u32>,
}

struct Proxy {
    network: Arc<dyn Dialer>,
    behaviour: Behaviour,
}

impl Dialer for Proxy {
    fn dial(&self, address: &str) -> Dialing {
        let [node_1, node_2] = [NODE_1, NODE_2].map(|node| {
            let network = self.network.clone();
            let connector = service_fn(move |_| network.dial(node).map_ok(TokioIo::new));
            Endpoint::from_static("http://node").connect_with_connector_lazy(connector)
        });

        let address = address.to_owned();
        let Behaviour { local_reply, check_delay, streams_max } = self.behaviour.clone();
        let forward = service_fn(move |request: Request<Body>| {
            let is_check = request.uri().path().ends_with("/Check");
            let is_for_node_2 = address == NODE_2 || address == BALANCER && is_check;
            let node = if is_for_node_2 { node_2.clone() } else { node_1.clone() };
            let local_reply = local_reply.lock().filter(|_| !is_for_node_2);
            async move {
                if is_check {
                    sleep(check_delay).await;
                }
                match local_reply {
                    Some(reply) => Ok(reply()),
                    None => node.oneshot(request).await,
                }
            }
        });

        let (client, accepted) = duplex(1 << 16);
        let incoming = stream::iter([Ok::<_, Infallible>(accepted)]).chain(stream::pending());
        let server = Server::builder().max_concurrent_streams(streams_max);
        tokio::spawn(async move { server.serve_with_incoming(forward, incoming).await });
        Box::pin(ready(Ok(Box::new(client) as Box<dyn Connection>)))
    }
}

/// Two nodes, of which the first leads topic "t", and a client that starts at `server`.
async fn start(server: &str, behaviour: &Behaviour) -> (Cluster, Client) {
    let cluster = Cluster::start(2);
    cluster.create("t", 1);
    let proxy = Proxy { network: cluster.network.clone(), behaviour: behaviour.clone() };
    let builder = cluster.builder().servers(server).env(cluster.env(0).with_dialer(Arc::new(proxy)));
    (cluster, builder.build().await.expect("a client"))
}

fn calls(cluster: &Cluster, rpc: &str) -> usize {
    cluster.edit_all(|state| state.access.calls.get(rpc).copied().unwrap_or_default())
}

/// The node of the newest policy stream.
fn policy_node(cluster: &Cluster) -> u64 {
    cluster.edit_all(|state| state.policies.streams.values().next_back().expect("a stream").0)
}

fn http_status(status: u16) -> Response<Body> {
    Response::builder().status(status).body(Body::empty()).expect("a valid status")
}

#[tokio::test(start_paused = true)]
async fn readers_workers_and_watches_leave_a_frozen_node() {
    let replies: [Option<LocalReply>; 3] =
        [None, Some(|| http_status(503)), Some(|| Status::unavailable("no healthy upstream").into_http())];
    for reply in replies {
        let (logged, _guard) = Logged::capture();
        let behaviour = Behaviour::default();
        let (cluster, client) = start(NODE_1, &behaviour).await;
        let mut reader = client.consumer("t").from(StartAt::Earliest).build().await.expect("a reader");
        let mut worker = client.group("q").topics(["t"]).queue().build().await.expect("a worker");
        timeout(Duration::from_millis(100), worker.next()).await.expect_err("there is no record");
        assert_eq!(policy_node(&cluster), 1);

        cluster.freeze(1, true);
        *behaviour.local_reply.lock() = reply;
        cluster.lead(0, 2);
        cluster.fill(0, 1, 1);

        let reading = within(GUARANTEE, "the reader", reader.next());
        let (record, ..) = tokio::join!(reading, within(GUARANTEE, "the worker", next(&mut worker)), sleep(GUARANTEE));
        record.expect("a record");
        assert_eq!(policy_node(&cluster), 2);
        assert!(logged.count(WARNING) > 0);
    }
}

#[tokio::test(start_paused = true)]
async fn watches_leave_a_frozen_node_that_a_load_balancer_chose() {
    let (cluster, client) = start(BALANCER, &Behaviour::default()).await;
    let mut reader = client.consumer("t").from(StartAt::Earliest).build().await.expect("a reader");
    cluster.lead(0, 2);
    sleep(Duration::from_secs(1)).await;
    cluster.freeze(1, true);

    // No stream of the reader breaks, so only the topic's watch can tell of the new partition.
    cluster.grow("t", 2);
    cluster.lead(1, 2);
    cluster.fill(1, 1, 1);
    let (record, ()) = tokio::join!(within(GUARANTEE, "the new partition", reader.next()), sleep(GUARANTEE));
    record.expect("a record");
    assert_eq!(policy_node(&cluster), 2);
}

#[tokio::test(start_paused = true)]
async fn a_slow_node_a_full_connection_an_unrouted_and_a_denied_check_end_no_stream() {
    let slow = Behaviour { check_delay: Duration::from_millis(4500), ..Behaviour::default() };
    // The two watches fill the metadata connection.
    let full = Behaviour { streams_max: Some(2), ..Behaviour::default() };
    let unrouted: LocalReply = || Status::unimplemented("").into_http();
    let denied: LocalReply = || http_status(403);

    let usual = Behaviour::default;
    for (behaviour, reply) in [(slow, None), (full, None), (usual(), Some(unrouted)), (usual(), Some(denied))] {
        let (logged, _guard) = Logged::capture();
        let (cluster, client) = start(NODE_1, &behaviour).await;
        let mut reader = client.consumer("t").build().await.expect("a reader");
        sleep(Duration::from_secs(1)).await;
        *behaviour.local_reply.lock() = reply;

        timeout(MINUTE, reader.next()).await.expect_err("there is no record");
        assert_eq!(["Subscribe", "WatchMetadata", "WatchPolicies"].map(|rpc| calls(&cluster, rpc)), [1; 3]);
        assert_eq!(logged.count(WARNING), 0);
    }
}

#[tokio::test(start_paused = true)]
async fn only_a_silent_connection_with_open_calls_is_probed() {
    let (cluster, client) = start(NODE_1, &Behaviour::default()).await;
    sleep(MINUTE).await;
    assert_eq!(calls(&cluster, "Check"), 0);

    let mut readers = Vec::new();
    for _ in 0..10 {
        readers.push(client.consumer("t").build().await.expect("a reader"));
    }
    sleep(MINUTE).await;
    let while_waiting = calls(&cluster, "Check");
    assert!((1..=30).contains(&while_waiting), "{while_waiting} probes on two connections");

    for _ in 0..60 {
        cluster.fill(0, 1, 1);
        sleep(MINUTE / 60).await;
    }
    let while_reading = calls(&cluster, "Check") - while_waiting;
    assert!(while_reading <= 16, "{while_reading} probes, although the data connection has records");
}
