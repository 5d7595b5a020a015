//! Growing and shrinking windows, seen from HTTP/2 clients on paused time.

use std::{
    future::poll_fn,
    sync::Arc,
    time::{Duration, Instant},
};

use busbar_broker::tls::ConnectionSecurity;
use busbar_env::{Clock, Tasks, clock::deadline_after};
use bytes::Bytes;
use h2::{
    SendStream,
    client::{ResponseFuture, SendRequest},
};
use http_body_util::BodyExt as _;
use tokio::{
    sync::watch,
    time::{sleep, timeout},
};
use tonic::{codegen::http::Request, service::Routes};

use super::connection::serve;
use crate::connection::{
    preface::Connection,
    tracker::{ConnectionLimits, ConnectionTracker},
};

const BUDGET: usize = 64 << 20;
const SMALL: usize = 65_535;
const LARGE: usize = 4 << 20;
const IDLE: Duration = Duration::from_secs(2);

struct PausedClock;

impl Clock for PausedClock {
    fn now(&self) -> Instant {
        deadline_after(Duration::ZERO).into_std()
    }

    fn unix_ms(&self) -> i64 {
        0
    }
}

/// With paused time, a sleep returns only when all tasks wait.
async fn settle() {
    sleep(Duration::from_millis(1)).await;
}

fn start_tracker(tasks: &Tasks) -> Arc<ConnectionTracker> {
    let limits = ConnectionLimits { windows_bytes: BUDGET, ..ConnectionLimits::new(4_096, 8 << 20, 1 << 20) };
    ConnectionTracker::start(limits, Arc::new(PausedClock), tasks)
}

/// A connection with one long-lived stream. The server discards what it reads.
struct Client {
    requests: SendRequest<Bytes>,
    stream: (ResponseFuture, SendStream<Bytes>),
    is_read: watch::Sender<bool>,
}

fn open(requests: &mut SendRequest<Bytes>) -> (ResponseFuture, SendStream<Bytes>) {
    requests.send_request(Request::post("https://a/b").body(()).unwrap(), false).unwrap()
}

/// A gRPC message of `bytes` bytes, including its prefix.
fn message(bytes: usize) -> Bytes {
    let mut message = vec![0; bytes];
    message[1..5].copy_from_slice(&(bytes as u32 - 5).to_be_bytes());
    message.into()
}

impl Client {
    async fn connect(tracker: &Arc<ConnectionTracker>) -> Self {
        let (is_read, mut gate) = watch::channel(true);
        let routes = Routes::from(axum::Router::new().fallback(move |request: axum::extract::Request| async move {
            let mut body = request.into_body();
            while gate.wait_for(|is_read| *is_read).await.is_ok() {
                let Some(Ok(_)) = body.frame().await else { return };
            }
        }));

        let (near, far) = tokio::io::duplex(1 << 16);
        let permit = tracker.try_admit("a client".to_owned()).unwrap();
        let connection = Connection::new(Box::new(far), ConnectionSecurity::default(), permit);
        tokio::spawn(serve(connection, routes, 256, Tasks::new()));

        let handshake = h2::client::Builder::new().max_send_buffer_size(64 << 20).handshake(near);
        let (mut requests, connection) = handshake.await.unwrap();
        tokio::spawn(connection);
        Self { stream: open(&mut requests), requests, is_read }
    }

    async fn send(&mut self, bytes: usize) {
        self.stream.1.send_data(message(bytes), false).unwrap();
        settle().await;
    }

    /// Sends for long enough that other windows shrink.
    async fn send_backlog(&mut self) {
        for _ in 0..3 {
            self.send(1 << 20).await;
            sleep(Duration::from_millis(100)).await;
        }
    }

    /// The bytes that the stream may send without waiting for the server.
    async fn credit(&mut self) -> usize {
        self.stream.1.reserve_capacity(32 << 20);
        settle().await;
        let credit = self.stream.1.capacity();
        self.stream.1.reserve_capacity(0);
        credit
    }

    /// Checks that the server reads the stream to its end.
    async fn finish(mut self) {
        assert!(futures::poll!(poll_fn(|cx| self.stream.1.poll_reset(cx))).is_pending());
        self.stream.1.send_data(message(100), true).unwrap();
        timeout(IDLE, self.stream.0).await.expect("the stream has credit").expect("the stream is open");
    }
}

#[tokio::test(start_paused = true)]
async fn only_a_window_that_fills_grows() {
    let tracker = start_tracker(&Tasks::new());
    let mut client = Client::connect(&tracker).await;
    for _ in 0..100 {
        client.send(1_000).await;
        sleep(Duration::from_millis(20)).await;
    }
    assert_eq!(tracker.stats().window_bytes, 0);

    client.send_backlog().await;
    assert!(client.credit().await > LARGE / 2);

    client.finish().await;
    settle().await;
    assert_eq!(tracker.stats().window_bytes, 0);
}

#[tokio::test(start_paused = true)]
async fn a_producer_gets_the_windows_of_2000_idle_clients_whose_streams_survive() {
    let tracker = start_tracker(&Tasks::new());
    let mut crowd = Vec::new();
    for _ in 0..2_000 {
        let mut client = Client::connect(&tracker).await;
        client.send(40_000).await;
        assert!(tracker.stats().window_bytes <= BUDGET);
        crowd.push(client);
    }
    sleep(IDLE).await;
    assert!(tracker.stats().window_bytes > BUDGET / 2);

    let mut producer = Client::connect(&tracker).await;
    producer.send_backlog().await;

    assert!(producer.credit().await > LARGE / 2);
    assert_eq!(tracker.stats().window_bytes, 4 * LARGE - SMALL);
    for client in crowd {
        client.finish().await;
    }
}

/// Lets another client need the window of every idle connection, and leave.
async fn reclaim(tracker: &Arc<ConnectionTracker>) {
    sleep(IDLE).await;
    let mut other = Client::connect(tracker).await;
    other.send_backlog().await;
    other.finish().await;
    sleep(IDLE).await;
}

#[tokio::test(start_paused = true)]
async fn a_reclaimed_window_has_credit_and_grows_again() {
    let tracker = start_tracker(&Tasks::new());
    let mut client = Client::connect(&tracker).await;
    // Too little for h2 to return the credit of a large window, and more than a small window.
    client.send(1 << 20).await;

    reclaim(&tracker).await;
    assert_eq!(client.credit().await, SMALL);

    client.send_backlog().await;
    assert!(client.credit().await > LARGE / 2);
}

#[tokio::test(start_paused = true)]
async fn unread_bytes_stay_in_the_budget_until_they_are_read() {
    let tracker = start_tracker(&Tasks::new());
    let mut client = Client::connect(&tracker).await;
    client.send_backlog().await;
    client.is_read.send_replace(false);
    client.send(100).await;
    client.send(2 << 20).await;

    reclaim(&tracker).await;
    assert_eq!(tracker.stats().window_bytes, (2 << 20) - SMALL);

    client.is_read.send_replace(true);
    reclaim(&tracker).await;
    assert_eq!(tracker.stats().window_bytes, 0);
    client.finish().await;
}

#[tokio::test(start_paused = true)]
async fn old_credit_that_many_streams_spend_is_bounded_by_the_request_pool() {
    let tasks = Tasks::new();
    let tracker = start_tracker(&tasks);
    let mut client = Client::connect(&tracker).await;
    client.send_backlog().await;
    reclaim(&tracker).await;

    client.is_read.send_replace(false);
    let mut streams: Vec<_> = (0..120).map(|_| open(&mut client.requests)).collect();
    for (_, body) in &mut streams {
        body.send_data(message(SMALL), false).unwrap();
    }
    settle().await;
    assert_eq!(tracker.stats().unfinished_bytes, 119 * SMALL);

    sleep(Duration::from_secs(6)).await;
    assert_eq!(tracker.stats().evicted, 1);
    assert_eq!(tracker.stats().unfinished_bytes, 0);
}

#[tokio::test(start_paused = true)]
async fn a_new_connection_may_fill_its_window_with_small_messages() {
    let tracker = start_tracker(&Tasks::new());
    let mut client = Client::connect(&tracker).await;
    client.is_read.send_replace(false);
    for _ in 0..3_000 {
        client.send(30).await;
    }

    client.is_read.send_replace(true);
    client.finish().await;
    assert_eq!(tracker.stats().evicted, 0);
}
