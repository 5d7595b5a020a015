//! The misbehaving clients: subscribers that never read, connections that never send a request, and messages sent byte
//! by byte. All stop when [`HostileClients`] is dropped.

use std::{collections::VecDeque, time::Duration};

use anyhow::Context as _;
use busbar_client::Client;
use busbar_proto::v1::{subscribe_request::Open, subscribe_request::open::From};
use busbar_tests::hostile::{IdleHandshake, StalledSubscriber, connect_idle, drip};
use futures::{StreamExt as _, TryStreamExt as _, stream};
use tokio::{net::TcpStream, task::JoinSet, time::interval};

use super::options::Options;

/// The RPC that the slow senders call.
const PUBLISH: &str = "/busbar.v1.Broker/Publish";
const BYTES_PER_SECOND: u32 = 10;
/// The number of subscriptions opened concurrently.
const CONCURRENT_OPENS: usize = 32;
/// The most flood connections kept open, over all nodes.
const HELD_MAX: usize = 6_000;
/// Delay before a disconnected client reconnects.
const RECONNECT_DELAY: Duration = Duration::from_millis(100);

/// The number of clients of each kind. `knocks` is in connections per second.
#[derive(Clone, Copy, Debug)]
pub(super) struct HostileCounts {
    pub(super) sleepers: u16,
    pub(super) knocks: u32,
    pub(super) drips: u16,
}

/// The running misbehaving clients.
pub(super) struct HostileClients {
    _sleepers: Vec<StalledSubscriber>,
    _others: JoinSet<()>,
}

impl HostileClients {
    /// Starts the clients. The stalled subscribers have subscribed to `topic` when this returns.
    ///
    /// # Errors
    /// The topic can't be described, or a node rejects a subscriber.
    pub(super) async fn start(
        counts: HostileCounts,
        client: &Client,
        nodes: &[String],
        topic: &str,
        options: &Options,
    ) -> anyhow::Result<Self> {
        let topic_id = client.admin().describe_topic(topic).await.context("look up the topic")?.id;
        let subscribe = |number: u32| {
            let open = Open {
                topic_id: topic_id.clone(),
                partition: number % options.partitions,
                from: Some(From::Earliest(true)),
                credit: 1 << 40,
                any_replica: true,
                ..Default::default()
            };
            let address = &nodes[number as usize % nodes.len()];
            async move { StalledSubscriber::subscribe(address, open).await }
        };
        let sleepers = stream::iter(0..u32::from(counts.sleepers))
            .map(subscribe)
            .buffer_unordered(CONCURRENT_OPENS)
            .try_collect()
            .await?;
        let mut others = JoinSet::new();
        if counts.knocks > 0 {
            others.spawn(flood(nodes.to_vec(), counts.knocks));
        }
        for number in 0..usize::from(counts.drips) {
            let address = nodes[number % nodes.len()].clone();
            others.spawn(async move {
                loop {
                    // Reconnect whatever the result.
                    let _ = drip(&address, PUBLISH, BYTES_PER_SECOND).await;
                    tokio::time::sleep(RECONNECT_DELAY).await;
                }
            });
        }
        Ok(Self { _sleepers: sleepers, _others: others })
    }
}

/// Opens connections continuously and keeps the newest ones open.
async fn flood(nodes: Vec<String>, per_second: u32) {
    let mut held: VecDeque<TcpStream> = VecDeque::new();
    let mut ticks = interval(Duration::from_secs(1) / per_second);
    for (number, how) in IdleHandshake::ALL.iter().cycle().enumerate() {
        ticks.tick().await;
        // A refused connection is expected.
        held.extend(connect_idle(&nodes[number / IdleHandshake::ALL.len() % nodes.len()], *how).await);
        if held.len() > HELD_MAX {
            held.pop_front();
        }
    }
}
