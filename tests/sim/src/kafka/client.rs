//! Routes requests to brokers, and knows no more about the cluster than a real client does:
//!
//! - Each Metadata response that lists brokers replaces the broker list.
//! - Metadata comes from the same broker for as long as it is listed and its connection works.
//! - The bootstrap addresses are used again only after every listed broker has failed.
//! - Leaders and coordinators are cached until a request fails.

use std::collections::{BTreeMap, BTreeSet, VecDeque};

use anyhow::{Context as _, anyhow, bail, ensure};
use busbar_kafka::{
    ApiKey, ApiRequest, ErrorCode, Request,
    messages::{
        find_coordinator::FindCoordinatorRequest,
        metadata::{MetadataRequest, MetadataRequestTopic, MetadataResponse},
    },
};

use super::{connection::Connection, late};
use crate::{net::Interface, rng::SimRng};

/// What a client is configured with.
pub struct Bootstrap {
    /// Resolves the bootstrap names to addresses.
    pub resolve: Box<dyn Fn() -> Vec<String> + Send>,
    /// A broker of another cluster counts as failed.
    pub cluster_id: Option<String>,
    /// The topics whose leaders the client asks for.
    pub topics: Vec<String>,
}

/// The broker that a request goes to.
#[derive(Clone, Copy, Debug)]
pub enum Route<'a> {
    /// The one that provides the metadata.
    Any,
    /// The controller.
    Controller,
    /// The leader of a topic's partition.
    Leader(&'a str, i32),
    /// The coordinator for a key type and a key of FindCoordinator.
    Coordinator(i8, &'a str),
}

/// One client's connections and view of the cluster.
pub struct KafkaClient {
    interface: Interface,
    bootstrap: Bootstrap,
    /// The addresses that have not failed since they were listed. The first provides the metadata.
    brokers: VecDeque<String>,
    /// `None` while it needs a refresh.
    metadata: Option<MetadataResponse>,
    coordinators: BTreeMap<(i8, String), String>,
    connections: BTreeMap<String, Connection>,
    /// Chooses the requests that arrive late.
    late: Option<SimRng>,
    /// The brokers that may still receive an EndTxn, and have not seen its retry.
    unanswered_ends: BTreeSet<String>,
}

impl KafkaClient {
    /// Creates a client, which connects at its first request.
    pub fn new(interface: Interface, bootstrap: Bootstrap) -> Self {
        let (brokers, coordinators, connections) = Default::default();
        Self {
            interface,
            bootstrap,
            brokers,
            metadata: None,
            coordinators,
            connections,
            late: None,
            unanswered_ends: BTreeSet::new(),
        }
    }

    /// Makes some requests of transactions fail at once, and reach the broker later on the abandoned connection.
    #[must_use]
    pub fn with_late_requests(self, rng: SimRng) -> Self {
        Self { late: Some(rng), ..self }
    }

    /// Sends a request once. Pass the response's error code to [`Self::check`].
    pub async fn call<R: ApiRequest>(
        &mut self,
        route: Route<'_>,
        version: i16,
        request: R,
    ) -> anyhow::Result<R::Response> {
        let address = self.address_of(route).await.inspect_err(|_| self.invalidate())?;
        self.call_at(&address, version, request).await
    }

    /// Fails for an error code, after which the client refreshes its routes.
    pub fn check(&mut self, code: ErrorCode) -> anyhow::Result<()> {
        if code.is_ok() {
            return Ok(());
        }
        self.invalidate();
        Err(anyhow::Error::msg(code))
    }

    /// Whether an EndTxn since the last call may still reach a broker that can't know it to be late.
    pub fn take_unanswered_ends(&mut self) -> bool {
        !std::mem::take(&mut self.unanswered_ends).is_empty()
    }

    fn invalidate(&mut self) {
        self.metadata = None;
        self.coordinators.clear();
    }

    fn forget(&mut self, address: &str) {
        self.brokers.retain(|broker| broker != address);
        self.connections.remove(address);
        self.invalidate();
    }

    fn any_broker(&mut self) -> anyhow::Result<String> {
        if self.brokers.is_empty() {
            self.brokers = (self.bootstrap.resolve)().into();
        }
        self.brokers.front().cloned().context("no bootstrap address")
    }

    async fn address_of(&mut self, route: Route<'_>) -> anyhow::Result<String> {
        let metadata = match self.metadata.take() {
            Some(cached) => cached,
            None => self.fetch_metadata().await?,
        };
        let metadata = self.metadata.insert(metadata);
        let id = match route {
            Route::Any => return self.any_broker(),
            Route::Coordinator(key_type, key) => return self.coordinator(key_type, key).await,
            Route::Controller => Some(metadata.controller_id),
            Route::Leader(topic, partition) => leader_of(metadata, topic, partition),
        };
        match metadata.brokers.iter().find(|broker| Some(broker.node_id) == id) {
            Some(broker) => Ok(format!("{}:{}", broker.host, broker.port)),
            None => bail!("no {route:?} among the listed brokers {:?}", self.brokers),
        }
    }

    async fn fetch_metadata(&mut self) -> anyhow::Result<MetadataResponse> {
        let asked = self.any_broker()?;
        let request = metadata_request(&self.bootstrap.topics);
        let response = self.call_at(&asked, 12, request).await?;
        if self.bootstrap.cluster_id.is_some() && response.cluster_id != self.bootstrap.cluster_id {
            self.forget(&asked);
            bail!("{asked} belongs to the cluster {:?}", response.cluster_id);
        }
        ensure!(!response.brokers.is_empty(), "{asked} lists no broker");
        self.brokers = response.brokers.iter().map(|broker| format!("{}:{}", broker.host, broker.port)).collect();
        let position = self.brokers.iter().position(|broker| *broker == asked);
        self.brokers.rotate_left(position.unwrap_or(0));
        self.connections.retain(|address, _| self.brokers.contains(address));
        Ok(response)
    }

    async fn coordinator(&mut self, key_type: i8, key: &str) -> anyhow::Result<String> {
        if let Some(address) = self.coordinators.get(&(key_type, key.to_owned())) {
            return Ok(address.clone());
        }
        let asked = self.any_broker()?;
        let request = FindCoordinatorRequest { key: key.to_owned(), key_type, ..Default::default() };
        let response = self.call_at(&asked, 3, request).await?;
        self.check(response.error_code)?;
        let address = format!("{}:{}", response.host, response.port);
        self.coordinators.insert((key_type, key.to_owned()), address.clone());
        Ok(address)
    }

    async fn call_at<R: ApiRequest>(&mut self, address: &str, version: i16, request: R) -> anyhow::Result<R::Response> {
        let request: Request = request.into();
        let exchange = async {
            let mut connection = match self.connections.remove(address) {
                Some(open) => open,
                None => Connection::open(&self.interface, address).await?,
            };
            if let Some(delay) = self.late.as_mut().and_then(|rng| late::draw_delay(rng, &request, version)) {
                tokio::spawn(connection.call_late(delay, R::KEY, version, request));
                return Err(std::io::Error::other(format!("it will arrive {delay:?} late")));
            }
            connection.call(R::KEY, version, request).await.map(|response| (connection, response))
        };
        let result = exchange.await.with_context(|| format!("{:?} to {address}", R::KEY));
        match (R::KEY, &result) {
            (ApiKey::EndTxn, Ok(_)) => _ = self.unanswered_ends.remove(address),
            (ApiKey::EndTxn, Err(_)) => _ = self.unanswered_ends.insert(address.to_owned()),
            _ => {}
        }
        let (connection, response) = result.inspect_err(|_| self.forget(address))?;
        self.connections.insert(address.to_owned(), connection);
        R::Response::try_from(response).map_err(|api| anyhow!("the response is one to {api:?}"))
    }
}

fn metadata_request(topics: &[String]) -> MetadataRequest {
    let topics = topics.iter().map(|name| MetadataRequestTopic { name: Some(name.clone()), ..Default::default() });
    MetadataRequest { topics: Some(topics.collect()), allow_auto_topic_creation: false, ..Default::default() }
}

fn leader_of(metadata: &MetadataResponse, topic: &str, partition: i32) -> Option<i32> {
    let topic = metadata.topics.iter().find(|listed| listed.name.as_deref() == Some(topic))?;
    Some(topic.partitions.iter().find(|listed| listed.partition_index == partition)?.leader_id)
}
