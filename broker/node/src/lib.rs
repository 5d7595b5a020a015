//! The composition root: the only crate that wires a node together.
//!
//! The order matters. The data directory is locked before it is read, ports are bound before they are advertised, and
//! peers are served before the catalog needs them.
//!
//! Starting and stopping return boxed futures: the body of an `async fn` is compiled again in each crate that awaits it.

mod bootstrap;
mod error;
mod file_watch;
mod guard;
mod join;
mod seeds;
#[cfg(test)]
mod tests;
mod wiring;

use std::{sync::Arc, time::Duration};

use bootstrap::initialize_stored;
use busbar_broker::{
    admission::Admission,
    cluster::{
        Components, LocalNode, ReplicatedCatalog, due_times::DueTimeTable, erasures::NodeErasures, floor, flush,
        leaders::Leaders, read_barrier, replicas::ReplicaTable, serving::Serving, surveyed::SurveyedBacklogs,
    },
    config::Config,
    controller::{Controllers, cluster::discovery},
    data_dir::DataDir,
    partition::KeyIndexStore,
    queue::QueueTable,
    remote::RemoteStore,
    service::{Broker, peers::PeerHandler, safe_stop},
    telemetry::Metrics,
    tls::Tls,
};
use busbar_env::{Env, NodeClock, Tasks};
use busbar_listener::{grpc, http, kafka};
use busbar_machine::catalog::Catalog;
use busbar_proto::{GroupId, NodeId};
use busbar_raft::{
    Group, Registry,
    network::{rpc_client::RpcClient, server::PeerServer},
    recovery::{rebuild::StoredGroup, rollback::Rollback},
};
use futures::future::BoxFuture;
use guard::Guard;
use tokio::sync::watch;

pub use error::StartError;

const SHUTDOWN_TIMEOUT: Duration = Duration::from_secs(10);

/// A running node.
pub struct Node {
    local: Arc<LocalNode>,
    broker: Arc<Broker>,
    controllers: Controllers,
    fatal: watch::Receiver<Option<String>>,
    tunnels: http::Tunnels,
}

impl Node {
    /// Starts a node. When this returns the node accepts requests, though many of them need a quorum of the cluster.
    pub async fn start(config: Config, env: Env) -> Result<Self, StartError> {
        let tls = Tls::load(&config, &env)?;
        Self::start_with_tls(config, env, tls).await
    }

    /// Like [`Self::start`], with certificates that the HTTP port already uses. The node reloads them for both.
    pub fn start_with_tls(config: Config, env: Env, tls: Arc<Tls>) -> BoxFuture<'static, Result<Self, StartError>> {
        Box::pin(Self::wire(config, env, tls))
    }

    /// Builds the node's components in the order of their dependencies, and starts to serve.
    async fn wire(config: Config, env: Env, tls: Arc<Tls>) -> Result<Self, StartError> {
        let Env { clock, disk, net, fetcher, buckets, blocking } = env;
        let (routes, relay) = wiring::peer_network(&net, &tls);
        let tasks = Tasks::with_blocking(blocking);
        let (config, shares) = wiring::fit_descriptor_limit(config)?;

        let dir = DataDir::open(disk.files(), &config.node.data_dir)?;
        dir.check_not_refused().and_then(|()| dir.check_not_recovering())?;
        let listeners = wiring::listen(&config, &*net, &*clock)?;
        let engine = wiring::open_log(&config, &*disk, &dir, shares)?;
        let (failed, fatal) = wiring::watch_fatal(&engine);
        if config.cluster.contacts().next().is_some() && !engine.groups().is_empty() {
            dir.require_identity()?;
        }

        // Find this node's id and cluster. A new node may have to ask other nodes.
        let rpc = Arc::new(RpcClient::new(routes.clone()).with_reply_timeout(wiring::reply_timeout(&config)));
        wiring::watch_security(&config, &tls, &tasks);
        let port = (&listeners.advertised, listeners.peers);
        let (membership, port) = join::find_membership(&config, &dir, port, &rpc, (&tls, &clock, &tasks)).await?;

        let store = disk.open_state(&dir.state())?;
        let clock = NodeClock::start(clock, &store, config.clock.step_delay_ms.get(), &tasks);
        wiring::watch_store(&*store, failed.clone());

        // Connect to the peers.
        let identity = Arc::new(membership.identity(&config, &listeners.advertised));
        rpc.set_identity(identity.clone());
        let addresses = wiring::address_book(&membership, &listeners.advertised);
        let contacts: Vec<_> = config.cluster.contacts().filter(|at| *at != listeners.advertised.peer).collect();
        engine.set_repair_source(wiring::repair_source(&identity, &addresses, &contacts, &rpc));
        let links = wiring::start_links(&config, &identity, &addresses, &routes, &tasks);
        Rollback::start(&links, disk.files(), &dir.log(), &engine, &tasks);

        // Serve the peers.
        let registry = Arc::new(Registry::default());
        let hooks = Arc::new(PeerHandler::new(engine.clone()));
        let watch = wiring::watch_peers(&config, membership.node, &registry, &links, &clock, &tasks);
        let peers =
            PeerServer::new(identity.clone(), registry.clone(), watch.clone(), tasks.clone(), hooks.clone(), relay);
        let description = seeds::member_description(&config, &membership.origin);
        let tunnels = grpc::serve_peers(port, peers, description, tls.clone(), clock.clone(), &tasks);

        // Repair and start the catalog, the Raft group that holds the cluster's metadata.
        let log = engine.group(busbar_storage::GroupId(GroupId::CATALOG.get()))?;
        let stored = StoredGroup { id: GroupId::CATALOG, log, store: store.clone() };
        let others = || [addresses.others(membership.node), contacts.clone()].concat();
        wiring::restore_catalog(&stored, others, &rpc).await?;
        initialize_stored(&stored, membership.initial_voters.as_ref())?;
        let options = wiring::catalog_options(&config, membership.node, &stored, &links, &registry, &tasks);
        let group = Group::start(options, Catalog::new()).await?;

        let initial_voters = membership.initial_voters;
        let local = LocalNode::new(Components {
            queues: QueueTable::new(config.groups.queue_memory_bytes.get()),
            catalog: ReplicatedCatalog::new(membership.node, group, rpc.clone(), addresses.clone(), clock.clone()),
            remote: RemoteStore::new(buckets, &config, clock.clone(), tasks.clone()),
            leaders: Leaders::default(),
            due_times: DueTimeTable::default(),
            surveyed: SurveyedBacklogs::default(),
            followers: Default::default(),
            replicas: ReplicaTable::default(),
            erasures: NodeErasures::load(&*store),
            admission: Admission::new(&config, engine.clone(), clock.clone(), tasks.clone()),
            metrics: Metrics::new(clock.clone()),
            serving: Serving::default(),
            is_disk_stalled: false.into(),
            advertised: listeners.advertised,
            origin: membership.origin,
            files: disk.files(),
            key_store: KeyIndexStore::new(disk.clone(), dir.keys(), tasks.clone()),
            fetcher,
            config,
            identity,
            clock,
            tasks,
            engine,
            store,
            addresses,
            routes,
            links,
            liveness: watch.liveness,
            rpc,
            registry,
            tls,
        });
        hooks.attach(local.clone());

        let guard = Guard { local, dir, initial_voters, listening_since: listeners.since, failed };
        Ok(Self::serve(guard, fatal, listeners.clients, tunnels))
    }

    /// The last step of the start: background work, then clients.
    fn serve(
        guard: Guard,
        fatal: watch::Receiver<Option<String>>,
        clients: wiring::ClientListeners,
        tunnels: http::Tunnels,
    ) -> Self {
        let local = guard.local.clone();
        discovery::learn_from_catalog(&local);
        tracing::info!(node = %local.id(), cluster_id = local.identity.cluster_id(), "starting to serve");

        local.tasks.spawn("persist cluster id", join::persist_cluster_id(local.clone(), guard.dir.clone()));
        local.tasks.spawn("watch files", file_watch::run(local.clone(), guard.dir.clone()));
        local.tasks.spawn("read barrier", read_barrier::serve(local.clone()));
        local.tasks.spawn("guard", guard.run());
        let controllers = Controllers::start(local.clone());

        let broker = Arc::new(Broker::new(local.clone()));
        let tracker = wiring::start_client_tracker(&local.config, local.clock.clone(), &local.tasks);
        kafka::serve(clients.kafka, broker.clone(), local.tls.clone(), tracker.clone(), &local.tasks);
        grpc::serve_clients(clients.grpc, broker.clone(), local.tls.clone(), tracker, &tunnels, &local.tasks);
        Self { local, broker, controllers, fatal, tunnels }
    }

    #[cfg(test)]
    pub(crate) fn controllers(&self) -> &Controllers {
        &self.controllers
    }

    /// This node's id.
    pub fn id(&self) -> NodeId {
        self.local.id()
    }

    /// The address that clients connect to.
    pub fn address(&self) -> &str {
        &self.local.advertised.client
    }

    /// The address that other nodes connect to.
    pub fn peer_address(&self) -> &str {
        &self.local.advertised.peer
    }

    /// The address that Kafka clients connect to, if this node serves them.
    pub fn kafka_address(&self) -> Option<&str> {
        self.local.advertised.kafka.as_deref()
    }

    /// What the HTTP gateway needs from this node.
    pub fn delegate(&self) -> http::Delegate {
        http::Delegate::new(self.local.clone(), self.broker.clone(), self.tunnels.clone())
    }

    /// The request handlers, for in-process tests.
    pub fn broker(&self) -> &Arc<Broker> {
        &self.broker
    }

    /// Resolves with a message when the process must exit: the disk failed, the cluster removed this node or knows
    /// it with other data, its catalog failed, its disk is too old to be erased, or the node that should bootstrap the
    /// cluster is lost. Cancel safe.
    pub async fn wait_fatal(&self) -> String {
        let reported = async {
            let reported = self.fatal.clone().wait_for(Option::is_some).await.map(|reason| reason.clone());
            match reported {
                Ok(reason) => reason.unwrap_or_default(),
                Err(_) => std::future::pending().await,
            }
        };
        tokio::select! {
            biased;
            reason = reported => reason,
            conflict = self.local.registry.conflicts().wait_fatal() => conflict,
            catalog = self.local.catalog.wait_failed() => catalog,
            too_old = self.local.erasures.wait_fatal() => too_old,
        }
    }

    /// Goes on serving until it is safe to stop, for at most `node.stop_wait_ms`. Call it before [`Self::shutdown`].
    pub fn wait_safe_to_stop(&self) -> BoxFuture<'_, ()> {
        Box::pin(safe_stop::wait(&self.local))
    }

    /// Uploads to remote storage the records that no other node could upload, transfers leaderships, stops all tasks
    /// and closes the log cleanly. Not cancel safe.
    pub fn shutdown(self) -> BoxFuture<'static, ()> {
        Box::pin(self.stop())
    }

    async fn stop(self) {
        let closure = if floor::is_reached(&self.local) { flush::stop::upload(&self.local).await } else { None };
        let stopped = tokio::time::timeout(SHUTDOWN_TIMEOUT, self.controllers.stop_replicas()).await;
        if stopped.is_err() {
            tracing::warn!("some partitions did not stop in time; their logs are safe");
        } else if let Some(closure) = closure {
            // The upload has closed replicas to publishes for the time of a lease. Reopen them, or after a quick
            // restart the other replicas would stay closed for the rest of the lease.
            closure.reopen().await;
        }

        if !self.local.tasks.shutdown(SHUTDOWN_TIMEOUT).await {
            tracing::warn!("some tasks did not stop in time");
        }
        self.tunnels.detach_gateway();

        let engine = self.local.engine.clone();
        // Closing does the last writes and syncs, so it blocks.
        if self.local.tasks.spawn_blocking(move || engine.close()).await.is_err() {
            tracing::warn!("the log engine did not close cleanly; it will recover at the next start");
        }
    }
}
