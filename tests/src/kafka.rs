//! Raw requests of Kafka's protocol on one connection. Nothing is retried and no version is negotiated, so a test sees
//! exactly what the node responds.

use std::{collections::VecDeque, time::Duration};

use anyhow::{Context, anyhow, ensure};
use busbar_kafka::{
    ApiKey, ApiRequest, Limits, Response,
    messages::{MetadataRequest, MetadataResponse},
};
use bytes::Bytes;
use rustls::pki_types::ServerName;
use tokio::{
    io::{AsyncRead, AsyncReadExt as _, AsyncWrite, AsyncWriteExt as _},
    net::TcpStream,
};

use crate::{
    process::ProcessCluster,
    secure::Credentials,
    wait::{eventually, within},
};

/// Timeout for a response. It allows for a rebalance on a busy machine.
const RESPONSE_LIMIT: Duration = Duration::from_secs(60);

trait Stream: AsyncRead + AsyncWrite + Send + Sync + Unpin {}

impl<T: AsyncRead + AsyncWrite + Send + Sync + Unpin> Stream for T {}

/// One connection to a node's Kafka port.
pub struct KafkaClient {
    /// Sent in the header of each request.
    pub client_id: String,
    stream: Box<dyn Stream>,
    last_correlation_id: i32,
    /// The API, version and correlation id of each request that has no response yet.
    sent: VecDeque<(ApiKey, i16, i32)>,
}

impl KafkaClient {
    /// Connects in plaintext.
    ///
    /// # Errors
    /// The connection fails.
    pub async fn connect(address: &str) -> anyhow::Result<Self> {
        Self::connect_with(address, &Credentials::default()).await
    }

    /// Connects with the TLS settings of `credentials`. Their token is not used, because that takes SASL.
    ///
    /// # Errors
    /// The connection or the handshake fails.
    pub async fn connect_with(address: &str, credentials: &Credentials) -> anyhow::Result<Self> {
        let tcp = TcpStream::connect(address).await.with_context(|| format!("can't connect to {address}"))?;
        tcp.set_nodelay(true)?;
        let stream: Box<dyn Stream> = match credentials.tls(&[])? {
            Some(tls) => Box::new(tls.connect(ServerName::from(tcp.peer_addr()?.ip()), tcp).await?),
            None => Box::new(tcp),
        };
        Ok(Self { client_id: "test".to_owned(), stream, last_correlation_id: 0, sent: VecDeque::new() })
    }

    /// Sends a request and returns its response.
    ///
    /// # Errors
    /// As [`Self::receive`].
    pub async fn call<R: ApiRequest>(&mut self, version: i16, request: R) -> anyhow::Result<R::Response> {
        self.send(version, request).await?;
        self.receive().await
    }

    /// Sends a request, whose response [`Self::receive`] returns.
    ///
    /// # Errors
    /// The connection is closed.
    pub async fn send<R: ApiRequest>(&mut self, version: i16, request: R) -> anyhow::Result<()> {
        self.send_together(version, [request]).await
    }

    /// Sends several requests in one write. Between two writes, the node could respond to the first request, and would
    /// then treat the second as one that was not pipelined.
    ///
    /// # Errors
    /// The connection is closed.
    pub async fn send_together<R: ApiRequest>(
        &mut self,
        version: i16,
        requests: impl IntoIterator<Item = R>,
    ) -> anyhow::Result<()> {
        let mut frames = Vec::new();
        for request in requests {
            frames.extend_from_slice(&self.next_frame(version, request));
            self.sent.push_back((R::KEY, version, self.last_correlation_id));
        }

        self.send_bytes(&frames).await
    }

    /// Sends a request that has no response: Produce with `acks=0`.
    ///
    /// # Errors
    /// The connection is closed.
    pub async fn send_unanswered<R: ApiRequest>(&mut self, version: i16, request: R) -> anyhow::Result<()> {
        let frame = self.next_frame(version, request);
        self.send_bytes(&frame).await
    }

    /// Encodes a request with the next correlation id.
    fn next_frame<R: ApiRequest>(&mut self, version: i16, request: R) -> Bytes {
        self.last_correlation_id += 1;
        request.into().encode(version, self.last_correlation_id, Some(&self.client_id)).into_bytes()
    }

    /// Sends bytes as they are, without a length.
    ///
    /// # Errors
    /// The connection is closed.
    pub async fn send_bytes(&mut self, bytes: &[u8]) -> anyhow::Result<()> {
        self.stream.write_all(bytes).await?;
        Ok(self.stream.flush().await?)
    }

    /// The response to the oldest request that has none yet.
    ///
    /// # Errors
    /// The connection is closed, the wait times out, or the response is not the expected one.
    pub async fn receive<T: TryFrom<Response, Error = ApiKey>>(&mut self) -> anyhow::Result<T> {
        let (api, version, expected) = self.sent.pop_front().context("no request waits for a response")?;
        let frame = self.receive_frame().await?.with_context(|| format!("closed without a response to {api:?}"))?;
        let (correlation_id, response) = Response::decode(api, version, frame, Limits::default())?;
        ensure!(correlation_id == expected, "request {expected} got the response to {correlation_id}");
        T::try_from(response).map_err(|api| anyhow!("the next response is one to {api:?}"))
    }

    /// The next frame without its length; `None` if the node has closed the connection.
    ///
    /// # Errors
    /// The wait times out, or the frame is cut short.
    pub async fn receive_frame(&mut self) -> anyhow::Result<Option<Bytes>> {
        within(RESPONSE_LIMIT, "the node responds or closes the connection", async {
            let Ok(length) = self.stream.read_u32().await else { return Ok(None) };
            let mut frame = Vec::new();
            (&mut self.stream).take(length.into()).read_to_end(&mut frame).await?;
            ensure!(frame.len() == length as usize, "a response of {length} bytes ends after {}", frame.len());
            Ok(Some(frame.into()))
        })
        .await
    }
}

/// Waits until each running node with a Kafka port lists all of them.
pub(crate) async fn wait_until_listed(cluster: &ProcessCluster) -> anyhow::Result<()> {
    let nodes = cluster.ids().into_iter().filter_map(|id| cluster.node(id).ok());
    let nodes: Vec<_> = nodes.filter(|node| node.is_running() && node.kafka_address.is_some()).collect();
    for node in &nodes {
        eventually(RESPONSE_LIMIT, &format!("node {} lists all Kafka ports", node.id), || async {
            let mut client = KafkaClient::connect_with(node.kafka_address()?, &cluster.admin()).await?;
            let MetadataResponse { brokers, .. } = client.call(12, MetadataRequest::default()).await?;
            let is_listed = |id: u64| brokers.iter().any(|broker| u64::try_from(broker.node_id) == Ok(id));
            ensure!(nodes.iter().all(|node| is_listed(node.id)), "it lists {brokers:?}");
            Ok(())
        })
        .await?;
    }
    Ok(())
}
