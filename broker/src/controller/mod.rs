//! Background loops that keep this node's replicas in the state that the catalog describes.
//!
//! Each loop is a struct with `run()` that owns its state. Shared state is in [`crate::cluster`].
//!
//! | loop | job | helpers |
//! |---|---|---|
//! | `reconcile` | opens and deletes replicas | `supervisor`, `group_init`, `rebuild`, `removal` |
//! | `discovery` | finds peers that have changed their address | |
//! | `isolation` | detects that this node is cut off from a quorum, and when it may use its catalog | |
//! | `disk_stall` | detects that syncs hang | `leadership` |
//! | `registration` | registers this node in the catalog | |
//! | `replacement` | drains and removes the dead node that this one replaces | |
//! | `feature_level` | raises the cluster's feature level | |
//! | `leader_report` | reports this node's leaderships and disk state | |
//! | `quotas` | shares rate limits with the other nodes, and pays waiting requests | |
//! | `moves` | moves partitions and leaderships | `copy_slots`, `stale_replica`, `disk_pressure`, `leadership`, `lag` |
//! | `rebalance` | plans a rebalance and starts its moves | |
//! | `healing` | rebuilds dead replicas, relieves disks and balances, without an operator | |
//! | `racks` | reports this node's rack | |
//! | `retention` | advances log starts and purges logs | `future_times` |
//! | `remote` | uploads records and backups to the bucket, deletes them there, and restores from another | |
//! | `reclaim` | frees the space of deleted records in shared groups | |
//! | `merge` | merges small segments | |
//! | `erasure` | removes deleted records from the disk | |
//! | `replica_growth` | adds the replicas that shards and recovered partitions lack | |
//! | `compaction` | compacts partitions | |
//! | `repair` | repairs known damage from other replicas | `supervisor`, `offset_range` |
//! | `rollback` | lets replicas catch up after a restore | |
//! | `conflicts` | stops, archives and replaces replicas with another history | `removal` |
//! | `scrub` | searches segments for damage | |
//! | `tables` | frees room in the catalog's tables, and warns of full ones | |
//! | `tombstones` | advances tombstone horizons | |
//! | `catalog_voters` | maintains the catalog's Raft membership | |
//! | `group_coordinator` | expires members and groups; one loop for each shard | `transactions` |
//! | `overdue_transactions` | aborts the transactions of partitions that no coordinator knows | `transactions` |

mod catalog_voters;
mod compaction;
mod conflicts;
mod copy_slots;
pub mod discovery;
mod disk_pressure;
mod disk_stall;
mod erasure;
mod feature_level;
mod future_times;
mod group_coordinator;
pub mod group_init;
mod healing;
mod isolation;
mod lag;
mod leader_report;
mod leadership;
mod merge;
mod moves;
pub(crate) mod offset_range;
mod overdue_transactions;
pub(crate) mod quotas;
mod racks;
mod rebalance;
pub mod rebuild;
mod reclaim;
mod reconcile;
pub mod registration;
pub(crate) mod remote;
pub mod removal;
mod repair;
mod replacement;
mod replica_growth;
mod retention;
mod rollback;
mod scrub;
pub(crate) mod stale_replica;
mod supervisor;
mod tables;
pub(crate) mod tombstones;
pub(crate) mod transactions;

use std::{sync::Arc, time::Duration};

use crate::cluster::LocalNode;
use catalog_voters::CatalogVoters;
use compaction::CompactionController;
use conflicts::ConflictController;
use discovery::Discovery;
use disk_pressure::DiskPressure;
use erasure::ErasureController;
use feature_level::FeatureLevelController;
use group_init::InitPermits;
use healing::Healer;
use leader_report::LeaderReporter;
use leadership::transfer_all_leaderships;
use merge::MergeController;
use moves::MoveController;
use quotas::QuotaController;
use racks::RackReporter;
use rebalance::Rebalancer;
use reclaim::ReclaimController;
use reconcile::Reconciler;
use registration::Registration;
use repair::RepairController;
use replica_growth::ReplicaGrowth;
use retention::RetentionController;
use rollback::RollbackController;
use scrub::Scrubber;
use supervisor::Supervisor;
use tombstones::TombstoneController;

/// How long a shutdown waits for the replicas that are opening.
const OPENING_TIMEOUT: Duration = Duration::from_secs(3);

/// Starts and stops the controllers of one node.
pub struct Controllers {
    node: Arc<LocalNode>,
    reconciler: Arc<Reconciler>,
    pub init_permits: InitPermits,
}

impl Controllers {
    /// Spawns every loop. The loops run until the node's tasks are cancelled.
    pub fn start(node: Arc<LocalNode>) -> Self {
        let supervisor = Arc::new(Supervisor::new(node.clone()));
        let disk_pressure = Arc::new(DiskPressure::new(node.clone()));
        let init_permits = InitPermits::new();
        let reconciler = Reconciler::new(node.clone(), supervisor.clone(), disk_pressure.clone(), init_permits.clone());
        let (reconciler, tasks) = (Arc::new(reconciler), &node.tasks);
        ConflictController::start(node.clone());
        tasks.spawn("rollback", RollbackController::new(node.clone()).run());
        tasks.spawn("reconcile", reconciler.clone().run());
        tasks.spawn("discovery", Discovery::new(node.clone()).run());
        tasks.spawn("catalog recovery", isolation::follow_recovery(node.clone()));
        tasks.spawn("isolation", isolation::detect_isolation(node.clone()));
        tasks.spawn("disk stalls", disk_stall::detect_disk_stalls(node.clone()));
        tasks.spawn("register", Registration::new(node.clone()).run());
        tasks.spawn("replacement", replacement::replace_dead_nodes(node.clone()));
        tasks.spawn("feature level", FeatureLevelController::new(node.clone()).run());
        tasks.spawn("leader reports", LeaderReporter::new(node.clone()).run());
        tasks.spawn("quotas", QuotaController::new(node.clone()).run());
        tasks.spawn("moves", Arc::new(MoveController::new(node.clone(), disk_pressure)).run());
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
        let sealed = Arc::new(tokio::sync::Notify::new());
        tasks.spawn("erasure", ErasureController::new(node.clone(), sealed.clone()).run());
        tasks.spawn("compaction", CompactionController::new(node.clone(), sealed).run());
        tasks.spawn("repair", RepairController::new(node.clone(), supervisor).run());
        tasks.spawn("scrub", Scrubber::new(node.clone()).run());
        tasks.spawn("tables", tables::sweep(node.clone()));
        tasks.spawn("tombstones", TombstoneController::new(node.clone()).run());
        tasks.spawn("overdue transactions", overdue_transactions::abort_overdue(node.clone()));
        tasks.spawn("catalog voters", CatalogVoters::new(node.clone()).run());
        Self { node, reconciler, init_permits }
    }

    /// Transfers this node's leaderships, then stops every replica and the catalog. Not cancel safe.
    pub async fn stop_replicas(&self) {
        let replicas = self.node.replicas.all();
        let opened = tokio::time::timeout(OPENING_TIMEOUT, self.reconciler.stop_opening());
        let _ = tokio::join!(opened, transfer_all_leaderships(&self.node, &replicas));
        let replicas = self.node.replicas.all();
        let stops = replicas.iter().map(|replica| replica.stop(true));
        futures::future::join_all(stops).await;
        self.node.catalog.group().checkpoint().await;
        self.node.catalog.group().stop().await;
    }
}
