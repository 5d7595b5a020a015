//! A connection to one broker, with one request in flight.

use std::{io, time::Duration};

use busbar_env::net::{Net as _, Stream};
use busbar_kafka::{ApiKey, Limits, Request, Response, messages::api_versions::ApiVersionsRequest};
use tokio::{
    io::{AsyncReadExt as _, AsyncWriteExt as _},
    time::timeout,
};

use super::REQUEST_TIMEOUT_MS;
use crate::net::Interface;

/// The Java client's default.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(10);

pub(super) struct Connection {
    stream: Stream,
    correlation_id: i32,
}

impl Connection {
    pub(super) async fn open(interface: &Interface, address: &str) -> io::Result<Self> {
        let mut opened = Self { stream: timeout(CONNECT_TIMEOUT, interface.dial(address)).await??, correlation_id: 0 };
        // Brokers rely on this round trip to recognize a late EndTxn.
        opened.call(ApiKey::ApiVersions, 2, ApiVersionsRequest::default().into()).await?;
        Ok(opened)
    }

    /// Panics at a malformed response, because the network damages no bytes.
    pub(super) async fn call(&mut self, api: ApiKey, version: i16, request: Request) -> io::Result<Response> {
        self.correlation_id += 1;
        let frame = request.encode(version, self.correlation_id, Some("sim")).into_bytes();
        let frame = timeout(Duration::from_millis(REQUEST_TIMEOUT_MS as u64), self.exchange(&frame)).await??;
        let (correlation_id, response) = Response::decode(api, version, frame.into(), Limits::default())
            .unwrap_or_else(|error| panic!("a response to {api:?} can't be decoded: {error}"));
        assert_eq!(correlation_id, self.correlation_id, "{api:?} got another request's response");
        Ok(response)
    }

    pub(super) async fn call_late(mut self, delay: Duration, api: ApiKey, version: i16, request: Request) {
        tokio::time::sleep(delay).await;
        let response = self.call(api, version, request).await;
        tracing::debug!(?response, "{api:?} {version} has arrived {delay:?} late");
    }

    async fn exchange(&mut self, request: &[u8]) -> io::Result<Vec<u8>> {
        self.stream.write_all(request).await?;
        let length = self.stream.read_u32().await?;
        let mut response = vec![0; length as usize];
        self.stream.read_exact(&mut response).await?;
        Ok(response)
    }
}
