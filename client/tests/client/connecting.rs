//! Tests of connecting, metadata and administration.

use std::{sync::Arc, time::Duration};

use busbar_client::{
    Client, ClientError, Reason, StartAt, TopicOptions,
    env::{Connection, Dialer, Dialing, Env},
};
use tokio::{
    io::{AsyncWriteExt, duplex},
    net::TcpSocket,
};

use crate::{
    fake::{Cluster, record},
    in_real_time, soon,
};

#[tokio::test]
async fn an_unreachable_broker_gives_an_error_with_address_and_advice() {
    // It does not listen, and keeps other tests from the port.
    let socket = TcpSocket::new_v4().expect("a socket");
    socket.bind("127.0.0.1:0".parse().expect("an address")).expect("a port");
    let free = socket.local_addr().expect("an address").to_string();
    let error = Client::connect(free.as_str()).await.expect_err("no server listens");
    assert!(matches!(error, ClientError::Unreachable { .. }), "{error:?}");
    let text = error.to_string();
    assert!(text.starts_with(&format!("no broker responded at {free}: connection refused")), "{text}");
    assert!(text.contains("busbar dev up"), "{text}");
    assert!(error.is_retryable());
    assert!(error.has_no_side_effects());
}

#[tokio::test]
async fn without_a_dialer_records_travel_over_tcp() {
    let cluster = Cluster::on_tcp().await;
    cluster.create("t", 1);
    let client = Client::connect(cluster.servers()).await.expect("the node responds");
    let producer = client.producer("t").build().await.expect("a producer");
    in_real_time("send", producer.send(record(0)).await.expect("accepted")).await.expect("stored");
    assert_eq!(cluster.values(0), ["0"]);
}

/// This happens when a node or a proxy restarts and is back a moment later.
#[tokio::test(start_paused = true)]
async fn a_connection_that_breaks_during_a_call_is_reopened() {
    let cluster = Cluster::start(1);
    cluster.freeze(1, true);
    let restart = async {
        tokio::time::sleep(Duration::from_millis(100)).await;
        cluster.kill(1);
        cluster.restart(1);
        cluster.freeze(1, false);
    };
    let (client, ()) = tokio::join!(soon("connect", cluster.builder().build()), restart);
    let client = client.expect("it responds the second time");
    assert!(client.admin().list_topics().await.expect("a list").is_empty());
}

#[tokio::test(start_paused = true)]
async fn a_bad_address_is_refused_before_anything_is_sent() {
    let error = Client::connect("localhost:99999").await.expect_err("no such port");
    assert!(error.to_string().contains("\"localhost:99999\" is not a broker address"), "{error}");
}

#[tokio::test(start_paused = true)]
async fn one_of_the_servers_is_enough() {
    let cluster = Cluster::start(2);
    cluster.kill(1);
    let client = soon("connect", cluster.builder().build()).await.expect("node 2 responds");
    assert!(client.admin().list_topics().await.expect("a list").is_empty());
}

#[tokio::test(start_paused = true)]
async fn silent_servers_do_not_cost_a_timeout_each() {
    let cluster = Cluster::start(7);
    (1..=6).for_each(|node| cluster.freeze(node, true));
    for _ in 0..4 {
        // The limit is less than one silent server's timeout. The servers are tried in random order.
        let builder = cluster.builder().request_timeout(Duration::from_secs(4));
        let client = soon("connect", builder.build()).await.expect("one of them responds");
        assert!(client.admin().list_topics().await.expect("a list").is_empty());
    }
}

#[tokio::test(start_paused = true)]
async fn a_server_that_is_not_a_broker_is_reported() {
    struct WebServer;
    impl Dialer for WebServer {
        fn dial(&self, _: &str) -> Dialing {
            let (client, mut server) = duplex(64 << 10);
            tokio::spawn(async move {
                server.write_all(b"HTTP/1.1 400 Bad Request\r\n\r\n").await.expect("written");
                tokio::time::sleep(Duration::from_millis(10)).await;
            });
            Box::pin(async { Ok(Box::new(client) as Box<dyn Connection>) })
        }
    }
    let builder = Client::builder().servers("web.test:80").env(Env::system().with_dialer(Arc::new(WebServer)));
    let error = soon("connect", builder.without_environment().build()).await.expect_err("it is no broker");
    assert!(error.to_string().contains("web.test:80"), "{error}");
}

#[tokio::test(start_paused = true)]
async fn a_call_that_a_node_lacks_asks_for_an_upgrade_of_the_brokers() {
    let (cluster, client) = Cluster::with_topic(1).await;
    let lack = |rpc| cluster.edit_all(|state| state.access.too_new = Some(rpc));
    let check = |rpc: &str, error: busbar_client::ClientError| {
        assert_eq!(error.reason(), Some(Reason::FailedPrecondition), "{error}");
        let advice = format!("/{rpc}: upgrade the brokers before the clients");
        assert!(error.to_string().contains(&advice), "{error}");
    };

    // A change, a read, a stream, and a call that bypasses the failover.
    lack("GrowTopic");
    check("GrowTopic", client.admin().grow_topic("t", 2).await.unwrap_err());
    lack("ListPartitionSets");
    check("ListPartitionSets", client.admin().placement().partition_sets("t").await.unwrap_err());
    lack("WatchTopics");
    check("WatchTopics", client.multi_consumer(["t*"]).build().await.unwrap_err());
    lack("GetTraffic");
    check("GetTraffic", client.monitoring().traffic(Default::default()).await.unwrap_err());
}

#[tokio::test(start_paused = true)]
async fn in_a_rolling_upgrade_a_call_finds_the_node_that_has_it() {
    let (cluster, client) = Cluster::with_topic(1).await;
    // The client prefers the node that served it last, so the upgraded node differs between the calls.
    for node in [1, 1, 2] {
        cluster.create("old", 1);
        cluster.edit_all(|state| state.access.upgraded = Some(node));
        cluster.edit_all(|state| state.access.too_new = Some("DeleteTopic"));
        client.admin().delete_topic("old").await.expect("a change");

        cluster.edit_all(|state| state.access.upgraded = Some(3 - node));
        cluster.edit_all(|state| state.access.too_new = Some("ListTopicLinks"));
        client.admin().topic_links().await.expect("a read");
    }
}

#[tokio::test(start_paused = true)]
async fn an_unknown_topic_is_refused_with_the_brokers_advice() {
    let (_cluster, client) = Cluster::with_topic(1).await;
    for error in [
        client.producer("tt").build().await.expect_err("no such topic"),
        client.consumer("tt").build().await.expect_err("no such topic"),
    ] {
        assert_eq!(error.reason(), Some(Reason::UnknownTopic));
        assert!(error.to_string().contains("there is no topic"), "{error}");
    }
}

#[tokio::test(start_paused = true)]
async fn learned_nodes_outlive_the_bootstrap_list() {
    let cluster = Cluster::start(2);
    cluster.create("t", 2);
    let client = cluster.client_of(1).await;
    cluster.kill(1);
    cluster.lead(0, 2);
    let producer = soon("build", client.producer("t").build()).await.expect("node 2 knows the topic");
    soon("send", producer.send(record(0)).await.expect("accepted")).await.expect("stored");
    let consumer = client.consumer("t").from(StartAt::Latest).build();
    soon("build", consumer).await.expect("node 2 leads all partitions");
}

#[tokio::test(start_paused = true)]
async fn topics_are_created_listed_and_deleted() {
    let (cluster, client) = Cluster::with_topic(1).await;
    let admin = client.admin();
    let options = TopicOptions { partitions: 3, replicas: 1, ..TopicOptions::default() };
    let created = admin.create_topic("new", options.clone()).await.expect("created");
    assert_eq!((created.name.as_str(), created.partitions.len()), ("new", 3));
    let again = admin.create_topic("new", options).await.expect_err("taken");
    assert_eq!(again.reason(), Some(Reason::TopicExists));
    let names: Vec<_> = admin.list_topics().await.expect("a list").into_iter().map(|topic| topic.name).collect();
    assert_eq!(names, ["new", "t"]);
    admin.delete_topic("new").await.expect("deleted");
    assert_eq!(admin.delete_topic("new").await.expect_err("gone").reason(), Some(Reason::UnknownTopic));
    assert_eq!(admin.describe_cluster().await.expect("described").cluster, "in-memory");
    for node in [1, 2] {
        assert_eq!(admin.describe_replicas(node).await.expect("described")[0].is_leader, node == 1);
    }
    drop(cluster);
}

#[tokio::test(start_paused = true)]
async fn a_change_skips_a_frozen_node() {
    let cluster = Cluster::start(2);
    let client = cluster.client_of(1).await;
    cluster.freeze(1, true);
    soon("create", client.admin().create_topic("new", TopicOptions::default())).await.expect("node 2 creates it");
}

/// The client learns only from its next request that the connection is dead.
#[tokio::test(start_paused = true)]
async fn a_change_is_not_sent_on_the_connection_to_a_crashed_node() {
    let cluster = Cluster::start(2);
    let admin = cluster.client_of(1).await.admin();
    cluster.freeze(1, true);
    let crash = async {
        tokio::time::sleep(Duration::from_millis(100)).await;
        cluster.kill(1);
    };
    let (created, ()) = tokio::join!(soon("create", admin.create_topic("new", TopicOptions::default())), crash);
    created.expect("node 2 creates it");
}

#[tokio::test(start_paused = true)]
async fn a_change_whose_connection_breaks_is_not_repeated() {
    let cluster = Cluster::start(2);
    let admin = cluster.client().await.admin();
    cluster.edit_all(|state| state.disconnects_after_create = true);
    let error = soon("create", admin.create_topic("new", TopicOptions::default())).await.expect_err("no response");
    assert!(matches!(error, ClientError::Interrupted { .. }), "{error:?}");
    assert!(!error.has_no_side_effects(), "{error:?}");
}

#[tokio::test(start_paused = true)]
async fn options_out_of_range_are_named() {
    let (_cluster, client) = Cluster::with_topic(2).await;
    let producer = || client.producer("t");
    for (error, option) in [
        (producer().in_flight(6).build().await.err(), "in_flight"),
        (producer().in_flight(0).build().await.err(), "in_flight"),
        (producer().batch_bytes(1 << 30).build().await.err(), "batch_bytes"),
        (producer().buffer_bytes(1).build().await.err(), "buffer_bytes"),
        (producer().compression(busbar_client::Compression::Gzip).build().await.err(), "compression"),
        (client.consumer("t").partitions([2]).build().await.err(), "partitions"),
        (client.consumer("t").partitions([]).build().await.err(), "partitions"),
    ] {
        match error {
            Some(ClientError::InvalidOption { option: named, .. }) => assert_eq!(named, option),
            other => panic!("{option}: {other:?}"),
        }
    }
}

#[tokio::test(start_paused = true)]
async fn a_deadline_that_a_skewed_broker_calls_expired_is_not_sent_again() {
    let (cluster, client) = Cluster::with_topic(1).await;
    cluster.edit_all(|state| state.clock_ahead_ms = 3_600_000);
    let producer = client.producer("t").delivery_timeout(Duration::from_secs(15)).build().await.expect("a producer");
    soon("send", producer.send(record(0)).await.expect("accepted")).await.expect("stored despite the clock");
    let deadlines = cluster.edit(0, |partition| partition.deadlines.clone());
    assert!(deadlines[0] > 0, "{deadlines:?}");
    assert!(deadlines.last() == Some(&0), "{deadlines:?}");
}
