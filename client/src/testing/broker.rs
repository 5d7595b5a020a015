//! The in-memory broker.

use std::{fmt, time::Duration};

use super::fake::{Clock, Cluster};
use crate::{Client, ClientBuilder};

/// It only names the node. A client sends a token in plaintext only to loopback.
const ADDRESS: &str = "127.0.0.1:1";

/// A broker in memory, without sockets or files. It has topics, producers, consumers, groups, queues, dead letters and
/// transactions. Any other call fails with `FAILED_PRECONDITION` and says that it is not supported. It checks no
/// credentials, keeps every record, and accepts any number of replicas.
///
/// It follows tokio's clock. On paused time, delays, backoffs and timeouts pass at once.
///
/// ```
/// use busbar_client::{TopicOptions, testing::TestBroker};
///
/// # #[tokio::main(flavor = "current_thread", start_paused = true)]
/// # async fn main() -> Result<(), Box<dyn std::error::Error>> {
/// let client = TestBroker::start().client().await;
/// client.ensure_topic("orders", TopicOptions::default()).await?;
/// client.producer("orders").build().await?.send("12.50").await?.await?;
///
/// let mut billing = client.group("billing").topics(["orders"]).build().await?;
/// assert_eq!(billing.next().await?.ok_or("closed")?.value(), "12.50");
/// # Ok(()) }
/// ```
pub struct TestBroker {
    cluster: Cluster,
}

impl TestBroker {
    /// Starts an empty broker. It runs until it and all its clients are dropped.
    ///
    /// # Panics
    /// It is called outside a tokio runtime.
    pub fn start() -> Self {
        let cluster = Cluster::new(vec![ADDRESS.to_owned()], Clock::default(), Duration::ZERO);
        cluster.start_timeouts();
        Self { cluster }
    }

    /// Connects a new client.
    ///
    /// # Panics
    /// The runtime that started the broker has ended.
    pub async fn client(&self) -> Client {
        self.builder().build().await.expect("the in-memory broker responds while its runtime runs")
    }

    /// The builder of a client with other options. Its servers and its [`Env`](crate::env::Env) must stay as they are,
    /// and it can't use TLS.
    pub fn builder(&self) -> ClientBuilder {
        Client::builder().servers(self.cluster.servers()).env(self.cluster.env(0)).without_environment()
    }
}

impl fmt::Debug for TestBroker {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("TestBroker").finish_non_exhaustive()
    }
}
