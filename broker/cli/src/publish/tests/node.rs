//! A node with its HTTP API in the test's process.

use anyhow::Context as _;
use busbar_broker::{config::Config, tls::Tls};
use busbar_client::Client;
use busbar_env::Env;
use busbar_listener::http::HttpServer;
use busbar_node::Node;
use tempfile::TempDir;
use tokio::{
    io::{AsyncReadExt as _, AsyncWriteExt as _},
    net::TcpStream,
};

use crate::{
    gateway::{Gateway, browser_check},
    serve::DISK,
};

pub(super) struct TestNode {
    node: Node,
    http: HttpServer,
    pub(super) client: Client,
    _dir: TempDir,
}

impl TestNode {
    pub(super) async fn start() -> anyhow::Result<Self> {
        let dir = tempfile::tempdir()?;
        let flags = [
            ("node.data_dir", &*dir.path().join("data").to_string_lossy()),
            ("listen.address", "127.0.0.1:0"),
            ("listen.peer_address", "127.0.0.1:0"),
            ("listen.http_address", "127.0.0.1:0"),
            ("log.journal_file_bytes", "16MiB"),
            ("log.journal_files_max", "4"),
            ("log.reserve_disk_bytes", "64MiB"),
        ]
        .map(|(key, value)| (key.to_owned(), value.to_owned()));
        let config = Config::load(None, std::iter::empty(), &flags)?;

        let env = Env::system(DISK);
        let tls = Tls::load(&config, &env)?;
        let gateway = Gateway::start(&config);
        let address = config.listen.http_address.as_ref().context("no HTTP port")?;
        let idle_timeout = config.listen.http_idle_timeout_ms.duration();
        let api = Some(gateway.router());
        let http = HttpServer::start(address, idle_timeout, &env, tls.clone(), browser_check(&config), api)?;

        let node = Node::start_with_tls(config, env, tls).await?;
        gateway.attach(&node);
        http.attach(node.broker().clone());
        node.broker().monitoring.wait_for_cluster().await;
        let client = Client::builder().without_environment().servers(node.address()).build().await?;
        Ok(Self { node, http, client, _dir: dir })
    }

    pub(super) fn address(&self) -> &str {
        self.node.address()
    }

    /// Sends a request such as `GET /path`, and returns the status and the body.
    pub(super) async fn http(&self, request: &str, headers: &[String], body: &str) -> anyhow::Result<(u16, String)> {
        let address = self.http.address();
        // With HTTP/1.0, the response is not chunked and ends with the connection.
        let mut text = format!("{request} HTTP/1.0\r\nHost: {address}\r\nContent-Length: {}\r\n", body.len());
        text.extend(headers.iter().map(|header| format!("{header}\r\n")));
        let mut stream = TcpStream::connect(address).await?;
        stream.write_all(format!("{text}\r\n{body}").as_bytes()).await?;

        let mut response = String::new();
        stream.read_to_string(&mut response).await?;
        let (head, body) = response.split_once("\r\n\r\n").context("the response has no head")?;
        Ok((head.split(' ').nth(1).context("the response has no status")?.parse()?, body.to_owned()))
    }

    pub(super) async fn stop(self) {
        self.node.shutdown().await;
    }
}
