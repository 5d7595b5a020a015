//! The gateway on the broker in memory, for tests.

use std::sync::Arc;

use axum::{
    Router,
    body::{Body, to_bytes},
    extract::Request,
    http::{HeaderMap, request::Parts},
    response::Response,
};
use busbar_client::{Client, ClientError, Reason, Refusal, TopicOptions, testing::TestBroker};
use bytes::Bytes;
use futures::{FutureExt as _, future::BoxFuture};
use serde_json::Value;
use tower::Service as _;

use crate::{Backend, Identity, IdentityKey, Options};

/// A backend with one caller.
#[derive(Clone)]
struct Anyone(Client);

impl Backend for Anyone {
    fn identify<'a>(&'a self, _: &'a Parts) -> BoxFuture<'a, Result<Arc<dyn Identity>, Refusal>> {
        async { Ok(Arc::new(self.clone()) as Arc<dyn Identity>) }.boxed()
    }

    fn home_of(&self, _: &str) -> Option<u64> {
        None
    }

    fn node(&self) -> u64 {
        0
    }
}

impl Identity for Anyone {
    fn key(&self) -> IdentityKey {
        IdentityKey::default()
    }

    fn principal(&self) -> &str {
        "anyone"
    }

    fn connect(&self) -> BoxFuture<'_, Result<Client, ClientError>> {
        async { Ok(self.0.clone()) }.boxed()
    }

    fn forward(&self, _: u64, _: Request) -> BoxFuture<'_, Result<Response, Refusal>> {
        async { Err(Refusal::new(Reason::UnknownNode, "there is one node")) }.boxed()
    }
}

/// A gateway whose topic `t` has a key index.
pub(crate) struct Api {
    router: Router,
    pub(crate) client: Client,
    pub(crate) broker: TestBroker,
}

#[derive(Debug)]
pub(crate) struct Reply {
    pub(crate) status: u16,
    pub(crate) headers: HeaderMap,
    pub(crate) body: Bytes,
}

impl Reply {
    pub(crate) fn json(&self) -> Value {
        serde_json::from_slice(&self.body).unwrap()
    }

    /// The text of a problem; empty for any other response.
    pub(crate) fn detail(&self) -> String {
        let document: Value = serde_json::from_slice(&self.body).unwrap_or_default();
        document["detail"].as_str().unwrap_or_default().to_owned()
    }

    pub(crate) fn tag(&self) -> String {
        self.headers.get("etag").unwrap_or_else(|| panic!("no ETag: {self:?}")).to_str().unwrap().to_owned()
    }
}

impl Api {
    pub(crate) async fn start() -> Self {
        Self::start_with(Options::default()).await
    }

    pub(crate) async fn start_with(options: Options) -> Self {
        let broker = TestBroker::start();
        let client = broker.client().await;
        let api = Self { router: crate::router(Anyone(client.clone()), options), client, broker };
        api.create_topic().await;
        api
    }

    pub(crate) async fn create_topic(&self) {
        let options = TopicOptions { key_index: true, partitions: 2, ..TopicOptions::default() };
        self.client.ensure_topic("t", options).await.unwrap();
    }

    /// Returns the response without waiting for its body.
    pub(crate) async fn open(&self, method: &str, path: &str, headers: &[(&str, &str)], body: &str) -> Response {
        let mut request = Request::builder().method(method).uri(path);
        for (name, value) in headers {
            request = request.header(*name, *value);
        }
        let request = request.body(Body::from(body.to_owned())).unwrap();
        self.router.clone().call(request).await.unwrap()
    }

    pub(crate) async fn send(&self, method: &str, path: &str, headers: &[(&str, &str)], body: &str) -> Reply {
        let (head, body) = self.open(method, path, headers, body).await.into_parts();
        Reply { status: head.status.as_u16(), headers: head.headers, body: to_bytes(body, usize::MAX).await.unwrap() }
    }

    pub(crate) async fn get(&self, path: &str) -> Reply {
        self.send("GET", path, &[], "").await
    }
}
