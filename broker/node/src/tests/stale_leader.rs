//! Tests of what a node tells its clients in the seconds before it notices that it is cut off.

use std::time::Duration;

use busbar_broker::service::Broker;
use busbar_proto::Reason;
use bytes::{Buf as _, BufMut as _, Bytes};
use tokio::{
    io::{AsyncReadExt as _, AsyncWriteExt as _},
    net::TcpStream,
    time::{Instant, sleep, timeout},
};

use super::{CONTEXT, TIMEOUT, TOPIC, TestCluster, publish, until, wait_for_leadership};

const OFFSET_OUT_OF_RANGE: i16 = 1;
const NOT_LEADER_OR_FOLLOWER: i16 = 6;

/// Sends a request about partition 0 of the topic, and returns that partition's part of the response.
async fn call(broker: &Broker, [api, version]: [u8; 2], head: &[u8], partition: &[u8]) -> Bytes {
    let topic = TOPIC.to_string();
    let mut request: Vec<u8> = [&[0, api, 0, version, 0, 0, 0, 1, 0, 0][..], head].concat();
    request.put_i32(1);
    request.put_i16(topic.len() as i16);
    request.extend([topic.as_bytes(), &[0, 0, 0, 1, 0, 0, 0, 0], partition].concat());
    let mut stream = TcpStream::connect(broker.node().advertised.kafka.as_ref().unwrap()).await.unwrap();
    stream.write_u32(request.len() as u32).await.unwrap();
    stream.write_all(&request).await.unwrap();
    let mut response = vec![0_u8; stream.read_u32().await.unwrap() as usize];
    stream.read_exact(&mut response).await.unwrap();
    Bytes::from(response).slice(18 + topic.len()..)
}

/// The error code and the end offset from OffsetForLeaderEpoch.
async fn end_of_epoch(broker: &Broker, epoch: i32) -> (i16, i64) {
    let mut response = call(broker, [23, 2], &[], &[-1, epoch].map(i32::to_be_bytes).concat()).await;
    (response.get_i16(), response.slice(8..).get_i64())
}

/// The error code from Fetch.
async fn fetch(broker: &Broker, offset: i64) -> i16 {
    let replica = -1;
    let max_wait_ms = 0;
    let min_bytes = 1;
    let max_bytes = 1_i32 << 20;
    let mut head = [replica, max_wait_ms, min_bytes, max_bytes].map(i32::to_be_bytes).concat();
    head.put_i8(0); // isolation level
    let partition = [&offset.to_be_bytes()[..], &max_bytes.to_be_bytes()].concat();
    call(broker, [1, 4], &head, &partition).await.slice(4..).get_i16()
}

/// All responses that can make a consumer go back: the ends of an epoch and of a far later one, and a fetch at `offset`.
async fn ask(broker: &Broker, epoch: i32, offset: i64) -> ((i16, i64), (i16, i64), i16) {
    tokio::join!(end_of_epoch(broker, epoch), end_of_epoch(broker, epoch + 1_000), fetch(broker, offset))
}

/// Like [`ask`], but tries the brokers in turn until one responds as the leader.
async fn ask_leader(brokers: &[&Broker], epoch: i32, offset: i64) -> ((i16, i64), (i16, i64), i16) {
    let asked = async {
        for broker in brokers.iter().cycle() {
            let (end, later_end, fetched) = ask(broker, epoch, offset).await;
            if ![end.0, later_end.0, fetched].contains(&NOT_LEADER_OR_FOLLOWER) {
                return (end, later_end, fetched);
            }
            sleep(Duration::from_millis(20)).await;
        }
        unreachable!("there is a broker");
    };
    timeout(TIMEOUT, asked).await.expect("a leader responds")
}

/// Cuts all links of a node, and returns the others.
fn isolate(cluster: &TestCluster, node: usize) -> [&Broker; 2] {
    let a = (node + 1) % 3;
    let b = (node + 2) % 3;
    cluster.network.cut(&[(node, a), (a, node), (node, b), (b, node)]);
    [cluster.broker(a), cluster.broker(b)]
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn only_a_confirmed_leader_tells_a_consumer_where_the_log_ends() {
    let cluster = TestCluster::start_with_three_voters().await;
    let node = cluster.preferred();
    let old = cluster.broker(node);
    let replica = cluster.replica(node).unwrap();
    wait_for_leadership(&replica).await;
    let end = cluster.publish(b"before").await.get() as i64 + 1;
    let epoch = replica.group().leadership().term.get() as i32;
    assert_eq!(ask_leader(&[old], epoch, end + 1).await, ((0, end), (0, -1), OFFSET_OUT_OF_RANGE));

    // A consumer may have read on at a successor, also records of this epoch that were not yet committed here.
    let others = isolate(&cluster, node);
    let refused = (NOT_LEADER_OR_FOLLOWER, -1);
    assert_eq!(ask(old, epoch, end + 1).await, (refused, refused, NOT_LEADER_OR_FOLLOWER));

    let last = timeout(TIMEOUT, publish(&others, TOPIC, b"after")).await.unwrap().get() as i64;
    assert_eq!(ask_leader(&others, epoch, end + 1).await, ((0, end), (0, -1), 0));
    assert_eq!(ask_leader(&others, epoch, last + 2).await.2, OFFSET_OUT_OF_RANGE);
    cluster.network.cut(&[]);
    cluster.shutdown().await;
}

/// Sleeps until `time` has passed without a stall. Right after a stall, one peer may have reported again and the other
/// not, which looks like a failure of the second.
async fn sleep_without_stall(time: Duration) {
    const STALL: Duration = Duration::from_millis(500);

    let mut calm_since = Instant::now();
    let mut checked_at = calm_since;
    while checked_at - calm_since < time {
        sleep(STALL / 10).await;
        let now = Instant::now();
        if now - checked_at > STALL {
            calm_since = now;
        }
        checked_at = now;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_node_that_is_cut_off_never_leaves_out_a_peer() {
    let cluster = TestCluster::start_with_three_voters().await;
    let metadata = &cluster.broker(0).metadata;
    until("all nodes have reported", || metadata.kafka_nodes(&CONTEXT).len() == 3).await;
    // The last reports of the peers are a while apart, and so are their timeouts.
    timeout(TIMEOUT, sleep_without_stall(Duration::from_secs(2))).await.expect("the machine runs evenly");
    isolate(&cluster, 0);
    let watched = async {
        loop {
            assert_eq!(metadata.kafka_nodes(&CONTEXT).len(), 3);
            sleep(Duration::from_millis(1)).await;
        }
    };
    tokio::select! {
        () = watched => {}
        isolated = timeout(TIMEOUT, metadata.wait_isolated()) => assert!(isolated.is_ok()),
    }
    cluster.network.cut(&[]);
    cluster.shutdown().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_node_that_is_cut_off_ends_its_policy_watches() {
    let cluster = TestCluster::start_with_three_voters().await;
    let mut watch = cluster.broker(0).policies.watch(CONTEXT).await.unwrap();
    watch.next().await.unwrap();

    isolate(&cluster, 0);
    let refusal = timeout(TIMEOUT, watch.next()).await.expect("the watch ends").unwrap_err();
    assert_eq!(refusal.reason, Reason::NoLeader);

    drop(watch);
    cluster.network.cut(&[]);
    cluster.shutdown().await;
}
