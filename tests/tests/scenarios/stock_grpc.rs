//! What a stock gRPC client expects of the streams: half-close, error statuses and deadlines.

use std::time::Duration;

use anyhow::Context;
use busbar_client::TopicOptions;
use busbar_proto::v1::{
    SubscribeRequest, SubscribeResponse,
    subscribe_request::{Action, Open, open::From},
    subscribe_response::Event,
};
use busbar_tests::{process::ProcessCluster, wait::within, wire};
use bytes::Bytes;
use tonic::{Code, Request, Status, Streaming};

/// One node, its address, and the id of a topic with one partition.
async fn single_node() -> anyhow::Result<(ProcessCluster, String, Bytes)> {
    let cluster = ProcessCluster::start(1).await?;
    let client = cluster.client().await?;
    client.admin().create_topic("t", TopicOptions { replicas: 1, ..TopicOptions::default() }).await?;
    let address = cluster.node(1)?.address.clone();
    let topic_id = wire::topic_id(&client, "t").await?;
    client.producer("t").build().await?.send("first").await?.await?;
    Ok((cluster, address, topic_id))
}

/// Opens a subscription and closes the request side, as `stub.Subscribe(iter([open]))` does in Python.
async fn half_closed(
    address: &str,
    topic_id: &Bytes,
    credit: u64,
    timeout: Option<&str>,
) -> anyhow::Result<Streaming<SubscribeResponse>> {
    let open = Open { topic_id: topic_id.clone(), from: Some(From::Earliest(true)), credit, ..Open::default() };
    let open = SubscribeRequest { subscription: 1, action: Some(Action::Open(open)) };
    let mut request = Request::new(tokio_stream::once(open));
    if let Some(timeout) = timeout {
        request.metadata_mut().insert("grpc-timeout", timeout.parse()?);
    }
    Ok(wire::connect(address).await?.subscribe(request).await?.into_inner())
}

/// The next event that is wanted, or how the stream ended.
async fn next(
    events: &mut Streaming<SubscribeResponse>,
    wanted: impl Fn(&Event) -> bool,
) -> anyhow::Result<Result<Option<Event>, Status>> {
    within(Duration::from_secs(60), "an event", async {
        loop {
            match events.message().await.map(|response| response.and_then(|response| response.event)) {
                Ok(Some(event)) if !wanted(&event) => {}
                outcome => return Ok(outcome),
            }
        }
    })
    .await
}

#[tokio::test(flavor = "multi_thread")]
async fn a_subscription_outlives_a_half_close_until_its_credit_is_spent() -> anyhow::Result<()> {
    let (cluster, address, topic_id) = single_node().await?;
    let mut events = half_closed(&address, &topic_id, 1 << 20, None).await?;
    next(&mut events, |event| matches!(event, Event::CaughtUp(_))).await??.context("it ended before the backlog")?;
    wire::store(&address, &topic_id, 0, wire::batch(&["later"])).await?;
    next(&mut events, |event| matches!(event, Event::Batches(_))).await??.context("it ended before a new record")?;

    let mut events = half_closed(&address, &topic_id, 1, None).await?;
    next(&mut events, |event| matches!(event, Event::Batches(_))).await??.context("no batch for one byte")?;
    let ended = next(&mut events, |event| matches!(event, Event::Ended(_))).await??;
    assert!(matches!(&ended, Some(Event::Ended(error)) if error.message.contains("credit")), "{ended:?}");
    assert!(next(&mut events, |_| true).await??.is_none(), "the stream ends with its last subscription");
    cluster.finish().await
}

#[tokio::test(flavor = "multi_thread")]
async fn a_half_closed_subscription_ends_at_its_limit() -> anyhow::Result<()> {
    let (cluster, address, topic_id) = single_node().await?;
    let open = Open { topic_id, credit: 1 << 20, limit: 1, ..Open::default() };
    let open = SubscribeRequest { subscription: 1, action: Some(Action::Open(open)) };
    let mut request = Request::new(tokio_stream::once(open));
    request.metadata_mut().insert(busbar_proto::headers::THINNED_BATCHES, "true".parse()?);
    let mut events = wire::connect(&address).await?.subscribe(request).await?.into_inner();

    next(&mut events, |event| matches!(event, Event::Batches(_))).await??.context("it ended before the record")?;
    assert!(next(&mut events, |event| matches!(event, Event::Ended(_))).await??.is_none());
    cluster.finish().await
}

#[tokio::test(flavor = "multi_thread")]
async fn the_base_offset_of_a_published_batch_is_ignored() -> anyhow::Result<()> {
    let (cluster, address, topic_id) = single_node().await?;
    let mut batch = wire::batch(&["second"]).to_vec();
    batch[..8].fill(0xff);
    assert_eq!(wire::store(&address, &topic_id, 0, batch.into()).await?, (1, false));
    wire::replica_bytes(&address, &topic_id, 0, 2).await?;
    cluster.finish().await
}

#[tokio::test(flavor = "multi_thread")]
async fn a_stream_ends_at_its_deadline() -> anyhow::Result<()> {
    let (cluster, address, topic_id) = single_node().await?;
    let mut events = half_closed(&address, &topic_id, 1 << 20, Some("2S")).await?;
    let ended = next(&mut events, |_| false).await?.err().context("the stream ended with OK")?;
    assert_eq!(ended.code(), Code::DeadlineExceeded, "{ended}");
    cluster.finish().await
}

#[tokio::test(flavor = "multi_thread")]
async fn a_bad_message_ends_a_stream_with_an_error_status() -> anyhow::Result<()> {
    let (cluster, address, _) = single_node().await?;
    for path in ["/busbar.v1.Broker/Publish", "/busbar.v1.Broker/Subscribe", "/busbar.v1.Groups/Member"] {
        // The three bytes that follow are not a protobuf message.
        for (declared, code) in [(3, Code::Internal), (2 << 30, Code::ResourceExhausted)] {
            let status = wire::declare_message(&address, path, declared).await.context(path)?;
            assert_eq!(status, code as i32, "{path} with {declared} bytes declared");
        }
    }
    cluster.finish().await
}
