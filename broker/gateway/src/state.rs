//! The state that all requests share.

use std::{
    ops::Deref,
    sync::{Arc, Weak},
    time::Duration,
};

use busbar_client::internal::FetchBudget;
use tokio::sync::Semaphore;

use crate::{
    backend::{Backend, IdentityKey},
    body::BodyBudget,
    cache::Cache,
    caller::Session,
    compression::ENCODERS_MAX,
    groups::{Members, OpenQueue},
    keys,
    publish::Publisher,
    read::{self, ReadTopic},
    response_budget::ResponseBudget,
};

/// Callers that have a client at one time. Each client has two or three connections to each node.
const SESSIONS_MAX: usize = 256;
const PRODUCERS_MAX: usize = 1024;
const QUEUES_MAX: usize = 1024;
/// A client or producer that is unused for this long is closed.
const IDLE_MAX: Duration = Duration::from_secs(60);
/// Each has a stream to each node, with about a batch of memory. So there are few, and an idle one closes soon.
const READ_TOPICS_MAX: usize = 64;
const READ_TOPIC_IDLE_MAX: Duration = Duration::from_secs(5);
const SWEEP_INTERVAL: Duration = Duration::from_secs(5);

/// The gateway's settings.
#[derive(Clone, Debug)]
pub struct Options {
    /// Host names under which a browser may use the gateway, beside IP addresses and `localhost`. `*` allows any.
    pub browser_hosts: Vec<String>,
    /// Requests and streams in flight.
    pub requests_max: usize,
    /// Whether callers can reach the gateway with TLS.
    pub has_tls: bool,
    /// The memory for responses, and for the batches that are decompressed for them. Reads have as much of their own.
    pub response_bytes: usize,
    /// The memory for the large batches of pulls. Reads have as much of their own.
    pub fetched_bytes: usize,
}

impl Default for Options {
    fn default() -> Self {
        Self {
            browser_hosts: Vec::new(),
            requests_max: 1024,
            has_tls: false,
            response_bytes: 64 << 20,
            fetched_bytes: 256 << 20,
        }
    }
}

/// The state of all handlers. Cheap to clone.
#[derive(Clone)]
pub(crate) struct Gateway(Arc<Shared>);

pub(crate) struct Shared {
    pub(crate) backend: Box<dyn Backend>,
    pub(crate) options: Options,
    pub(crate) sessions: Cache<IdentityKey, Session>,
    /// The open producers, by caller and topic.
    pub(crate) producers: Cache<(IdentityKey, String), Publisher>,
    /// What reads share, by caller and topic.
    pub(crate) read_topics: Cache<(IdentityKey, String), ReadTopic>,
    pub(crate) members: Members,
    /// The open queues, by caller and group.
    pub(crate) queues: Cache<(IdentityKey, String), OpenQueue>,
    pub(crate) bodies: BodyBudget,
    /// The budget for complete responses.
    pub(crate) documents: ResponseBudget,
    /// The budget for the records of reads. It is separate, so that stalled reads keep out neither pulls nor the
    /// console.
    pub(crate) streams: ResponseBudget,
    /// The budget for the large batches that reads have fetched.
    pub(crate) read_batches: FetchBudget,
    /// The budget for the large batches that group members have fetched for pulls.
    pub(crate) pulled_batches: FetchBudget,
    pub(crate) requests: Arc<Semaphore>,
    /// One permit for each read of stored records that is in flight.
    pub(crate) reads: Arc<Semaphore>,
    /// One permit for each watch that is loading its keys' current values.
    pub(crate) key_loads: Semaphore,
    /// One permit for each response that is being compressed.
    pub(crate) encoders: Arc<Semaphore>,
}

impl Gateway {
    pub(crate) fn start(backend: Box<dyn Backend>, options: Options) -> Self {
        let fetched_bytes = u32::try_from(options.fetched_bytes).unwrap_or(u32::MAX);
        let shared = Arc::new(Shared {
            sessions: Cache::new("callers", SESSIONS_MAX),
            producers: Cache::new("producers", PRODUCERS_MAX),
            read_topics: Cache::new("topics for reads", READ_TOPICS_MAX),
            members: Members::default(),
            queues: Cache::new("queues", QUEUES_MAX),
            bodies: BodyBudget::default(),
            documents: ResponseBudget::new(options.response_bytes),
            streams: ResponseBudget::new(options.response_bytes),
            read_batches: FetchBudget::new(fetched_bytes),
            pulled_batches: FetchBudget::new(fetched_bytes),
            requests: Arc::new(Semaphore::new(options.requests_max)),
            reads: Arc::new(Semaphore::new(read::PASSES_MAX)),
            key_loads: Semaphore::new(keys::LOADS_MAX),
            encoders: Arc::new(Semaphore::new(ENCODERS_MAX)),
            backend,
            options,
        });
        tokio::spawn(sweep(Arc::downgrade(&shared)));
        Self(shared)
    }
}

impl Deref for Gateway {
    type Target = Shared;

    fn deref(&self) -> &Shared {
        &self.0
    }
}

/// Closes what is idle, until the gateway is dropped.
async fn sweep(shared: Weak<Shared>) {
    loop {
        tokio::time::sleep(SWEEP_INTERVAL).await;
        let Some(shared) = shared.upgrade() else { return };
        shared.producers.evict_idle(IDLE_MAX);
        shared.read_topics.evict_idle(READ_TOPIC_IDLE_MAX);
        shared.members.evict_idle(IDLE_MAX);
        shared.queues.evict_idle(IDLE_MAX);
        shared.sessions.evict_idle(IDLE_MAX);
    }
}
