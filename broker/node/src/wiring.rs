//! The steps of a node's start that build one component from the configuration.

use std::{
    io,
    sync::Arc,
    time::{Duration, Instant},
};

use busbar_broker::{
    cluster::local_node::AdvertisedAddresses,
    config::{Config, HostPort, SecurityMode},
    controller::replicas::rebuild,
    data_dir::DataDir,
    tls::{PeerNet, Tls},
};
use busbar_env::{Clock, Disk, Net, StateStore, Tasks, descriptors, net::Listener};
use busbar_listener::connection::{
    accept::{self, ClientPort},
    tracker::{ConnectionLimits, ConnectionTracker},
};
use busbar_peer::leaders::NamedListener;
use busbar_proto::{NodeId, address};
use busbar_raft::{
    GroupError, GroupOptions, Registry,
    failover::{
        election::{Failover, FailoverOptions},
        liveness::Liveness,
    },
    hibernation::{Hibernation, HibernationOptions, switch_timers},
    network::{
        AddressBook, Identity, Links, Source, relay::Relay, router::route_peers, routes::Routes, rpc_client::RpcClient,
        server::PeerWatch,
    },
    recovery::{rebuild::StoredGroup, repair::PeerRepairSource},
};
use busbar_storage::{LogEngine, LogOptions};
use tokio::sync::watch;

use super::{error::StartError, join::Membership};

/// How many times, and with what delay, the other nodes are asked for a lost catalog checkpoint.
const CATALOG_REBUILD_ATTEMPTS: u32 = 30;

const CATALOG_REBUILD_DELAY: Duration = Duration::from_secs(1);

/// A request between nodes fails after this many election timeouts without a response.
const REPLY_DEADLINE_ELECTIONS: u64 = 4;

/// The bound ports.
pub(super) struct Listeners {
    pub(super) clients: ClientListeners,
    pub(super) peers: Box<dyn Listener>,
    pub(super) advertised: AdvertisedAddresses,
    /// When the ports were bound.
    pub(super) since: Instant,
}

/// The ports that serve clients, of all listeners.
#[derive(Default)]
pub(super) struct ClientListeners {
    pub(super) grpc: Vec<ClientPort>,
    pub(super) kafka: Vec<ClientPort>,
}

/// Binds the client, peer and Kafka ports, then those of the named listeners, and finds the addresses to advertise.
pub(super) fn listen(config: &Config, net: &dyn Net, clock: &dyn Clock) -> Result<Listeners, StartError> {
    let listen = &config.listen;
    let mut clients = ClientListeners::default();
    // Binds a port if its address is set, and returns the address to advertise.
    let bind = |ports: &mut Vec<ClientPort>,
                what: &str,
                name: Option<&str>,
                address: Option<&HostPort>,
                advertise: &Option<HostPort>| {
        let Some(address) = address else { return io::Result::Ok(None) };
        let what = name.map_or_else(|| what.to_owned(), |name| format!("{what} of the listener {name}"));
        let socket = accept::bind(net, &address.to_string(), &what)?;
        let advertised = advertised(advertise.as_ref(), address, &*socket)?;
        ports.push(ClientPort { socket, listener: name.map(Arc::from) });
        Ok(Some(advertised))
    };

    let ClientListeners { grpc: grpc_ports, kafka: kafka_ports } = &mut clients;
    let client = bind(grpc_ports, "clients", None, Some(&listen.address), &listen.advertise)?.unwrap_or_default();
    let peers = accept::bind(net, &listen.peer_address.to_string(), "peers")?;
    let peer = advertised(listen.advertise_peer.as_ref(), &listen.peer_address, &*peers)?;
    let kafka = bind(kafka_ports, "Kafka clients", None, listen.kafka_address.as_ref(), &listen.advertise_kafka)?;

    let mut named = Vec::new();
    for it in &listen.named.0 {
        let name = Some(it.name.as_str());
        let grpc = bind(grpc_ports, "clients", name, it.address.as_ref(), &it.advertise)?;
        let kafka = bind(kafka_ports, "Kafka clients", name, it.kafka_address.as_ref(), &it.advertise_kafka)?;
        tracing::info!(name, address = grpc, kafka_address = kafka, "advertising a named listener");
        let address = grpc.unwrap_or_default();
        let kafka_address = kafka.unwrap_or_default();
        named.push(NamedListener { name: it.name.clone(), address, kafka_address });
    }

    Ok(Listeners { clients, peers, advertised: AdvertisedAddresses { client, peer, kafka, named }, since: clock.now() })
}

/// Starts the reload of certificates, and warns if other machines can use this node without credentials.
pub(super) fn watch_security(config: &Config, tls: &Arc<Tls>, tasks: &Tasks) {
    tls.watch_files(tasks);
    let exposed = config.open_addresses();
    if !exposed.is_empty() {
        tracing::warn!(
            addresses = exposed.join(","),
            "security.mode is open and this node listens beyond loopback: any client that connects has full access; \
             see docs/operating/SECURITY.md"
        );
    }
}

/// The address that others connect to. A host name is kept, because it may resolve to another IP address later.
fn advertised(advertise: Option<&HostPort>, listen: &HostPort, listener: &dyn Listener) -> io::Result<String> {
    if let Some(address) = advertise {
        return Ok(address.to_string());
    }
    if listen.port() != 0 {
        return Ok(listen.to_string());
    }

    let bound = listener.address()?;
    let (_, port) = address::parse_lenient(&bound, 0).map_err(io::Error::other)?;
    Ok(address::format(listen.host(), port))
}

pub(super) fn address_book(membership: &Membership, advertised: &AdvertisedAddresses) -> Arc<AddressBook> {
    let addresses = Arc::new(AddressBook::default());
    for (node, address) in &membership.peers {
        addresses.insert(*node, address.clone());
    }
    addresses.record(membership.node, Source::Announced, &advertised.peer);
    addresses
}

/// The routes to the peers, and the relay for their routes to each other.
pub(super) fn peer_network(net: &Arc<dyn Net>, tls: &Arc<Tls>) -> (Arc<Routes>, Relay) {
    let tls = tls.clone();
    let routes = Routes::new(net.clone(), Box::new(move |net| PeerNet::wrap(net, &tls)));
    // Most relayed connections are the tunnels of a peer's gateway.
    let tunnels = descriptors::http_shares(descriptors::raise_limit()).tunnels;
    (Arc::new(routes), Relay::new(net.clone(), tunnels))
}

/// How long a request between nodes may take.
pub(super) fn reply_timeout(config: &Config) -> Duration {
    Duration::from_millis(config.raft.election_max_ms.get() * REPLY_DEADLINE_ELECTIONS)
}

/// Creates the set of links, and starts the task that chooses their routes.
pub(super) fn start_links(
    config: &Config,
    identity: &Arc<Identity>,
    addresses: &Arc<AddressBook>,
    routes: &Arc<Routes>,
    tasks: &Tasks,
) -> Arc<Links> {
    let links = Links::new(identity.clone(), addresses.clone(), routes.clone(), tasks.child(), reply_timeout(config));
    let links = Arc::new(links.with_window(config.budgets().peer_window));
    tasks.spawn("peer routes", route_peers(routes.clone(), links.clone(), tasks.clone()));
    links
}

pub(super) fn catalog_options(
    config: &Config,
    node: NodeId,
    stored: &StoredGroup,
    links: &Arc<Links>,
    registry: &Arc<Registry>,
    tasks: &Tasks,
) -> GroupOptions {
    GroupOptions {
        id: stored.id,
        node,
        log: stored.log.clone(),
        store: stored.store.clone(),
        links: links.clone(),
        registry: registry.clone(),
        timing: config.raft.group_timing(),
        tasks: tasks.child(),
        lazy: false,
    }
}

/// The source from which the log engine fetches intact copies of damaged entries.
pub(super) fn repair_source(
    identity: &Arc<Identity>,
    addresses: &Arc<AddressBook>,
    seed_addresses: &[String],
    rpc: &Arc<RpcClient>,
) -> Arc<PeerRepairSource> {
    let identity = identity.clone();
    let addresses = addresses.clone();
    Arc::new(PeerRepairSource { identity, addresses, seed_addresses: seed_addresses.to_vec(), rpc: rpc.clone() })
}

/// Starts the tracker that all client listeners share, so that the connection limits hold for the whole node.
pub(super) fn start_client_tracker(config: &Config, clock: Arc<dyn Clock>, tasks: &Tasks) -> Arc<ConnectionTracker> {
    let limits = ConnectionLimits {
        connections_max: config.limits.connections_max as usize,
        unfinished_bytes: config.limits.unfinished_bytes.as_usize(),
        untaken_bytes: config.limits.untaken_bytes.as_usize(),
        windows_bytes: config.budgets().windows,
        requires_authentication: config.security.mode() == SecurityMode::Enforced,
        allows_slow_messages: false,
    };
    ConnectionTracker::start(limits, clock, tasks)
}

/// Lowers the connection limit to fit the process's limit of open files. Also returns the shares of that limit.
pub(super) fn fit_descriptor_limit(mut config: Config) -> Result<(Arc<Config>, descriptors::Shares), StartError> {
    let limit = descriptors::raise_limit();
    let wanted = config.limits.connections_max;
    let shares = descriptors::allocate(limit, config.log.journal_files_max.into(), wanted as usize)?;
    let connections = u32::try_from(shares.connections).unwrap_or(wanted);
    if connections < wanted {
        tracing::warn!(
            connections,
            wanted,
            open_files = limit,
            "fewer client connections than limits.connections_max: raise the limit of open files (ulimit -n)"
        );
    }
    if shares.pipes == 0 && config.kafka.sendfile && config.serves_kafka() {
        tracing::warn!(
            open_files = limit,
            "kafka.sendfile has no effect: raise the limit of open files (ulimit -n), or lower limits.connections_max"
        );
    }

    config.limits.connections_max = connections;
    Ok((Arc::new(config), shares))
}

/// Opens the log, which recovers it. Blocks.
pub(super) fn open_log(
    config: &Config,
    disk: &dyn Disk,
    dir: &DataDir,
    shares: descriptors::Shares,
) -> Result<LogEngine, StartError> {
    dir.check_log()?;
    let (engine, report) = disk.open_log(&dir.log(), log_options(config, shares))?;
    tracing::info!(?report, "log opened");
    Ok(engine)
}

fn log_options(config: &Config, shares: descriptors::Shares) -> LogOptions {
    let log = &config.log;
    LogOptions {
        file_bytes: log.journal_file_bytes.get(),
        files_max: log.journal_files_max as usize,
        segment_bytes: log.segment_bytes.get(),
        tail_cache_bytes: log.tail_cache_bytes.as_usize(),
        page_cache_bytes: log.page_cache_bytes.get(),
        queue_bytes: config.budgets().journal_queue,
        reserve_disk_bytes: log.reserve_disk_bytes.get(),
        other_dirs: vec![config.node.data_dir.join("state"), config.node.data_dir.join("keys")],
        syncfs: log.syncfs,
        direct_io: log.direct_io,
        flush_interval: Duration::from_millis(log.flush_interval_ms.get()),
        open_segments_max: shares.segments,
        pipes_max: shares.pipes,
        // The tail cache follows the node's memory.
        read_ahead_bytes: log.tail_cache_bytes.as_usize() / 4,
        ..LogOptions::default()
    }
}

/// A channel for the node's fatal error. The log engine reports disk failures to it; other components use the sender.
pub(super) fn watch_fatal(engine: &LogEngine) -> (watch::Sender<Option<String>>, watch::Receiver<Option<String>>) {
    let (failed, fatal) = watch::channel(None);
    let log_failed = failed.clone();
    engine.on_fatal(move |reason: &str| {
        log_failed.send_replace(Some(reason.to_owned()));
    });
    (failed, fatal)
}

/// Reports the loss of the state store as the node's fatal error.
pub(super) fn watch_store(store: &dyn StateStore, failed: watch::Sender<Option<String>>) {
    store.on_lost(Box::new(move |reason: &str| {
        let advice = "Check the state store's disk and this user's write access, and start the node again";
        failed.send_replace(Some(format!("{reason}. {advice}")));
    }));
}

/// Starts node heartbeats, failover, tick suppression and hibernation.
pub(super) fn watch_peers(
    config: &Config,
    node: NodeId,
    registry: &Arc<Registry>,
    links: &Arc<Links>,
    clock: &Arc<dyn Clock>,
    tasks: &Tasks,
) -> PeerWatch {
    let raft = &config.raft;
    let node_timeout = Duration::from_millis(raft.election_min_ms.get());
    let liveness = Arc::new(Liveness::new(node_timeout, clock.now()));
    let (failover, events) = Failover::new(FailoverOptions {
        node,
        registry: registry.clone(),
        liveness: liveness.clone(),
        links: links.clone(),
        clock: clock.clone(),
        heartbeat_interval: Duration::from_millis(raft.heartbeat_ms.get()),
    });
    tasks.spawn("node heartbeats", links.clone().send_heartbeats(raft.heartbeat_ms.duration(), clock.clone()));
    tasks.spawn("failover", failover.run());

    let peers = liveness.clone();
    let outbound = links.clone();
    let time = clock.clone();
    // A peer that can't connect to this node sends no heartbeats, but may still respond on this node's link.
    let is_down = move |peer| peers.is_suspect(peer, time.now()) && !outbound.is_up(peer);
    tasks.spawn("timers", switch_timers(registry.clone(), Box::new(is_down)));

    if raft.hibernate_after_ms.get() > 0 {
        let hibernation = Hibernation::new(HibernationOptions {
            registry: registry.clone(),
            links: links.clone(),
            clock: clock.clone(),
            after: Duration::from_millis(raft.hibernate_after_ms.get()),
        });
        tasks.spawn("hibernation", hibernation.run());
    }

    PeerWatch { liveness, events, links: links.clone(), clock: clock.clone() }
}

/// Fetches from the other nodes what the local catalog (the metadata Raft group) lacks: damaged entries, and the
/// checkpoint if the state directory was lost. `others` gives the nodes' addresses, which may change as nodes connect.
pub(super) async fn restore_catalog(
    stored: &StoredGroup,
    others: impl Fn() -> Vec<String>,
    rpc: &RpcClient,
) -> Result<(), GroupError> {
    let mut repaired = stored.repair().await;
    for _ in 0..CATALOG_REBUILD_ATTEMPTS {
        if repaired.is_ok() {
            let has_checkpoint = rebuild::restore_checkpoint(stored, &others(), rpc).await?;
            if has_checkpoint {
                break;
            }
            // The local log may be too old for the peers' checkpoints. A newer checkpoint then replaces it.
            let has_skipped = rebuild::skip_ahead(stored, &others(), rpc).await?;
            if has_skipped {
                break;
            }
        }
        tokio::time::sleep(CATALOG_REBUILD_DELAY).await;
        repaired = stored.repair().await;
    }
    repaired // if anything else is missing, starting the group reports it
}
