//! Tests of a cluster with a broken link or a missing node.

use busbar_broker::service::Broker;
use busbar_machine::catalog::TopicConfig;
use busbar_peer::{Frame, Hello, frame::Body};
use busbar_raft::network::frames::{Incoming, PREAMBLE, write_frame};
use tokio::{io::AsyncWriteExt as _, net::TcpStream};

use super::{CONTEXT, TestCluster, until};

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
    let mut cluster = TestCluster::start_with_three_voters().await;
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
