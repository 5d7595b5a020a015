//! The composition root: the only place that wires a node together. Order matters: the folder is locked before it is
//! read, ports are bound before anything is promised, peers are served before the catalog needs them.

mod bootstrap;
use std::{collections::BTreeSet, io, sync::Arc, time::Duration};

use busbar_machine::catalog::Catalog;
use busbar_proto::{GroupId, NodeId, peer::JoinRequest};
use busbar_storage::{LogEngine, LogOptions, OpenError};
use tokio::sync::watch;

use crate::{
    config::{Config, HostPort},
    data_dir::{DataDir, DirIdentity},
    env::{
        Clock, Env, Net, StateError, Tasks,
        descriptors::{self, TooFew},
        net::Listener,
    },
    listener::{connection::accept, grpc},
    raft::{
        Group, GroupOptions, RaftTiming, Registry,
        failover::{
            election::{Failover, FailoverOptions},
            liveness::Liveness,
        },
        group::GroupError,
        hibernation::{Hibernation, HibernationOptions, tick_suppression::suppress_ticks},
        network::{
            AddressBook, Identity, Links,
            rpc_client::RpcClient,
            server::{PeerServer, PeerWatch},
        },
        recovery::{rebuild::StoredGroup, repair::PeerRepairSource},
    },
    service::{Broker, BrokerOptions, Cluster, leaders::Leaders, peers::Hooks, rebuild},
};

use bootstrap::{found_cluster, found_stored, founders};

const SHUTDOWN_LIMIT: Duration = Duration::from_secs(10);
/// How often, and with which pause, the other nodes are asked for a lost checkpoint of the catalog.
const CATALOG_REBUILD_ATTEMPTS: u32 = 30;
const CATALOG_REBUILD_PAUSE: Duration = Duration::from_secs(1);
/// An unanswered request between nodes fails after this many election timeouts.
const REPLY_DEADLINE_ELECTIONS: u64 = 4;

/// Why a node did not start. Each text says what, where and what to do.
#[derive(Debug, thiserror::Error)]
pub enum StartError {
    /// Files or sockets.
    #[error("{0}")]
    Io(#[from] io::Error),
    /// The log engine.
    #[error("{0}")]
    Log(#[from] OpenError),
    /// The state store.
    #[error("{0}; the log is not affected: move the `state` folder away and it is rebuilt")]
    State(#[from] StateError),
    /// Consensus.
    #[error("{0}")]
    Group(#[from] GroupError),
    /// The folder is somebody else's.
    #[error("the data folder {folder} belongs to {found}, but this is {configured}: use another node.data_dir")]
    WrongDataDir {
        /// The folder.
        folder: String,
        /// Whose it is.
        found: String,
        /// Who we are.
        configured: String,
    },
    /// The process may open too few files.
    #[error(transparent)]
    Descriptors(#[from] TooFew),
    /// The cluster did not take this node in.
    #[error("can't join the cluster through {addresses}: {message}")]
    Join {
        /// Who was asked.
        addresses: String,
        /// The last answer.
        message: String,
    },
}

/// A running node.
pub struct Node {
    broker: Arc<Broker>,
    engine: LogEngine,
    tasks: Tasks,
    fatal: watch::Receiver<Option<String>>,
}

/// What is known of the cluster before the catalog is.
struct Membership {
    node: NodeId,
    incarnation: String,
    peers: Vec<(NodeId, String)>,
    /// Set on a new cluster's first nodes: who founds the catalog.
    founders: Option<BTreeSet<NodeId>>,
}

struct Listeners {
    clients: Box<dyn Listener>,
    peers: Box<dyn Listener>,
    address: String,
    peer_address: String,
}

impl Node {
    /// Starts a node. It serves as soon as this returns, as far as the rest of the cluster lets it.
    pub async fn start(config: Config, env: Env) -> Result<Self, StartError> {
        let Env { clock, disk, net, blocking } = env;
        let (config, segments_max) = within_descriptors(config)?;
        let tasks = Tasks::with_blocking(blocking);
        let folder = DataDir::open(disk.files(), &config.node.data_dir)?;
        let listeners = listen(&config, &*net)?;
        folder.check_log()?;
        let (engine, report) = disk.open_log(&folder.log(), log_options(&config, segments_max))?;
        tracing::info!(?report, "log opened");
        let (failed, fatal) = watch_fatal(&engine);
        let calls = Arc::new(RpcClient::new(net.clone()));
        let membership = find_membership(&config, &folder, &listeners, &calls).await?;
        let store = disk.open_state(&folder.state())?;
        let lost = failed.clone();
        store.on_lost(Box::new(move |reason: &str| drop(lost.send_replace(Some(reason.to_owned())))));
        let identity =
            Arc::new(Identity::new(config.cluster.name.clone(), membership.incarnation.clone(), membership.node));
        calls.introduce(identity.clone());
        let addresses = Arc::new(AddressBook::default());
        for (node, address) in &membership.peers {
            addresses.insert(*node, address.clone());
        }
        let joined: Vec<String> = config.cluster.join.iter().map(ToString::to_string).collect();
        let (who, book) = (identity.clone(), addresses.clone());
        let copies = PeerRepairSource { identity: who, addresses: book, joined: joined.clone(), calls: calls.clone() };
        engine.set_repair_source(Arc::new(copies));
        let reply_deadline = Duration::from_millis(config.raft.election_max_ms.get() * REPLY_DEADLINE_ELECTIONS);
        let links = Arc::new(Links::new(identity.clone(), addresses.clone(), net, tasks.child(), reply_deadline));
        let registry = Arc::new(Registry::default());
        let hooks = Arc::new(Hooks::new(engine.clone()));
        let watch = watch_peers(&config, membership.node, &registry, &links, &clock, &tasks);
        let peers = PeerServer::new(identity.clone(), registry.clone(), watch, tasks.clone(), hooks.clone());
        grpc::serve_peers(listeners.peers, peers, clock.clone(), &tasks);
        let log = engine.group(busbar_storage::GroupId(GroupId::CATALOG.get()))?;
        let stored = StoredGroup { id: GroupId::CATALOG, log: log.clone(), store: store.clone() };
        let others: Vec<String> = addresses.others(membership.node).into_iter().chain(joined).collect();
        complete_catalog(&stored, &others, &calls).await?;
        found_stored(&stored, membership.founders.as_ref())?;
        let catalog = GroupOptions {
            id: GroupId::CATALOG,
            node: membership.node,
            log,
            store: store.clone(),
            links: links.clone(),
            registry: registry.clone(),
            timing: RaftTiming::of_groups(&config.raft),
            tasks: tasks.child(),
            lazy: false,
        };
        let group = Group::start(catalog, Catalog::new()).await?;
        let cluster = Cluster::new(membership.node, group, calls.clone(), addresses.clone(), clock.clone());
        let broker = Broker::new(BrokerOptions {
            config: config.clone(),
            identity,
            engine: engine.clone(),
            store,
            cluster,
            addresses,
            links,
            calls,
            registry,
            leaders: Arc::new(Leaders::default()),
            clock,
            tasks: tasks.clone(),
            advertised: (listeners.address.clone(), listeners.peer_address.clone()),
        });
        hooks.attach(broker.clone());
        let founding = membership.founders.map(|founders| found_cluster(broker.clone(), founders, failed));
        Ok(Self::serve(broker, engine, fatal, listeners.clients, folder, founding))
    }

    /// The last step: background work, then clients.
    fn serve(
        broker: Arc<Broker>,
        engine: LogEngine,
        fatal: watch::Receiver<Option<String>>,
        clients: Box<dyn Listener>,
        folder: DataDir,
        founding: Option<impl Future<Output = ()> + Send + 'static>,
    ) -> Self {
        let tasks = broker.tasks().clone();
        if let Some(founding) = founding {
            tasks.spawn("found cluster", founding);
        }
        tasks.spawn("remember cluster", remember_incarnation(broker.clone(), folder));
        broker.start();
        grpc::serve_clients(clients, broker.clone(), &tasks);
        Self { broker, engine, tasks, fatal }
    }

    /// This node's id.
    pub fn id(&self) -> NodeId {
        self.broker.node()
    }

    /// What clients connect to.
    pub fn address(&self) -> &str {
        &self.broker.advertised().0
    }

    /// What other nodes connect to.
    pub fn peer_address(&self) -> &str {
        &self.broker.advertised().1
    }

    /// The use-cases, for tests in one process.
    pub fn broker(&self) -> &Arc<Broker> {
        &self.broker
    }

    /// Resolves when something has happened that the process must not outlive: the disk has failed, the cluster has removed
    /// this node, its catalog has ended, or who was to found that is lost. The text says what. Cancel safe.
    pub async fn wait_fatal(&self) -> String {
        let told = |mut reason: watch::Receiver<Option<String>>| async move {
            let told = reason.wait_for(Option::is_some).await.map(|reason| reason.clone());
            match told {
                Ok(reason) => reason.unwrap_or_default(),
                Err(_) => std::future::pending().await,
            }
        };
        tokio::select! {
            biased;
            disk = told(self.fatal.clone()) => disk,
            removed = told(self.broker.removal_reason()) => removed,
            catalog = self.broker.cluster().ended() => catalog,
        }
    }

    /// Gives leadership away, stops, and closes the log cleanly. Not cancel safe.
    pub async fn shutdown(self) {
        let stopped = tokio::time::timeout(SHUTDOWN_LIMIT, self.broker.stop()).await;
        if stopped.is_err() {
            tracing::warn!("some partitions did not stop in time; their logs are safe");
        }
        if !self.tasks.shutdown(SHUTDOWN_LIMIT).await {
            tracing::warn!("some tasks did not end in time");
        }
        let engine = self.engine.clone();
        // The last writes and syncs.
        if self.tasks.spawn_blocking(move || engine.close()).await.is_err() {
            tracing::warn!("the log engine did not close cleanly; it will recover at the next start");
        }
    }
}

/// Gets from the other nodes what the catalog lacks here: damaged entries, and its checkpoint when that is lost with the
/// state folder.
async fn complete_catalog(stored: &StoredGroup, others: &[String], calls: &RpcClient) -> Result<(), GroupError> {
    let mut repaired = stored.repair().await;
    for _ in 0..CATALOG_REBUILD_ATTEMPTS {
        if repaired.is_ok()
            && (rebuild::complete(stored, others, calls).await? || rebuild::skip_ahead(stored, others, calls).await?)
        {
            break;
        }
        tokio::time::sleep(CATALOG_REBUILD_PAUSE).await;
        repaired = stored.repair().await;
    }
    repaired // the start of the group says what else is missing, if something is
}

/// Starts what watches the peers and what puts quiet groups to sleep.
fn watch_peers(
    config: &Config,
    node: NodeId,
    registry: &Arc<Registry>,
    links: &Arc<Links>,
    clock: &Arc<dyn Clock>,
    tasks: &Tasks,
) -> PeerWatch {
    let raft = &config.raft;
    let patience = Duration::from_millis(raft.election_min_ms.get());
    let liveness = Arc::new(Liveness::new(patience, clock.now()));
    let (succession, news) = Failover::new(FailoverOptions {
        node,
        registry: registry.clone(),
        liveness: liveness.clone(),
        links: links.clone(),
        clock: clock.clone(),
        beat: Duration::from_millis(raft.heartbeat_ms.get()),
    });
    tasks.spawn("beats", links.clone().send_heartbeats(Duration::from_millis(raft.heartbeat_ms.get())));
    tasks.spawn("succession", succession.run());
    let (heard, reached, time) = (liveness.clone(), links.clone(), clock.clone());
    // One that can't connect to this node is silent, and may still answer it.
    let is_away = move |peer| heard.is_suspect(peer, time.now()) && !reached.is_up(peer);
    tasks.spawn("ticks", suppress_ticks(registry.clone(), is_away));
    if raft.hibernate_after_ms.get() > 0 {
        let hibernation = Hibernation::new(HibernationOptions {
            registry: registry.clone(),
            links: links.clone(),
            clock: clock.clone(),
            after: Duration::from_millis(raft.hibernate_after_ms.get()),
        });
        tasks.spawn("hibernation", hibernation.run());
    }
    PeerWatch { liveness, news, links: links.clone(), clock: clock.clone() }
}

/// Fits what the configuration allows into the files that this process may open; also how many segments stay open.
fn within_descriptors(mut config: Config) -> Result<(Arc<Config>, usize), StartError> {
    let limit = descriptors::raise_limit();
    let wanted = config.limits.connections_max;
    let shares = descriptors::share_out(limit, config.log.journal_files_max.into(), wanted as usize)?;
    let connections = u32::try_from(shares.connections).unwrap_or(wanted);
    if connections < wanted {
        tracing::warn!(
            connections,
            wanted,
            open_files = limit,
            "fewer client connections than limits.connections_max: raise the limit of open files (ulimit -n)"
        );
    }
    config.limits.connections_max = connections;
    Ok((Arc::new(config), shares.segments))
}

fn log_options(config: &Config, open_segments_max: usize) -> LogOptions {
    let log = &config.log;
    LogOptions {
        file_bytes: log.journal_file_bytes.get(),
        files_max: log.journal_files_max as usize,
        segment_bytes: log.segment_bytes.get(),
        tail_cache_bytes: log.tail_cache_bytes.as_usize(),
        reserve_disk_bytes: log.reserve_disk_bytes.get(),
        direct_io: log.direct_io,
        flush_interval: Duration::from_millis(log.flush_interval_ms.get()),
        open_segments_max,
        ..LogOptions::default()
    }
}

fn listen(config: &Config, net: &dyn Net) -> Result<Listeners, StartError> {
    let listen = &config.listen;
    let clients = accept::bind(net, &listen.address.to_string(), "clients")?;
    let peers = accept::bind(net, &listen.peer_address.to_string(), "peers")?;
    let told = |advertised: &Option<HostPort>, listener: &dyn Listener| match advertised {
        Some(address) => Ok(address.to_string()),
        None => listener.address(),
    };
    let address = told(&listen.advertise, &*clients)?;
    let peer_address = told(&listen.advertise_peer, &*peers)?;
    Ok(Listeners { clients, peers, address, peer_address })
}

/// Follows whether the disk has failed; whoever else finds that out can say so, too.
fn watch_fatal(engine: &LogEngine) -> (watch::Sender<Option<String>>, watch::Receiver<Option<String>>) {
    let (failed, fatal) = watch::channel(None);
    let log_failed = failed.clone();
    engine.on_fatal(move |reason: &str| {
        log_failed.send_replace(Some(reason.to_owned()));
    });
    (failed, fatal)
}

async fn find_membership(
    config: &Config,
    folder: &DataDir,
    listeners: &Listeners,
    calls: &RpcClient,
) -> Result<Membership, StartError> {
    let cluster = &config.cluster;
    let initial: Vec<(NodeId, String)> =
        cluster.initial_nodes.iter().map(|node| (NodeId::new(node.id), node.peer_address.to_string())).collect();
    if let Some(known) = folder.identity()? {
        check_folder(config, &known)?;
        // Who knows its cluster is of one that is there, and must not found another.
        let founders = founders(config, known.node).filter(|_| known.incarnation.is_empty());
        return Ok(Membership { node: known.node, incarnation: known.incarnation, peers: initial, founders });
    }
    let membership = if cluster.join.is_empty() {
        let node = NodeId::new(config.node.id.unwrap_or(1));
        Membership { node, incarnation: String::new(), peers: initial, founders: founders(config, node) }
    } else {
        join(config, listeners, calls, folder.ticket()?).await?
    };
    let identity = DirIdentity::new(cluster.name.clone(), membership.incarnation.clone(), membership.node);
    folder.claim(&identity)?;
    Ok(membership)
}

fn check_folder(config: &Config, known: &DirIdentity) -> Result<(), StartError> {
    let same_node = config.node.id.is_none_or(|id| id == known.node.get());
    if known.cluster == config.cluster.name && same_node {
        return Ok(());
    }
    let id = config.node.id.unwrap_or(known.node.get());
    Err(StartError::WrongDataDir {
        folder: config.node.data_dir.display().to_string(),
        found: format!("node {} of cluster {:?}", known.node, known.cluster),
        configured: format!("node {id} of cluster {:?}", config.cluster.name),
    })
}

async fn join(
    config: &Config,
    listeners: &Listeners,
    calls: &RpcClient,
    ticket: u64,
) -> Result<Membership, StartError> {
    let request = JoinRequest {
        cluster: config.cluster.name.clone(),
        node: config.node.id.unwrap_or(0),
        address: listeners.address.clone(),
        peer_address: listeners.peer_address.clone(),
        ticket,
    };
    let mut message = String::new();
    for _ in 0..5 {
        for address in &config.cluster.join {
            match calls.join(&address.to_string(), request.clone()).await {
                Ok(joined) => {
                    let peers = joined.nodes.into_iter().map(|node| (NodeId::new(node.node), node.peer_address));
                    return Ok(Membership {
                        node: NodeId::new(joined.node),
                        incarnation: joined.incarnation,
                        peers: peers.collect(),
                        founders: None,
                    });
                }
                Err(refusal) => message = refusal.message,
            }
        }
        tokio::time::sleep(Duration::from_secs(1)).await;
    }
    let addresses: Vec<String> = config.cluster.join.iter().map(ToString::to_string).collect();
    Err(StartError::Join { addresses: addresses.join(", "), message })
}

/// Between two attempts to write `node.json`.
const REMEMBER_RETRY: Duration = Duration::from_secs(1);

/// Writes the cluster's incarnation into the folder once it is known, so that it can't be mistaken for another's, nor a
/// new folder for this one.
async fn remember_incarnation(broker: Arc<Broker>, folder: DataDir) {
    let mut applied = broker.cluster().group().shared().watch();
    loop {
        let incarnation = broker.cluster().read(|catalog| catalog.incarnation().map(str::to_owned));
        if let Some(incarnation) = incarnation {
            let name = broker.config().cluster.name.clone();
            let identity = DirIdentity::new(name, incarnation.clone(), broker.node());
            match folder.claim(&identity) {
                Ok(()) => return broker.identity().set_persisted(incarnation),
                Err(error) => {
                    tracing::warn!(%error, "the cluster's incarnation can't be recorded in the data folder; trying again");
                    tokio::time::sleep(REMEMBER_RETRY).await;
                    continue;
                }
            }
        }
        if applied.changed().await.is_err() {
            return;
        }
    }
}
