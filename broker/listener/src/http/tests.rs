//! The HTTP port of a node that has not finished its start, and the port's limits.

use busbar_broker::config::{Config, SecurityMode};
use busbar_env::{SystemClock, SystemDisk, state::MemoryState};
use tokio::{
    io::{AsyncReadExt as _, AsyncWriteExt as _},
    net::TcpStream,
};
use tower::ServiceExt as _;

use super::{transport::HEAD_BYTES_MAX, *};
use crate::connection::preface::Connection;

/// Long enough that only a hang reaches it.
const TIMEOUT: Duration = Duration::from_secs(60);

fn idle_timeout() -> Duration {
    Config::default().listen.http_idle_timeout_ms.duration()
}

fn router_in(mode: SecurityMode) -> Router {
    routes::router(Arc::new(Endpoints::new(Tasks::new(), 0, mode, Box::new(|_| Ok(())))))
}

fn start() -> HttpServer {
    start_with(None)
}

fn start_with(gateway: Option<Router>) -> HttpServer {
    let env = Env::system(SystemDisk {
        open_state: |_| Ok(Arc::new(MemoryState::default())),
        open_index: |_| Ok(Arc::new(MemoryState::default())),
    });
    HttpServer::start(
        &HostPort::new("127.0.0.1", 0),
        idle_timeout(),
        &env,
        Tls::load(&Config::default(), &env).unwrap(),
        Box::new(|_| Ok(())),
        gateway,
    )
    .unwrap()
}

/// Sends the bytes and returns what arrives until the server closes the connection.
async fn exchange(server: &HttpServer, request: &str) -> String {
    let mut stream = TcpStream::connect(server.address()).await.unwrap();
    stream.write_all(request.as_bytes()).await.unwrap();
    let mut response = Vec::new();
    tokio::time::timeout(TIMEOUT, stream.read_to_end(&mut response)).await.expect("the connection is closed").unwrap();
    String::from_utf8(response).unwrap()
}

async fn request(server: &HttpServer, line: &str) -> String {
    exchange(server, &format!("{line} HTTP/1.1\r\nHost: a\r\nConnection: close\r\n\r\n")).await
}

#[tokio::test]
async fn a_starting_node_is_live_and_not_ready() {
    let server = start();
    for (line, status, text) in [
        ("GET /livez", 200, "\r\n\r\nok\n"),
        ("GET /healthz", 200, "\r\n\r\nok\n"),
        ("HEAD /livez", 200, "content-length: 3"),
        ("GET /readyz", 503, "[-]started failed: the node is recovering"),
        ("GET /readyz?verbose&exclude=quorum%2Cdisk&exclude=", 503, "[-]started failed"),
        ("GET /readyz?exclude=started", 400, "only these checks can be excluded: quorum, "),
        ("GET /metrics", 200, "\nbusbar_ready 0\n"),
        ("GET /version", 200, concat!("\"version\":\"", env!("CARGO_PKG_VERSION"), "\"")),
        ("GET /", 404, "/readyz"),
        ("POST /readyz", 405, "allow: GET"),
    ] {
        let response = request(&server, line).await;
        assert!(response.starts_with(&format!("HTTP/1.1 {status} ")), "{line}: {response}");
        assert!(response.contains(text), "{line}: {response}");
    }
}

#[tokio::test]
async fn an_enforcing_node_serves_only_probes_while_it_starts() {
    let router = router_in(SecurityMode::Enforced);
    for (path, status) in [("/livez", 200), ("/healthz", 200), ("/metrics", 503), ("/version", 503)] {
        let request = hyper::Request::get(path).body(axum::body::Body::empty()).unwrap();
        assert_eq!(router.clone().oneshot(request).await.unwrap().status(), status, "{path}");
    }
}

#[tokio::test]
async fn only_a_pull_ends_when_its_client_shuts_down_its_side() {
    let slow = axum::routing::post(|| tokio::time::sleep(Duration::from_millis(50)));
    let endless = axum::routing::post(std::future::pending::<()>);
    let server = start_with(Some(Router::new().route("/v1/groups/g/ack", slow).route("/v1/groups/g/pull", endless)));
    for (line, status) in [("GET /livez", 200), ("POST /v1/groups/g/ack", 200), ("POST /v1/groups/g/pull", 400)] {
        let mut stream = TcpStream::connect(server.address()).await.unwrap();
        let mut response = String::new();
        stream.write_all(format!("{line} HTTP/1.0\r\n\r\n").as_bytes()).await.unwrap();
        stream.shutdown().await.unwrap();
        tokio::time::timeout(TIMEOUT, stream.read_to_string(&mut response)).await.unwrap().unwrap();
        assert!(response.starts_with(&format!("HTTP/1.0 {status} ")), "{line}: {response}");
    }
}

#[tokio::test]
async fn bad_requests_are_refused() {
    let server = start();
    let endless = format!("GET /livez HTTP/1.1\r\nA: {}", "a".repeat(HEAD_BYTES_MAX));
    assert!(exchange(&server, &endless[..HEAD_BYTES_MAX]).await.starts_with("HTTP/1.1 431 "));
    assert!(exchange(&server, "\u{1}\u{2}\r\n\r\n").await.starts_with("HTTP/1.1 400 "));
}

#[tokio::test]
async fn the_refusal_of_a_long_head_names_the_limit_and_replaces_no_other_response() {
    const LOOKALIKE: &str = "HTTP/1.1 431 is this value";
    let server = start_with(Some(Router::new().fallback(async || LOOKALIKE)));
    let mut stream = TcpStream::connect(server.address()).await.unwrap();
    stream.write_all(b"GET /v1/a HTTP/1.1\r\nHost: a\r\n\r\n").await.unwrap();
    let mut first = Vec::new();
    while !first.ends_with(LOOKALIKE.as_bytes()) {
        first.push(tokio::time::timeout(TIMEOUT, stream.read_u8()).await.unwrap().unwrap());
    }

    let mut second = String::new();
    stream.write_all(format!("GET /livez HTTP/1.1\r\n{}\r\n", "A: a\r\n".repeat(101)).as_bytes()).await.unwrap();
    tokio::time::timeout(TIMEOUT, stream.read_to_string(&mut second)).await.unwrap().unwrap();
    let long = exchange(&server, &format!("GET /{}", "a".repeat(HEAD_BYTES_MAX))).await;
    for response in [second, long] {
        let (head, body) = response.split_once("\r\n\r\n").unwrap();
        assert!(head.ends_with(&format!("content-length: {}", body.len())), "{response}");
        let problem: serde_json::Value = serde_json::from_str(body).unwrap();
        assert!(problem["detail"].as_str().unwrap().contains("32 KiB"), "{problem}");
    }
}

#[tokio::test]
async fn a_client_that_is_still_sending_gets_its_refusal() {
    let server = start();
    // More than the sockets buffer.
    let body = vec![b'a'; 16 << 20];
    let unread_body = format!("POST /readyz HTTP/1.1\r\nHost: a\r\nContent-Length: {}\r\n\r\n", body.len());
    for (head, status) in [(&*unread_body, 405), ("GET /livez HTTP/1.1\r\nA: ", 431)] {
        let mut stream = TcpStream::connect(server.address()).await.unwrap();
        let mut response = String::new();
        stream.write_all(head.as_bytes()).await.unwrap();
        stream.write_all(&body).await.unwrap();
        tokio::time::timeout(TIMEOUT, stream.read_to_string(&mut response)).await.unwrap().unwrap();
        assert!(response.starts_with(&format!("HTTP/1.1 {status} ")), "{response}");
    }
}

#[tokio::test]
async fn silent_connections_do_not_lock_out_a_probe() {
    let server = start();
    let mut silent = Vec::new();
    for _ in 0..limits().connections_max + 64 {
        silent.push(TcpStream::connect(server.address()).await.unwrap());
    }
    assert!(request(&server, "GET /livez").await.starts_with("HTTP/1.1 200 "));
    let oldest = tokio::time::timeout(TIMEOUT, silent[0].read(&mut [0])).await.expect("it was evicted");
    assert!(matches!(oldest, Ok(0) | Err(_)));
}

#[tokio::test(start_paused = true)]
async fn a_client_that_stops_sending_or_reading_is_disconnected() {
    let router = router_in(SecurityMode::Open);
    let router_of = |_: &str| router.clone();
    let tracker = ConnectionTracker::new(limits(), Arc::new(SystemClock));
    for sent in ["", "GET /li", "GET /livez HTTP/1.1\r\n\r\n"] {
        // Too small for a response.
        let (mut client, server) = tokio::io::duplex(32);
        client.write_all(sent.as_bytes()).await.unwrap();
        let served = transport::serve(
            Connection::new(Box::new(server), Default::default(), tracker.try_admit("a".to_owned()).unwrap()),
            idle_timeout(),
            &router_of,
        );
        assert!(tokio::time::timeout(Duration::from_secs(120), served).await.is_ok(), "{sent:?}");
    }
    assert_eq!(tracker.stats().open, 0);
}

#[tokio::test(start_paused = true)]
async fn an_idle_connection_outlasts_a_proxys_timeout_and_is_then_closed() {
    const PROXY_IDLE_TIMEOUT: Duration = Duration::from_secs(600);
    let router = router_in(SecurityMode::Open);
    let router_of = |_: &str| router.clone();
    let tracker = ConnectionTracker::new(limits(), Arc::new(SystemClock));
    let (mut client, server) = tokio::io::duplex(4096);
    let connection = Connection::new(Box::new(server), Default::default(), tracker.try_admit("a".to_owned()).unwrap());
    let mut served = Box::pin(transport::serve(connection, idle_timeout(), &router_of));

    for _ in 0..2 {
        client.write_all(b"GET /livez HTTP/1.1\r\n\r\n").await.unwrap();
        tokio::time::timeout(PROXY_IDLE_TIMEOUT, &mut served).await.expect_err("the connection stays open");
    }
    tokio::time::timeout(idle_timeout(), served).await.expect("the connection is closed");

    let mut responses = String::new();
    client.read_to_string(&mut responses).await.unwrap();
    assert_eq!(responses.matches("HTTP/1.1 200 ").count(), 2, "{responses}");
}
