//! Background loops that keep this node's replicas in the state that the catalog describes.
//!
//! Each loop is a function, or a struct with `run()`, that owns its state. Shared state is in [`crate::cluster`].
//!
//! | module | job |
//! |---|---|
//! | `cluster` | registers this node, reports its state, and maintains the catalog |
//! | `replicas` | opens, restarts, repairs and removes this node's replicas |
//! | `placement` | moves replicas and leaderships between nodes |
//! | `retention` | deletes and compacts records, and frees their space |
//! | `remote` | uploads records and backups to the bucket, deletes them there, and restores from another |
//! | `group_coordinator` | expires members, and passes changes to the groups; one loop for each shard |
//! | `group_expiry` | deletes a shard's idle groups |
//! | `transactions` | coordinates transactions, and sends their markers |
//! | `overdue_transactions` | aborts the transactions of partitions that no coordinator knows |

pub mod cluster;
mod group_coordinator;
mod group_expiry;
mod overdue_transactions;
mod placement;
pub(crate) mod remote;
pub mod replicas;
pub(crate) mod retention;
pub(crate) mod transactions;

use std::{sync::Arc, time::Duration};

use crate::cluster::{LocalNode, floor};
use busbar_macros::boxed;
use cluster::{
    catalog_voters::CatalogVoters,
    discovery::Discovery,
    disk_stall,
    feature_level::{FeatureLevelController, warn_below_floor},
    isolation,
    leader_report::LeaderReporter,
    quotas::QuotaController,
    racks::RackReporter,
    registration::Registration,
    replacement,
    storage_quotas::StorageQuotaController,
    tables,
};
use placement::{
    disk_pressure::DiskPressure, drains, healing::Healer, leadership::transfer_all_leaderships, moves::MoveController,
    rebalance::Rebalancer, replica_growth::ReplicaGrowth,
};
use replicas::{
    conflicts::ConflictController, group_init::InitPermits, reconcile::Reconciler, repair::RepairController,
    rollback::DiskRollbackController, scrub::Scrubber, supervisor::Supervisor,
};
use retention::{
    compaction::CompactionController, erasure::ErasureController, log_start::RetentionController,
    merge::MergeController, reclaim::ReclaimController, requested::RequestedErasures, tombstones::TombstoneController,
};

/// How long a shutdown waits for the replicas that are opening.
const OPENING_TIMEOUT: Duration = Duration::from_secs(3);

/// Starts and stops the controllers of one node.
pub struct Controllers {
    node: Arc<LocalNode>,
    reconciler: Arc<Reconciler>,
    pub init_permits: InitPermits,
}

impl Controllers {
    /// Spawns every loop, most of them only at the [`floor`]. The loops run until the node's tasks are cancelled.
    pub fn start(node: Arc<LocalNode>) -> Self {
        let supervisor = Arc::new(Supervisor::new(node.clone()));
        let disk_pressure = Arc::new(DiskPressure::new(node.clone()));
        let init_permits = InitPermits::new();
        let reconciler = Reconciler::new(node.clone(), supervisor.clone(), disk_pressure.clone(), init_permits.clone());
        let reconciler = Arc::new(reconciler);

        start_membership(&node);
        let local = node.clone();
        let replicas = reconciler.clone();
        node.tasks.spawn("start controllers", async move {
            floor::wait_replicas_needed(&local).await;
            start_replicas(&local, replicas, supervisor, disk_pressure);
            floor::wait_reached(&local).await;
            start_others(&local);
        });
        Self { node, reconciler, init_permits }
    }

    /// Transfers this node's leaderships, lets transactional clients move to their new coordinators, then stops every
    /// replica and the catalog. Not cancel safe.
    #[boxed]
    pub async fn stop_replicas(&self) {
        let began_at = self.node.clock.now();
        self.node.serving.set_leaving(true);

        let replicas = self.node.replicas.all();
        let stop_opening = tokio::time::timeout(OPENING_TIMEOUT, self.reconciler.stop_opening());
        let _ = tokio::join!(stop_opening, transfer_all_leaderships(&self.node, &replicas));

        // Keep serving until the transactional clients have left, for a limited time from `began_at`.
        let has_waited_for_clients = transactions::handover::drain(&self.node, began_at).await;
        if has_waited_for_clients {
            // Some leaderships may have come back during that wait.
            transfer_all_leaderships(&self.node, &replicas).await;
        }

        // List the replicas again, to include those that were still opening.
        let replicas = self.node.replicas.all();
        let checkpoint = true;
        let stops = replicas.iter().map(|replica| replica.stop(checkpoint));
        futures::future::join_all(stops).await;
        self.node.catalog.group().checkpoint().await;
        self.node.catalog.group().stop().await;
    }
}

/// The loops that keep the catalog's members and raise its level. They run at any level.
fn start_membership(node: &Arc<LocalNode>) {
    let tasks = &node.tasks;
    ConflictController::start(node.clone());
    tasks.spawn("rollback", DiskRollbackController::new(node.clone()).run());
    tasks.spawn("discovery", Discovery::new(node.clone()).run());
    tasks.spawn("catalog recovery", isolation::follow_recovery(node.clone()));
    tasks.spawn("isolation", isolation::detect_quorum_isolation(node.clone()));
    tasks.spawn("disk stalls", disk_stall::detect_disk_stalls(node.clone()));
    tasks.spawn("register", Registration::new(node.clone()).run());
    tasks.spawn("replacement", replacement::replace_dead_nodes(node.clone()));
    tasks.spawn("feature level", FeatureLevelController::new(node.clone()).run());
    tasks.spawn("floor", warn_below_floor(node.clone()));
    tasks.spawn("leader reports", LeaderReporter::new(node.clone()).run());
    tasks.spawn("catalog voters", CatalogVoters::new(node.clone()).run());
}

/// The loops that a move needs. They may run below the floor, so they must write only formats that the data already has.
fn start_replicas(
    node: &Arc<LocalNode>,
    reconciler: Arc<Reconciler>,
    supervisor: Arc<Supervisor>,
    disk_pressure: Arc<DiskPressure>,
) {
    let tasks = &node.tasks;
    tasks.spawn("reconcile", reconciler.run());
    tasks.spawn("hide erased records", crate::cluster::erasures::follow(node.clone()));
    tasks.spawn("moves", Arc::new(MoveController::new(node.clone(), disk_pressure)).run());
    tasks.spawn("repair", RepairController::new(node.clone(), supervisor).run());
}

/// The loops that assume the floor.
fn start_others(node: &Arc<LocalNode>) {
    let tasks = &node.tasks;
    tasks.spawn("quotas", QuotaController::new(node.clone()).run());
    tasks.spawn("storage quotas", StorageQuotaController::new(node.clone()).run());
    tasks.spawn("drains", drains::replace_lost_targets(node.clone()));
    tasks.spawn("rebalance", Rebalancer::new(node.clone()).run());
    if node.config.cluster.heal_after_ms.get() > 0 {
        tasks.spawn("healing", Healer::new(node.clone()).run());
    }
    tasks.spawn("rack", RackReporter::new(node.clone()).run());
    tasks.spawn("replica growth", ReplicaGrowth::new(node.clone()).run());
    tasks.spawn("retention", RetentionController::new(node.clone()).run());
    tasks.spawn("remote storage", remote::run(node.clone()));
    tasks.spawn("backups", remote::backup::run(node.clone()));
    tasks.spawn("restores", remote::restore::run(node.clone()));
    tasks.spawn("reclaim", ReclaimController::new(node.clone()).run());
    tasks.spawn("merge", MergeController::new(node.clone()).run());
    // Erasure wakes compaction through this.
    let sealed = Arc::new(tokio::sync::Notify::new());
    let eraser = Arc::new(tokio::sync::Mutex::new(busbar_storage::Eraser::new(&node.engine)));
    tasks.spawn("erasure", ErasureController::new(node.clone(), eraser.clone(), sealed.clone()).run());
    tasks.spawn("requested erasures", RequestedErasures::new(node.clone(), eraser).run());
    tasks.spawn("compaction", CompactionController::new(node.clone(), sealed).run());
    tasks.spawn("key indexes", retention::key_indexes::maintain(node.clone()));
    tasks.spawn("scrub", Scrubber::new(node.clone()).run());
    tasks.spawn("endings", cluster::endings::run(node.clone()));
    tasks.spawn("tables", tables::sweep(node.clone()));
    tasks.spawn("tombstones", TombstoneController::new(node.clone()).run());
    tasks.spawn("overdue transactions", overdue_transactions::abort_overdue(node.clone()));
}
