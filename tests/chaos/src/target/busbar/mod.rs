//! The Busbar target: `busbar serve` processes, run by the harness of the integration tests.

mod clients;
mod disk;
#[cfg(feature = "kafka")]
pub(crate) mod librdkafka;
mod members;

use std::{collections::BTreeMap, hash::Hasher as _, time::Duration};

use anyhow::{Context as _, ensure};
use busbar_client::{Client, Permission, TopicOptions};
use busbar_tests::{
    node::{free_address, free_addresses},
    process::{ProcessCluster, SMALL_LOG},
    rot::flip_bits,
    secure::{self, Certificates, Credentials},
    wait::eventually,
    wire,
};
use tokio::time::timeout;
use twox_hash::XxHash64;

pub(crate) use self::clients::{BusbarClients, decode};
use self::disk::Disk;
use super::{Hashes, Nodes};
use crate::{
    net::{Net, PortKind},
    options::Options,
};

pub(crate) const TOPIC: &str = "chaos";
/// The principal of the load in a secure cluster.
const USER: &str = "load";
pub(crate) const REPLICAS: u32 = 3;
/// Bits flipped in a node's log by one fault.
const FLIPPED_BITS: usize = 3;
/// Timeout for looking up the leaders while faults are active.
const LEADERS_LIMIT: Duration = Duration::from_secs(2);
/// Timeout for copying removed replicas again, under load.
const RESTORE_LIMIT: Duration = Duration::from_secs(120);

/// A running cluster with the test topic.
pub(crate) struct BusbarNodes {
    pub(crate) cluster: ProcessCluster,
    net: Net,
    /// `None` if the nodes were not configured for the full-disk fault.
    disk: Option<Disk>,
    pub(crate) client: Client,
}

impl BusbarNodes {
    /// Starts a cluster behind proxies and creates the topic.
    pub(crate) async fn start(options: &Options) -> anyhow::Result<(Self, BusbarClients)> {
        let mut net = Net::new(options.round_trip());
        let disk = Disk::measure()?;
        let reserve = disk.reserve().to_string();
        let settings = [SMALL_LOG, &[("log.reserve_disk_bytes", reserve.as_str())]].concat();
        // The peer proxies need the directories of all nodes, so all proxies start when the last node is known.
        let mut dirs = Vec::new();
        let mut routes = Vec::new();
        let certificates = if options.secure { Some(Certificates::new().await?) } else { None };
        let cluster = ProcessCluster::start_with_certificates(options.nodes, certificates, &settings, |node| {
            if options.paced {
                // By default, the HTTP port changes with each start.
                node.variables.push(("BUSBAR_LISTEN__HTTP_ADDRESS".to_owned(), free_address()?));
                // A peer's proxy searches all sockets of the machine for each connection. Beside hundreds of clients,
                // that can take longer than a handshake may.
                if options.round_trip_ms == 0 && !options.faults().iter().any(|fault| fault.needs_proxies()) {
                    node.kafka_address = Some(free_address()?);
                    return Ok(());
                }
            }
            node.advertised = free_addresses()?;
            if options.paced || options.target.uses_kafka_port() {
                let [public, inner] = free_addresses()?;
                net.open(node.id, PortKind::Clients, &public, &inner)?;
                node.advertised_kafka = Some(public);
                node.kafka_address = Some(inner);
            }
            dirs.push((node.id, node.config_file().with_file_name("")));
            routes.push((node.id, node.advertised.clone(), [node.address.clone(), node.peer_address.clone()]));
            if dirs.len() as u64 == options.nodes {
                for (id, [public, public_peer], [address, peer_address]) in &routes {
                    net.open(*id, PortKind::Clients, public, address)?;
                    net.open(*id, PortKind::Peers(dirs.clone()), public_peer, peer_address)?;
                }
            }
            Ok(())
        });
        let cluster = cluster.await?;
        let credentials = if options.secure { create_user(&cluster).await? } else { Credentials::default() };
        let clients = BusbarClients::new(cluster.servers(), options.size as usize).with(credentials);
        let nodes = Self::with_topic(cluster, options.partitions, options.raft_groups).await?;
        Ok((Self { net, disk: Some(disk), ..nodes }, clients))
    }

    /// Creates the topic on a running cluster that has no proxies.
    pub(crate) async fn with_topic(
        cluster: ProcessCluster,
        partitions: u32,
        raft_groups: Option<u32>,
    ) -> anyhow::Result<Self> {
        let client = cluster.client().await?;
        let replicas = REPLICAS.min(u32::try_from(cluster.ids().len())?);
        let options =
            TopicOptions { partitions, replicas, raft_groups: raft_groups.unwrap_or(0), ..TopicOptions::default() };
        client.admin().create_topic(TOPIC, options).await?;
        Ok(Self { cluster, net: Net::new(Duration::ZERO), disk: None, client })
    }

    /// Stops a node with SIGTERM, and fails unless it exits cleanly.
    async fn stop(&mut self, id: u64) -> anyhow::Result<()> {
        let status = self.cluster.stop(id).await?;
        ensure!(status.success(), "node {id} exited with {status} after SIGTERM");
        Ok(())
    }
}

async fn create_user(cluster: &ProcessCluster) -> anyhow::Result<Credentials> {
    let rights = [
        Permission::Publish(TOPIC.into()),
        Permission::Subscribe(TOPIC.into()),
        Permission::Group(members::GROUP.into()),
    ];
    let token = secure::create_user(&cluster.client().await?, USER, &rights).await?;
    Ok(cluster.certificates()?.token(&token))
}

/// Reads each replica of a partition separately, up to `end`. `address` gives the address of a node.
pub(crate) async fn read_replicas(
    client: &Client,
    credentials: &Credentials,
    address: impl Fn(u64) -> anyhow::Result<String>,
    partition: u32,
    end: u64,
) -> anyhow::Result<Vec<(u64, Hashes)>> {
    let described = client.admin().describe_topic(TOPIC).await?;
    let state = described.partitions.iter().find(|state| state.partition == partition).context("no such partition")?;
    let mut found = Vec::new();
    for &node in &state.replicas {
        let mut hash = XxHash64::with_seed(0);
        let mut hashes = Hashes::new();
        let each = |next: u64, batch: bytes::Bytes| {
            hash.write(&batch);
            hashes.push((next - 1, hash.finish()));
        };
        wire::read_replica(credentials, &address(node)?, &described.id, partition, end, each).await?;
        found.push((node, hashes));
    }
    Ok(found)
}

impl Nodes for BusbarNodes {
    fn ids(&self) -> Vec<u64> {
        self.cluster.ids()
    }

    fn net(&self) -> &Net {
        &self.net
    }

    fn policies(&self) -> Option<busbar_client::Policies> {
        Some(self.client.admin().policies())
    }

    async fn leaders(&self) -> BTreeMap<u32, u64> {
        let described = timeout(LEADERS_LIMIT, self.client.admin().describe_topic(TOPIC)).await;
        let partitions = described.ok().and_then(Result::ok).map(|topic| topic.partitions).unwrap_or_default();
        let led = partitions.into_iter().filter(|state| state.leader != 0);
        led.map(|state| (state.partition, state.leader)).collect()
    }

    async fn kill(&mut self, ids: &[u64]) -> anyhow::Result<()> {
        self.cluster.kill_together(ids).await
    }

    async fn start(&mut self, ids: &[u64]) -> anyhow::Result<()> {
        self.cluster.restart_together(ids).await
    }

    async fn restart(&mut self, id: u64) -> anyhow::Result<()> {
        self.stop(id).await?;
        self.cluster.restart(id).await
    }

    fn pause(&self, id: u64) -> anyhow::Result<()> {
        self.cluster.pause(id)
    }

    fn resume(&self, id: u64) -> anyhow::Result<()> {
        self.cluster.resume(id)
    }

    async fn move_partition(&self, draw: usize) -> anyhow::Result<()> {
        let described = self.client.admin().describe_topic(TOPIC).await?;
        let state = &described.partitions[draw % described.partitions.len()];
        // Replace a replica by a node that has none. If every node has one, only remove one; a later move adds it back.
        let mut replicas = state.replicas.clone();
        let absent: Vec<u64> = self.ids().into_iter().filter(|id| !replicas.contains(id)).collect();
        if absent.is_empty() || replicas.len() >= REPLICAS as usize {
            replicas.remove(draw / 7 % replicas.len());
        }
        if !absent.is_empty() {
            replicas.push(absent[draw / 3 % absent.len()]);
        }
        self.client.admin().allow_data_loss(true).move_partition(TOPIC, state.partition, replicas).await?;
        Ok(())
    }

    async fn restore_replicas(&self) -> anyhow::Result<()> {
        let admin = self.client.admin();
        eventually(RESTORE_LIMIT, "every partition has all its replicas", || async {
            for state in admin.describe_topic(TOPIC).await?.partitions {
                let absent = self.ids().into_iter().filter(|id| !state.replicas.contains(id));
                let wanted: Vec<u64> = state.replicas.iter().copied().chain(absent).take(REPLICAS as usize).collect();
                if state.moving_to.is_empty() && state.replicas != wanted {
                    admin.move_partition(TOPIC, state.partition, wanted.clone()).await?;
                }
                ensure!(state.moving_to.is_empty(), "it is still moving: {state:?}");
                ensure!(state.in_sync.len() == wanted.len(), "wrong number of in_sync: {state:?}");
            }
            Ok(())
        })
        .await
    }

    fn can_repair(&self) -> bool {
        self.cluster.ids().len() > 1
    }

    fn corrupt(&self, id: u64, draw: usize) -> anyhow::Result<()> {
        flip_bits(self.cluster.node(id)?, draw as u64, FLIPPED_BITS).map(drop)
    }

    fn fill_disk(&mut self) -> anyhow::Result<bool> {
        self.disk.as_mut().map_or(Ok(false), Disk::fill)
    }

    fn free_disk(&mut self) -> anyhow::Result<()> {
        self.disk.iter_mut().for_each(Disk::free);
        Ok(())
    }

    async fn caught_up(&self) -> anyhow::Result<()> {
        self.cluster.caught_up(&self.client, TOPIC).await
    }

    async fn replicas(&self, partition: u32, end: u64) -> anyhow::Result<Vec<(u64, Hashes)>> {
        let address = |id| anyhow::Ok(self.cluster.node(id)?.address.clone());
        read_replicas(&self.client, &self.cluster.admin(), address, partition, end).await
    }

    async fn finish(self) -> anyhow::Result<()> {
        self.cluster.finish().await
    }
}
