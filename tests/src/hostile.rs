//! Misbehaving clients that never finish a request or never read a response. They use HTTP/2 directly, so that no
//! library corrects their behaviour.

use std::{future::poll_fn, task::Poll, time::Duration};

use anyhow::Context;
use busbar_proto::v1::{SubscribeRequest, broker_client::BrokerClient, subscribe_request};
use bytes::Bytes;
use futures::{StreamExt as _, stream};
use tokio::{io::AsyncWriteExt as _, net::TcpStream, task::JoinHandle};
use tonic::transport::Channel;

use crate::wait::within;

/// HTTP/2's default window: a conforming sender sends no more than this to a client that does not read.
const WINDOW: u32 = 65_535;
const CHUNK_BYTES: usize = 64 << 10;
const CONNECT_LIMIT: Duration = Duration::from_secs(20);

/// A subscriber with unlimited credit that never reads. It disconnects when dropped.
#[derive(Debug)]
pub struct StalledSubscriber(JoinHandle<()>);

impl StalledSubscriber {
    /// Opens the subscription and leaves its responses unread.
    ///
    /// # Errors
    /// The node does not respond.
    pub async fn subscribe(address: &str, open: subscribe_request::Open) -> anyhow::Result<Self> {
        let endpoint = Channel::from_shared(format!("http://{address}"))?
            .initial_stream_window_size(WINDOW)
            .initial_connection_window_size(WINDOW);
        let request_future = async {
            let mut client = BrokerClient::new(endpoint.connect().await?);
            let action = Some(subscribe_request::Action::Open(open));
            let request = SubscribeRequest { subscription: 1, action };
            let requests = stream::iter([request]).chain(stream::pending());
            Ok(client.subscribe(requests).await?.into_inner())
        };
        let events = within(CONNECT_LIMIT, "a stalled subscriber subscribes", request_future).await?;
        Ok(Self(tokio::spawn(async move {
            let _events = events;
            std::future::pending::<()>().await;
        })))
    }
}

impl Drop for StalledSubscriber {
    fn drop(&mut self) {
        self.0.abort();
    }
}

/// What an idle connection sends after connecting. None of these sends a request.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum IdleHandshake {
    /// Nothing.
    Silent,
    /// Half of the HTTP/2 preface.
    Half,
    /// The whole HTTP/2 preface.
    Whole,
    /// The start of a TLS handshake.
    Tls,
}

impl IdleHandshake {
    /// All kinds.
    pub const ALL: [Self; 4] = [Self::Silent, Self::Half, Self::Whole, Self::Tls];

    fn bytes(self) -> &'static [u8] {
        match self {
            Self::Silent => b"",
            Self::Half => b"PRI * HTTP/2.0\r\n",
            // The preface and an empty SETTINGS frame.
            Self::Whole => b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n\x00\x00\x00\x04\x00\x00\x00\x00\x00",
            Self::Tls => b"\x16\x03\x01\x02\x00\x01\x00\x01",
        }
    }
}

/// Opens a connection, sends the bytes of `how`, and leaves it idle.
///
/// # Errors
/// The node refuses the connection or closes it immediately.
pub async fn connect_idle(address: &str, how: IdleHandshake) -> std::io::Result<TcpStream> {
    let mut stream = TcpStream::connect(address).await?;
    stream.write_all(how.bytes()).await?;
    Ok(stream)
}

/// Starts a 1 MiB message and sends it at `bytes_per_second` until the node resets the stream.
///
/// # Errors
/// The connection fails, or the node closes it, which is the expected behaviour.
pub async fn drip(address: &str, path: &str, bytes_per_second: u32) -> anyhow::Result<()> {
    let (sender, connection) = h2::client::handshake(TcpStream::connect(address).await?).await?;
    let dripping = async {
        let (response, mut body) = sender.ready().await?.send_request(grpc(address, path)?, false)?;
        body.send_data(Bytes::from_static(&[0, 0, 16, 0, 0]), false)?;
        let mut ticks = tokio::time::interval(Duration::from_secs(1) / bytes_per_second);
        loop {
            ticks.tick().await;
            if let Poll::Ready(reason) = futures::poll!(poll_fn(|cx| body.poll_reset(cx))) {
                drop(response);
                reason?;
                return anyhow::Ok(());
            }
            body.send_data(Bytes::from_static(b"x"), false)?;
        }
    };
    tokio::select! {
        dripped = dripping => dripped,
        ended = connection => Ok(ended?),
    }
}

fn grpc(address: &str, path: &str) -> anyhow::Result<http::Request<()>> {
    let request = http::Request::post(format!("http://{address}{path}"));
    Ok(request.header("content-type", "application/grpc").header("te", "trailers").body(())?)
}

/// Starts `messages` messages on one connection, sends `bytes` bytes of each without completing it, and waits for the
/// node to close the connection. Returns the number of bytes sent.
///
/// # Errors
/// The connection fails, or the node does not close it in time.
pub async fn never_finish(address: &str, path: &str, messages: usize, bytes: usize) -> anyhow::Result<usize> {
    let (sender, connection) = h2::client::handshake(TcpStream::connect(address).await?).await?;
    let mut connection = tokio::spawn(connection);
    let mut sent = 0;
    let mut streams = Vec::new();
    let sending = async {
        for _ in 0..messages {
            let mut ready = sender.clone().ready().await?;
            let (response, mut body) = ready.send_request(grpc(address, path)?, false)?;
            let declared = u32::try_from(bytes + 1)?.to_be_bytes();
            body.send_data([&[0][..], &declared].concat().into(), false)?;
            let mut left = bytes;
            while left > 0 {
                body.reserve_capacity(left.min(CHUNK_BYTES));
                let granted = poll_fn(|cx| body.poll_capacity(cx)).await.context("the stream ended")??;
                let chunk = granted.min(left);
                body.send_data(Bytes::from(vec![0; chunk]), false)?;
                left -= chunk;
                sent += chunk;
            }
            streams.push((response, body));
        }
        anyhow::Ok(())
    };
    // An error here means that the node has reacted.
    let _ = within(CONNECT_LIMIT, "incomplete messages are sent", sending).await;
    let closed = async { Ok((&mut connection).await.map(drop)?) };
    let closed = within(CONNECT_LIMIT, "the node closes the connection", closed).await;
    connection.abort();
    closed.map(|()| sent)
}
