//! Tests of the addresses that the clients of a named listener get.

use busbar_broker::config::{NamedListener, NamedListeners};
use busbar_proto::{Refusal, ops::GetTrafficRequest, v1};
use futures::{StreamExt as _, stream::BoxStream};

use super::*;

type Watch = BoxStream<'static, Result<v1::MetadataResponse, Refusal>>;

/// With a `host`, the node has the listener `outside`, which advertises that host's ports 1 and 2.
async fn start_with(disk: &TestDisk, ports: Ports, other: Option<&Node>, host: Option<&str>) -> Node {
    let loopback = |port| HostPort::new("127.0.0.1", port);
    let mut config = Config::default();
    config.node.data_dir = PathBuf::from("/data");
    config.listen.address = loopback(ports.0);
    config.listen.peer_address = loopback(ports.1);
    config.listen.kafka_address = Some(loopback(0));
    config.cluster.join = other.map(|other| loopback(ports_of(other).1)).into_iter().collect();
    let outside = host.map(|host| NamedListener {
        name: "outside".to_owned(),
        address: Some(loopback(0)),
        advertise: Some(HostPort::new(host, 1)),
        kafka_address: Some(loopback(0)),
        advertise_kafka: Some(HostPort::new(host, 2)),
        ..NamedListener::default()
    });
    config.listen.named = NamedListeners(outside.into_iter().collect());
    Node::start(config, Env::system(disk.clone())).await.unwrap()
}

/// Reads until the nodes have these addresses. No response may have one of the default listener.
async fn read_until(watch: &mut Watch, want: [&str; 2]) {
    loop {
        let response = tokio::time::timeout(TIMEOUT, watch.next()).await.unwrap().unwrap().unwrap();
        let addresses: Vec<String> = response.nodes.into_iter().map(|node| node.address).collect();
        assert!(!addresses.iter().any(|address| address.starts_with("127.")), "{addresses:?}");
        if addresses == want {
            return;
        }
    }
}

/// The addresses of both nodes in each kind of native response, and those for Kafka clients.
async fn addresses(broker: &Broker, context: &RequestContext) -> ([Vec<String>; 3], Vec<String>) {
    let metadata = broker.metadata.get(context, &[]).await.unwrap().nodes;
    let described = broker.describe.cluster(context).await.unwrap().nodes;
    let peers = broker.monitoring.get_traffic(context, &GetTrafficRequest::default()).await.unwrap().peers;
    let native = [
        metadata.into_iter().map(|node| node.address).collect(),
        described.into_iter().map(|state| state.node.unwrap().address).collect(),
        peers.into_iter().map(|peer| peer.address).collect(),
    ];
    (native, broker.metadata.kafka_nodes(context).iter().map(|node| node.address.to_string()).collect())
}

#[tokio::test]
async fn a_node_has_no_address_on_a_listener_until_it_reports_one() {
    let disks = [(); 2].map(|()| TestDisk::new(Arc::new(MemoryState::default())));
    let first = start_with(&disks[0], ANY_PORTS, None, Some("a.invalid")).await;
    let broker: &Broker = first.broker();
    create(broker, TOPIC).await;
    let ports = ReservedPorts::new();
    let second = start_with(&disks[1], ports.get(), Some(&first), None).await;
    until("both have reported", || broker.metadata.kafka_nodes(&CONTEXT).len() == 2).await;
    let outside = RequestContext { listener: Some("outside".into()), ..CONTEXT };
    let watch = async |topics| broker.metadata.watch(outside.clone(), topics).await.unwrap().boxed();
    for topics in [vec![TOPIC.to_string()], vec![]] {
        read_until(&mut watch(topics).await, ["a.invalid:1", ""]).await;
    }
    let (native, kafka) = addresses(broker, &outside).await;
    assert_eq!(native, [["a.invalid:1", ""]; 3]);
    assert_eq!(kafka, ["a.invalid:2"]);
    let (native, kafka) = addresses(broker, &CONTEXT).await;
    assert_eq!(native, [[first.address(), second.address()]; 3]);
    assert_eq!(kafka, [first.kafka_address().unwrap(), second.kafka_address().unwrap()]);

    second.shutdown().await;
    let second = start_with(&disks[1], ports.get(), None, Some("b.invalid")).await;
    until("it has reported the listener", || broker.metadata.kafka_nodes(&outside).len() == 2).await;
    let (native, kafka) = addresses(broker, &outside).await;
    assert_eq!(native, [["a.invalid:1", "b.invalid:1"]; 3]);
    assert_eq!(kafka, ["a.invalid:2", "b.invalid:2"]);

    second.shutdown().await;
    assert_eq!(broker.metadata.get(&outside, &[]).await.unwrap().nodes[1].address, "b.invalid:1");
    first.shutdown().await;
}
