//! Tests of Kafka Fetch requests with so many elements that they count against the memory for requests.

use std::sync::Arc;

use busbar_env::state::MemoryState;
use bytes::BufMut as _;
use futures::future::select_ok;
use tokio::{
    io::{AsyncReadExt as _, AsyncWriteExt as _},
    net::TcpStream,
};

use super::{ANY_PORTS, TIMEOUT, TOPIC, TestDisk, create, publish, start};

/// Fetch version 4 that waits for days at offset 1 of the topic. Topics without partitions make it wide.
fn long_poll(topic: &str) -> Vec<u8> {
    const EMPTY_TOPICS: usize = 13_000;
    let mut request: Vec<u8> = vec![0, 1, 0, 4, 0, 0, 0, 1, 0, 0];
    let replica = -1;
    let max_wait_ms = i32::MAX;
    let min_bytes = 1;
    let max_bytes = 1 << 20;
    request.extend([replica, max_wait_ms, min_bytes, max_bytes].into_iter().flat_map(i32::to_be_bytes));
    request.put_i8(0); // isolation level
    request.put_i32(1 + EMPTY_TOPICS as i32);
    request.put_i16(topic.len() as i16);
    request.put_slice(topic.as_bytes());
    request.put_slice(&[0, 0, 0, 1, 0, 0, 0, 0]); // only partition 0
    request.put_i64(1);
    request.put_i32(max_bytes);
    request.put_bytes(0, 6 * EMPTY_TOPICS);
    request
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_wide_fetch_ends_its_long_poll_when_another_request_needs_the_memory() {
    let node = start(&TestDisk::new(Arc::new(MemoryState::default())), ANY_PORTS, None).await;
    let broker = node.broker();
    let topic = TOPIC.to_string();
    assert!(broker.catalog().wait_until(TIMEOUT, |catalog| catalog.nodes().iter().next().is_some()).await);
    create(broker, TOPIC).await;
    publish(&[broker], TOPIC, b"x").await;
    let request = long_poll(&topic);
    let fetch = async || {
        let mut stream = TcpStream::connect(broker.node().advertised.kafka.as_ref().unwrap()).await?;
        stream.write_u32(request.len() as u32).await?;
        stream.write_all(&request).await?;
        let mut response = vec![0_u8; stream.read_u32().await? as usize];
        stream.read_exact(&mut response).await?;
        std::io::Result::Ok(response)
    };
    // The memory has room for four.
    let first = select_ok((0..8).map(|_| Box::pin(fetch())));
    let response = tokio::time::timeout(TIMEOUT, first).await.expect("a response").unwrap().0;
    assert_eq!(response[22 + topic.len()..][..10], [0, 0, 0, 0, 0, 0, 0, 0, 0, 1], "no error, and high watermark 1");
    node.shutdown().await;
}
