//! Finds the shard of a consumer group and routes calls to the shard's leader.

use std::{future::Future, sync::Arc, time::Duration};

use busbar_machine::catalog::{Catalog, Command as CatalogCommand};
use busbar_proto::{GroupId, GroupName, NodeId, PartitionId, Reason, Refusal, TopicId};

use crate::{
    cluster::{
        LocalNode, shard_topics,
        shards::{self, led_shard},
    },
    groups::{
        Shard,
        bans::{self, Ban, Subject},
        shard::{no_leader, shard_of_text},
    },
    raft::network::rpc_client::Callee,
};

/// How long a call is retried while the shard has no leader.
const CALL_TIMEOUT: Duration = Duration::from_secs(10);

/// Maps groups to shards and shards to their leaders. Cheap to clone.
#[derive(Clone)]
pub(crate) struct ShardRouter {
    node: Arc<LocalNode>,
}

impl ShardRouter {
    pub(crate) fn new(node: Arc<LocalNode>) -> Self {
        Self { node }
    }

    /// Creates the shards if the cluster has none yet, and waits for their leaders.
    pub(crate) async fn ensure_shards(&self) -> Result<(), Refusal> {
        if self.node.catalog.read(|catalog| catalog.topics().groups_topic().is_some()) {
            return Ok(());
        }

        crate::cluster::placement::wait_for_racks(&self.node).await;
        let command = CatalogCommand::CreateGroupShards {
            id: TopicId::from_bytes(rand::random()),
            shards: self.node.config.groups.shards,
            unreachable: crate::cluster::placement::avoided_by_shards(&self.node),
        };
        let _: busbar_machine::catalog::Outcome = self.node.catalog.submit(command).await?;
        self.node.catalog.wait_until(CALL_TIMEOUT, |catalog| catalog.topics().groups_topic().is_some()).await;

        let mut watch = self.node.leaders.watch();
        let all_led = watch.wait_for(|_| {
            let shards =
                self.node.catalog.read(|catalog| catalog.topics().groups_topic().map(|topic| topic.partitions.clone()));
            shards.is_some_and(|shards| shards.iter().all(|group| self.node.leaders.leader(*group).is_some()))
        });
        // After a timeout the caller retries.
        self.node.catalog.isolation.timeout(CALL_TIMEOUT, async { all_led.await.is_ok() }).await;
        Ok(())
    }

    /// Fails if this node has lost contact with a quorum of the shard. A Raft leader does not step down for that.
    pub(crate) fn require_quorum(&self, shard: &Shard) -> Result<(), Refusal> {
        let is_alive = |node| self.node.leaders.is_alive(node, self.node.clock.now());
        if shard.group().watch_leadership().receives_records(is_alive) { Ok(()) } else { Err(no_leader()) }
    }

    /// The ban that keeps a member out of its group. The caller must not have locked a shard.
    pub(crate) fn ban(&self, group: &GroupName, member: &Subject) -> Option<Ban> {
        let now_ms = self.node.clock.unix_ms();
        self.node.catalog.read(|catalog| bans::find(catalog.entity_configs(), group, member, now_ms))
    }

    /// The shard of a group, if this node leads it.
    pub(crate) fn led_shard(&self, name: &GroupName) -> Result<Arc<Shard>, Refusal> {
        let (_, group) = self.node.catalog.read(|catalog| shard_of(catalog, name)).ok_or_else(no_leader)?;
        led_shard(&self.node, group)
    }

    /// The leader of the shard of a group or a transactional id. Creates the shards if there are none.
    pub(crate) async fn find_leader(&self, name: &str) -> Result<NodeId, Refusal> {
        self.ensure_shards().await?;
        let (_, group) = self.node.catalog.read(|catalog| shard_of_text(catalog, name)).ok_or_else(no_leader)?;
        let (leader, _) = self.node.leaders.leader(group).ok_or_else(no_leader)?;
        if let Some(shard) = self.node.replicas.shard(group)
            && leader == self.node.id()
        {
            self.require_quorum(&shard)?; // another node may know a newer leader
        }
        Ok(leader)
    }

    /// As [`Self::led_shard`], for a group that must exist. None does until the shards are created.
    pub(crate) fn led_shard_of_existing(&self, name: &GroupName) -> Result<Arc<Shard>, Refusal> {
        self.node.catalog.read(|catalog| shard_of(catalog, name)).ok_or_else(|| unknown_group(name))?;
        self.led_shard(name)
    }

    /// Runs `local_call` if this node leads the group's shard, and otherwise `remote_call` with the leader. Retries up
    /// to a deadline while there is no leader, unless this node is isolated. With `direct`, only runs `local_call`,
    /// once.
    pub(crate) async fn at_leader<T, H, E>(
        &self,
        name: &GroupName,
        direct: bool,
        local_call: impl Fn() -> H,
        remote_call: impl Fn(Callee) -> E,
    ) -> Result<T, Refusal>
    where
        H: Future<Output = Result<T, Refusal>>,
        E: Future<Output = Result<T, Refusal>>,
    {
        let local_call = || async {
            if let Ok(shard) = self.led_shard(name) {
                Box::pin(shard_topics::show_undeleted(&self.node, &shard, name)).await?;
            }
            local_call().await
        };
        if direct {
            return local_call().await;
        }

        let (_, group) =
            self.node.catalog.read(|catalog| shard_of(catalog, name)).ok_or_else(|| unknown_group(name))?;
        let attempt = || async {
            let Err(refusal) = self.led_shard(name) else { return local_call().await };

            // Prefer the leader that the local replica names to the one that other nodes have reported.
            let reported_leader = self.node.leaders.leader(group).map(|(node, _)| node);
            let leader = refusal.leader.or(reported_leader);
            let Some(other_node) = leader.filter(|node| *node != self.node.id()) else { return Err(refusal) };
            let Some(callee) = self.node.callee(other_node) else { return Err(refusal) };
            remote_call(callee).await
        };
        shards::retry(&self.node, CALL_TIMEOUT, |refusal| refusal.reason.is_retryable(), attempt).await
    }
}

pub(super) fn unknown_group(name: &GroupName) -> Refusal {
    Refusal::new(Reason::UnknownGroup, format!("there is no consumer group '{name}'"))
}

/// The shard of a group. `None` until the shards are created.
pub(crate) fn shard_of(catalog: &Catalog, name: &GroupName) -> Option<(PartitionId, GroupId)> {
    shard_of_text(catalog, name.as_str())
}
