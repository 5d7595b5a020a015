//! Runs the gateway outside a node, to work on it without building the broker:
//!
//! ```sh
//! cargo run -p busbar-gateway --example standalone -- 127.0.0.1:8080 127.0.0.1:7400
//! ```
//! It passes on each caller's token. For a cluster with TLS, set `BUSBAR_TLS_CA`.

use std::sync::Arc;

use anyhow::Context as _;
use axum::{
    extract::Request,
    http::{header::AUTHORIZATION, request::Parts},
    response::Response,
};
use busbar_client::{Client, ClientBuilder, ClientError, Reason, Refusal};
use busbar_gateway::{Backend, Identity, IdentityKey, Options};
use futures::{FutureExt as _, future::BoxFuture};
use ring::digest::{SHA256, digest};

struct Remote(ClientBuilder);

struct Bearer {
    builder: ClientBuilder,
    key: IdentityKey,
    /// Stands for the principal, which only the cluster knows.
    name: String,
}

impl Backend for Remote {
    fn identify<'a>(&'a self, head: &'a Parts) -> BoxFuture<'a, Result<Arc<dyn Identity>, Refusal>> {
        let token = head.headers.get(AUTHORIZATION).and_then(|value| value.to_str().ok()?.strip_prefix("Bearer "));
        let builder = token.into_iter().fold(self.0.clone(), ClientBuilder::token);
        let mut key = IdentityKey::default();
        key.copy_from_slice(digest(&SHA256, token.unwrap_or_default().as_bytes()).as_ref());
        async move { Ok(Arc::new(Bearer { builder, key, name: format!("{key:?}") }) as _) }.boxed()
    }

    fn home_of(&self, _: &str) -> Option<u64> {
        None
    }

    fn node(&self) -> u64 {
        0
    }
}

impl Identity for Bearer {
    fn key(&self) -> IdentityKey {
        self.key
    }

    fn principal(&self) -> &str {
        &self.name
    }

    fn connect(&self) -> BoxFuture<'_, Result<Client, ClientError>> {
        self.builder.clone().build().boxed()
    }

    fn forward(&self, node: u64, _: Request) -> BoxFuture<'_, Result<Response, Refusal>> {
        async move { Err(Refusal::new(Reason::UnknownNode, format!("no way to the gateway of node {node}"))) }.boxed()
    }
}

#[tokio::main]
async fn main() -> anyhow::Result<()> {
    let mut args = std::env::args().skip(1);
    let (listen, servers) = args.next().zip(args.next()).context("usage: standalone LISTEN SERVERS")?;
    let builder = Client::builder().without_environment().servers(servers);
    let builder = std::env::var_os("BUSBAR_TLS_CA").into_iter().fold(builder, ClientBuilder::tls_ca_file);
    let listener = tokio::net::TcpListener::bind(listen).await?;
    println!("http://{}", listener.local_addr()?);
    Ok(axum::serve(listener, busbar_gateway::router(Remote(builder), Options::default())).await?)
}
