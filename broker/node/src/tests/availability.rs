//! Tests of a cluster with a broken link or a missing node.

use busbar_broker::service::Broker;
use busbar_machine::catalog::{Growth, TopicConfig};
use busbar_peer::{Frame, Hello, frame::Body};
use busbar_proto::Reason;
use busbar_raft::network::frames::{Incoming, PREAMBLE, write_frame};
use futures::{TryStreamExt as _, future::join_all};
use tokio::{
    io::{AsyncReadExt as _, AsyncWriteExt as _},
    net::TcpStream,
};

use super::{CONTEXT, Consent, TIMEOUT, TestCluster, until};

fn names_all_leaders(broker: &Broker) -> bool {
    let topics = broker.metadata.visible_topics(&CONTEXT);
    topics.iter().flat_map(|topic| &topic.partitions).all(|partition| partition.leader != 0)
}

/// Each node is ready, creates a topic with a leader on every node, and learns of these leaders.
async fn assert_all_serve(cluster: &TestCluster, prefix: &str) {
    for (index, broker) in cluster.brokers().enumerate() {
        until("the node is ready", || broker.monitoring.readiness().is_ready()).await;
        let name = format!("{prefix}-{index}").parse().unwrap();
        broker.topics.create(&CONTEXT, name, 3, TopicConfig::default()).await.unwrap();
        until("it names all leaders", || names_all_leaders(broker)).await;
    }
    cluster.publish(prefix.as_bytes()).await;
    cluster.catch_up().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn all_nodes_serve_while_one_link_is_cut_one_way_or_both_or_flaps() {
    let mut cluster = TestCluster::start_with_fast_failover().await;
    let relayed = |cluster: &TestCluster| [0, 1].map(|node| cluster.broker(node).node().routes.relayed_count());
    cluster.network.cut(&[(0, 1)]);
    until("both ends use the third node", || relayed(&cluster) == [1, 1]).await;
    assert_all_serve(&cluster, "one-way").await;
    cluster.network.cut(&[]);
    assert_all_serve(&cluster, "back").await;
    cluster.network.cut(&[(0, 1), (1, 0)]);
    assert_all_serve(&cluster, "both-ways").await;

    cluster.network.cut(&[]);
    cluster.stop(2).await;
    until("both ends do without their relay", || relayed(&cluster) == [0, 0]).await;
    cluster.publish(b"direct").await;
    cluster.shutdown().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_node_relays_only_for_its_cluster_and_only_to_peer_ports() {
    let cluster = TestCluster::start_with_three_voters().await;
    let [node, relay, peer] = [0, 1, 2].map(|node| cluster.broker(node).node());
    until("the relay has its link", || relay.is_in_contact(peer.id())).await;
    let ours = node.rpc.hello().unwrap();
    for (name, address, is_relayed) in [
        (ours.cluster.as_str(), &peer.advertised.peer, true),
        (ours.cluster.as_str(), &peer.advertised.client, false),
        ("another", &peer.advertised.peer, false),
    ] {
        let hello = Hello { cluster: name.to_owned(), relay_to: address.clone(), ..ours.clone() };
        let mut stream = TcpStream::connect(&relay.advertised.peer).await.unwrap();
        stream.write_all(PREAMBLE).await.unwrap();
        write_frame(&mut stream, Frame { body: Some(Body::Hello(hello)), ..Frame::default() }).await.unwrap();
        let response = Incoming::untrusted(stream).next().await.unwrap().and_then(|frame| frame.body);
        assert_eq!(matches!(response, Some(Body::Hello(_))), is_relayed, "{name} to {address}: {response:?}");
    }
    cluster.shutdown().await;
}

/// Sends Kafka's ApiVersions, and returns the future of all that the node sends until it closes the connection.
async fn kafka_session(broker: &Broker) -> impl Future<Output = Vec<u8>> + use<> {
    let mut stream = TcpStream::connect(broker.node().advertised.kafka.as_ref().unwrap()).await.unwrap();
    stream.write_all(&[0, 0, 0, 10, 0, 18, 0, 0, 0, 0, 0, 1, 0, 0]).await.unwrap();
    async move {
        let mut received = Vec::new();
        tokio::time::timeout(TIMEOUT, stream.read_to_end(&mut received)).await.expect("it is closed").unwrap();
        received
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_isolated_node_sends_its_clients_to_the_others() {
    let mut cluster = TestCluster::start_with_fast_failover().await;
    let isolated = cluster.broker(0);
    let other = cluster.broker(1);
    until("all nodes have reported", || isolated.metadata.kafka_nodes(&CONTEXT).len() == 3).await;
    isolated.groups.find_coordinator(&CONTEXT, &"g".parse().unwrap()).await.unwrap();
    let kafka = kafka_session(isolated).await;
    let metadata = isolated.metadata.watch(CONTEXT, Vec::new()).await.unwrap();
    cluster.network.cut(&[(0, 1), (1, 0), (0, 2), (2, 0)]);
    // The first node leads the catalog, so this command is forwarded to it.
    let context = CONTEXT;
    let created = other.topics.create(&context, "a".parse().unwrap(), 1, TopicConfig::default());
    let watched = tokio::time::timeout(TIMEOUT, metadata.try_collect::<Vec<_>>());
    let (created, watched, received) = tokio::join!(created, watched, kafka);
    assert!(created.is_ok(), "{created:?}");
    assert!(!received.is_empty(), "{created:?}");
    assert_eq!(watched.unwrap().unwrap_err().reason, Reason::NoLeader);
    assert!(!isolated.monitoring.readiness().is_ready());
    assert_eq!(isolated.metadata.kafka_nodes(&CONTEXT).len(), 3);
    until("the quorum leaves the node out", || other.metadata.kafka_nodes(&CONTEXT).len() == 2).await;
    let refused = isolated.topics.create(&CONTEXT, "b".parse().unwrap(), 1, TopicConfig::default()).await.unwrap_err();
    assert!(refused.reason.is_retryable(), "{refused}");
    assert!(refused.message.contains("can't reach a quorum"), "{refused}");
    let describe = |number: u32| async move {
        isolated.group_admin.describe(&CONTEXT, &format!("g{number}").parse().unwrap(), false).await.unwrap_err()
    };
    let mut refusals = join_all((0..32).map(describe)).await;
    // The node still answers for the shards that it leads.
    refusals.retain(|refused| refused.reason != Reason::UnknownGroup);
    let sends_away = refusals.iter().all(|it| it.reason.is_retryable() && it.message.contains("can't reach a quorum"));
    assert!(sends_away, "{refusals:?}");
    assert!(!refusals.is_empty(), "{refusals:?}");

    cluster.stop(0).await;
    cluster.restart(0).await;
    assert!(kafka_session(cluster.broker(0)).await.await.is_empty(), "it could name no other node");
    cluster.network.cut(&[]);
    assert_all_serve(&cluster, "healed").await;
    cluster.shutdown().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn topics_are_created_and_grow_with_all_their_replicas_while_a_node_is_down() {
    let mut cluster = TestCluster::start_with_three_voters().await;
    let down = cluster.broker(2).node().id().get();
    until("all nodes have reported", || cluster.broker(0).metadata.kafka_nodes(&CONTEXT).len() == 3).await;
    cluster.stop(2).await;
    let broker = cluster.broker(0);
    until("the node counts as dead", || broker.metadata.kafka_nodes(&CONTEXT).len() == 2).await;
    let create = |replicas: u32| async move {
        let config = TopicConfig { replicas, ..TopicConfig::default() };
        broker.topics.create(&CONTEXT, format!("t{replicas}").parse().unwrap(), 3, config).await
    };
    let (default, three, two, four) = tokio::join!(create(0), create(3), create(2), create(4));
    for (topic, replicas) in [(default, 3), (three, 3), (two, 2)] {
        for partition in topic.unwrap().partitions {
            assert_eq!((partition.replicas.len(), partition.replicas.contains(&down)), (replicas, replicas == 3));
        }
    }
    assert_eq!(four.unwrap_err().reason, Reason::FailedPrecondition);
    broker
        .topics
        .grow(&CONTEXT, "t3".to_owned(), Growth { partitions: 4, ..Growth::default() }, Consent::Given)
        .await
        .unwrap();
    until("all partitions have leaders", || names_all_leaders(broker)).await;

    cluster.restart(2).await;
    let led = || cluster.broker(2).partitions().iter().filter(|it| it.group().leadership().leader.is_some()).count();
    until("the node has joined its partitions", || led() == 1 + 3 + 4).await;
    cluster.shutdown().await;
}
