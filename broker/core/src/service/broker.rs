//! The request handlers of one node, as listeners receive them.

use std::{ops::Deref, sync::Arc};

use busbar_env::util::erased::Erased;

use super::{
    audit::Audit,
    authentication::Authenticator,
    authorization::{AclHandler, Authorizer},
    cluster_admin::ClusterAdminHandler,
    describe::DescribeHandler,
    diagnostics::DiagnosticsHandler,
    entity_configs::EntityConfigHandler,
    erasure::ErasureHandler,
    fetch::FetchHandler,
    groups::{
        authorized_admin::AuthorizedGroupAdmin, canaries::CanaryHandler, canary_rollback::Rollbacks,
        edits::GroupEditHandler, evictions::EvictionHandler, forgetting::ForgetHandler, handler::GroupHandler,
        inspection::InspectionHandler, kafka::KafkaGroups, replays::ReplayHandler, scheduled::ScheduledHandler,
    },
    keys::KeyReadHandler,
    metadata::MetadataHandler,
    monitoring::MonitoringHandler,
    placement::PlacementHandler,
    policies::handler::PolicyHandler,
    producers::ProducerHandler,
    publish::PublishHandler,
    publish_throttle::PublishThrottle,
    queues::{QueueAdmin, QueueHandler},
    relations::RelationHandler,
    rename::RenameHandler,
    restore::RestoreHandler,
    seals::SealHandler,
    topics::TopicHandler,
    transactions::TransactionHandler,
    upload::UploadHandler,
    users::UserHandler,
};
use crate::{
    cluster::{
        LocalNode, ReplicatedCatalog,
        read_barrier::{Freshness, ReadWait},
    },
    config::Config,
    env::{Clock, Tasks},
    groups::Shard,
    partition::Replica,
};

/// The request handlers. All listeners of a node share one `Broker`, and so its limits.
pub struct Broker(Erased<Handlers>);

impl Deref for Broker {
    type Target = Handlers;

    fn deref(&self) -> &Handlers {
        &self.0
    }
}

/// One handler for each kind of request.
pub struct Handlers {
    node: Arc<LocalNode>,
    /// Checks credentials.
    pub authenticator: Arc<Authenticator>,
    /// Checks requests against the ACLs.
    pub authorizer: Arc<Authorizer>,
    /// Writes audit records.
    pub audit: Arc<Audit>,
    pub publish: PublishHandler,
    pub producers: ProducerHandler,
    pub fetch: FetchHandler,
    pub key_reads: KeyReadHandler,
    pub groups: GroupHandler,
    pub group_admin: AuthorizedGroupAdmin,
    pub group_edits: GroupEditHandler,
    pub evictions: EvictionHandler,
    pub forgetting: ForgetHandler,
    pub scheduled: ScheduledHandler,
    pub replays: ReplayHandler,
    pub seals: SealHandler,
    pub kafka_groups: KafkaGroups,
    pub queues: QueueHandler,
    pub queue_admin: QueueAdmin,
    pub transactions: TransactionHandler,
    pub inspections: Arc<InspectionHandler>,
    pub acls: AclHandler,
    pub canaries: CanaryHandler,
    pub metadata: MetadataHandler,
    pub placement: PlacementHandler,
    pub policies: PolicyHandler,
    pub describe: DescribeHandler,
    pub diagnostics: DiagnosticsHandler,
    pub topics: TopicHandler,
    pub renames: RenameHandler,
    pub erasures: ErasureHandler,
    pub relations: RelationHandler,
    pub entity_configs: EntityConfigHandler,
    pub users: UserHandler,
    pub restores: RestoreHandler,
    pub uploads: UploadHandler,
    pub cluster_admin: ClusterAdminHandler,
    /// Readiness, metrics and versions.
    pub monitoring: MonitoringHandler,
}

impl Broker {
    pub fn new(node: Arc<LocalNode>) -> Self {
        let audit = Audit::start(&node);
        node.tasks.spawn("trash", super::trash::Sweeper::new(node.clone(), audit.clone()).run());
        node.tasks.spawn("settled letters", super::settled::sweep(node.clone()));
        let rollbacks = Rollbacks::new(node.clone(), audit.clone());
        let authenticator = Arc::new(Authenticator::new(node.clone(), audit.clone()));
        let authorizer = Authorizer::start(node.clone(), authenticator.clone(), audit.clone());
        let monitoring = MonitoringHandler::new(node.clone(), authenticator.clone(), authorizer.clone());
        let clients = monitoring.traffic.clients.clone();
        let inspections = Arc::new(InspectionHandler::new(node.clone(), authorizer.clone()));
        let fetch = FetchHandler::new(node.clone(), authorizer.clone());

        Self(Erased::new(Handlers {
            publish: PublishHandler::new(node.clone(), authorizer.clone(), monitoring.traffic.clone()),
            producers: ProducerHandler::new(node.clone(), authorizer.clone()),
            key_reads: KeyReadHandler::new(node.clone(), authorizer.clone(), fetch.throttle()),
            fetch,
            groups: GroupHandler::new(node.clone(), authorizer.clone(), rollbacks.clone()),
            replays: ReplayHandler::new(node.clone(), authorizer.clone()),
            seals: SealHandler::new(node.clone(), authorizer.clone()),
            evictions: EvictionHandler::new(node.clone(), authorizer.clone()),
            forgetting: ForgetHandler::new(node.clone(), authorizer.clone()),
            scheduled: ScheduledHandler::new(node.clone(), authorizer.clone()),
            group_edits: GroupEditHandler::new(node.clone(), authorizer.clone(), inspections.clone()),
            group_admin: AuthorizedGroupAdmin::new(node.clone(), authorizer.clone()),
            kafka_groups: KafkaGroups::new(node.clone(), authorizer.clone()),
            queues: QueueHandler::new(node.clone(), authorizer.clone(), clients.clone()),
            queue_admin: QueueAdmin::new(node.clone(), authorizer.clone()),
            transactions: TransactionHandler::new(node.clone(), authorizer.clone()),
            inspections,
            acls: AclHandler::new(authorizer.clone()),
            canaries: CanaryHandler::new(node.clone(), authorizer.clone(), rollbacks),
            metadata: MetadataHandler::new(node.clone(), authorizer.clone()),
            placement: PlacementHandler::new(node.clone(), authorizer.clone()),
            describe: DescribeHandler::new(node.clone(), authorizer.clone()),
            renames: RenameHandler::new(node.clone(), authorizer.clone()),
            erasures: ErasureHandler::start(node.clone(), authorizer.clone()),
            topics: TopicHandler::new(node.clone(), authorizer.clone()),
            relations: RelationHandler::new(node.clone(), authorizer.clone()),
            cluster_admin: ClusterAdminHandler::new(node.clone(), authorizer.clone()),
            diagnostics: DiagnosticsHandler::new(node.clone(), authorizer.clone(), clients),
            monitoring,
            policies: PolicyHandler::new(node.clone(), authorizer.clone()),
            entity_configs: EntityConfigHandler::new(node.clone(), authorizer.clone()),
            users: UserHandler::new(node.clone(), authorizer.clone(), audit.clone()),
            restores: RestoreHandler::new(node.clone(), authorizer.clone()),
            uploads: UploadHandler::new(node.clone(), authorizer.clone()),
            authenticator,
            authorizer,
            audit,
            node,
        }))
    }

    /// Waits until the handlers see every change of the catalog that was complete before this call, as far as a quorum
    /// can confirm that. A listener calls it once before an administrative read. Cancel safe.
    pub async fn before_read(&self, wait: ReadWait) -> Freshness {
        self.authorizer.before_read(wait).await
    }

    /// The rate limits of a new stream of publishes.
    pub fn publish_throttle<R>(&self, context: &super::RequestContext) -> PublishThrottle<R> {
        PublishThrottle::new(self.node.clone(), context.clone())
    }

    pub fn config(&self) -> &Config {
        &self.node.config
    }

    pub fn clock(&self) -> &dyn Clock {
        &*self.node.clock
    }

    pub fn tasks(&self) -> &Tasks {
        &self.node.tasks
    }

    /// The state that the handlers share.
    pub fn node(&self) -> &LocalNode {
        &self.node
    }

    /// This node's replica of the catalog.
    pub fn catalog(&self) -> &ReplicatedCatalog {
        &self.node.catalog
    }

    /// This node's replicas of partitions, for tests and simulations.
    pub fn partitions(&self) -> Vec<Arc<Replica>> {
        self.node.replicas.partitions()
    }

    /// This node's replicas of consumer group shards, for tests and simulations.
    pub fn shards(&self) -> Vec<Arc<Shard>> {
        self.node.replicas.shards()
    }
}
