//! What happens by the clock: registration of this node, reports to the others, retention, and who votes on the
//! catalog.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
    time::Duration,
};

use busbar_machine::catalog::{Catalog, Command, Outcome};
use busbar_proto::{
    GroupId, LogIndex, NodeId, Offset, Term,
    peer::{Leaders as LeaderReport, frame::Body, leaders::Led},
};

use super::{broker::Broker, hosted::Hosted, moves::can_lead};
use crate::{partition::Replica, raft::network::link::Lane};

const REPORT_EVERY: Duration = Duration::from_millis(1000);
/// Between two reports at least,
const REPORT_GAP: Duration = Duration::from_millis(10);
/// and for each replica on this node: all are looked at for one.
const REPORT_GAP_EACH: Duration = Duration::from_micros(20);
const REGISTER_RETRY: Duration = Duration::from_millis(200);
const MEMBERS_EVERY: Duration = Duration::from_millis(500);
/// Voters of the catalog, in clusters large enough.
const CATALOG_VOTERS: usize = 3;
/// Catalog entries kept for lagging nodes before a checkpoint takes their place.
const CATALOG_ENTRIES_KEPT: u64 = 10_000;
/// How long one partition's retention may take. What its leader proposes waits for a majority however long there is
/// none, and all other partitions would wait with it.
const TRIM_MAX: Duration = Duration::from_secs(10);

impl Broker {
    /// Makes this node known to the catalog, once it has a leader.
    pub(super) async fn keep_registered(self: Arc<Self>) {
        let (address, peer_address) = self.parts.advertised.clone();
        let node = self.node();
        let is_current = |catalog: &Catalog| {
            let known = catalog.node(node);
            catalog.incarnation().is_some()
                && known.is_some_and(|known| known.address == address && known.peer_address == peer_address)
        };
        while !self.cluster().read(is_current) {
            let incarnation = format!("{:032x}", rand::random::<u128>());
            let name = Command::InitCluster { cluster: self.config().cluster.name.clone(), incarnation };
            let register = Command::RegisterNode {
                node: Some(node),
                address: address.clone(),
                peer_address: peer_address.clone(),
            };
            let done = async {
                let _: Outcome = self.cluster().submit(name).await?;
                self.identity().remembered().await;
                self.cluster().submit(register).await
            };
            match done.await {
                Ok(_) => tracing::info!(%node, "registered"),
                Err(refusal) => tracing::warn!(%refusal, "not registered yet; trying again"),
            }
            self.cluster().applied(REGISTER_RETRY, is_current).await;
        }
    }

    /// The groups led here, with their terms.
    fn led_groups(&self) -> Vec<(GroupId, Term)> {
        let local = self.local();
        let led = local.iter().map(|replica| (replica.group_id(), replica.group().leadership()));
        led.filter(|(_, now)| now.is_self).map(|(group, now)| (group, now.term)).collect()
    }

    fn report_now(&self) {
        let led = self.led_groups();
        self.leaders().report(self.node(), self.clock().now(), led.iter().copied());
        let report = LeaderReport {
            led: led.into_iter().map(|(group, term)| Led { group: group.get(), term: term.get() }).collect(),
            disk_full: self.disk.is_low(),
        };
        let others: Vec<NodeId> = self.cluster().read(|catalog| catalog.nodes().map(|node| node.id).collect());
        self.leaders().expect(self.clock().now(), others.iter().copied());
        for other in others.into_iter().filter(|other| *other != self.node()) {
            let link = self.parts.links.get(other, Lane::Control);
            link.notify(GroupId::CATALOG, 0, Body::Leaders(report.clone()));
        }
    }

    pub(super) async fn keep_reporting(self: Arc<Self>) {
        let mut applied = self.cluster().group().shared().watch();
        let mut version = self.cluster().read(|catalog| catalog.version());
        loop {
            self.report_now();
            self.leaders().expire(self.clock().now());
            // A report names every group that is led here: what changes in one go, as when a node is lost or a topic of a
            // thousand partitions is made, is told in one.
            let replicas = u32::try_from(self.replicas.read().len()).unwrap_or(u32::MAX);
            tokio::time::sleep((REPORT_GAP_EACH * replicas).clamp(REPORT_GAP, REPORT_EVERY / 2)).await;
            tokio::select! {
                () = self.leads_changed.notified() => {}
                // A change of the catalog is news for watchers, and new nodes want a report.
                _ = applied.changed() => {}
                () = tokio::time::sleep(REPORT_EVERY) => {}
            }
            let now = self.cluster().read(|catalog| catalog.version());
            if now != version {
                version = now;
                self.leaders().bump();
            }
        }
    }

    pub(super) async fn keep_trimmed(self: Arc<Self>) {
        let every = Duration::from_millis(self.config().retention.check_interval_ms.get());
        loop {
            tokio::time::sleep(every).await;
            for replica in self.local() {
                let trimmed = async {
                    match &replica {
                        Hosted::Partition(replica) => self.trim(replica).await,
                        Hosted::Shard(shard) => shard.trim().await.map_err(|error| error.to_string()),
                    }
                };
                let trimmed = tokio::time::timeout(TRIM_MAX, trimmed).await;
                let late = |_| Err(format!("not done within {TRIM_MAX:?}: does a majority of its replicas run?"));
                if let Err(error) = trimmed.unwrap_or_else(late) {
                    tracing::warn!(group = %replica.group_id(), error, "retention is held up");
                }
            }
            let catalog = self.cluster().group();
            let covered = catalog.shared().applied().at.index.get().saturating_sub(CATALOG_ENTRIES_KEPT);
            if let Err(error) = catalog.allow_purge_to(LogIndex::new(covered)).await {
                tracing::warn!(%error, "the catalog's log is not shortened");
            }
        }
    }

    /// The leader moves the log start; every replica then lets its log go up to there.
    async fn trim(&self, replica: &Replica) -> Result<(), String> {
        let now_ms = self.clock().unix_ms();
        if replica.group().leadership().is_self
            && let Some(start) = replica.new_log_start(now_ms).await
        {
            replica.trim(start).await.map_err(|error| error.to_string())?;
        }
        // Before the log is searched: what is written meanwhile is not among it.
        let applied = replica.group().shared().applied().at.index;
        let (log_start, _) = replica.bounds();
        if log_start > Offset::ZERO {
            let first = replica.first_needed().await.map_err(|error| error.to_string())?;
            if let Some(covered) = purgeable(applied, first) {
                replica.group().allow_purge_to(covered).await.map_err(|error| error.to_string())?;
            }
        }
        Ok(())
    }

    /// On the catalog's leader: every registered node follows the catalog, a few vote on it.
    pub(super) async fn keep_catalog_members(self: Arc<Self>) {
        loop {
            tokio::time::sleep(MEMBERS_EVERY).await;
            if self.cluster().group().leadership().is_self
                && let Err(error) = self.adjust_catalog_members().await
            {
                tracing::warn!(%error, "the catalog's members are not as they should be; trying again");
            }
        }
    }

    async fn adjust_catalog_members(&self) -> Result<(), crate::raft::group::GroupError> {
        let group = self.cluster().group();
        let nodes: BTreeMap<NodeId, bool> =
            self.cluster().read(|catalog| catalog.nodes().map(|node| (node.id, node.draining)).collect());
        if nodes.is_empty() || !group.may_change_members() {
            return Ok(()); // nobody has registered yet, or a change is under way
        }
        let (voters, learners) = group.members();
        for node in nodes.keys().filter(|node| !voters.contains(node) && !learners.contains(node)) {
            tracing::info!(%node, "a node joins the catalog");
            group.add_learner(*node).await?;
        }
        let registered: BTreeSet<NodeId> = nodes.keys().copied().collect();
        // Founding voters that have not registered yet may still do so: only known nodes are judged.
        let mut wanted: BTreeSet<NodeId> =
            voters.iter().copied().filter(|node| nodes.get(node).is_none_or(|draining| !draining)).collect();
        let removed: BTreeSet<NodeId> = self
            .cluster()
            .read(|catalog| voters.iter().chain(&learners).copied().filter(|node| catalog.is_removed(*node)).collect());
        wanted.retain(|node| !removed.contains(node));
        let (now, lags) = (self.clock().now(), group.lags());
        // One that is lost, or has nothing yet, could leave the catalog without a majority: a cluster of one that grows.
        let is_there = |node: &NodeId| lags.iter().any(|lag| lag.node == *node && can_lead(lag));
        let spare = nodes.iter().filter(|(node, draining)| !**draining && learners.contains(node) && is_there(node));
        for (node, _) in spare {
            if wanted.len() < CATALOG_VOTERS {
                wanted.insert(*node);
            }
        }
        match Step::next(self.node(), &voters, wanted, |node| self.leaders().is_alive(node, now)) {
            Step::HandOver(heir) => return group.transfer_leader(heir).await,
            Step::Change(wanted) => {
                tracing::info!(?voters, ?wanted, "changing who votes on the catalog");
                return group.set_voters(wanted).await;
            }
            // The leader that changed them was lost on the way.
            Step::Rest if group.is_joint_consensus() => return group.set_voters(voters).await,
            Step::Rest => {}
        }
        let gone: BTreeSet<NodeId> =
            learners.into_iter().filter(|node| removed.contains(node) || !registered.contains(node)).collect();
        if !gone.is_empty() {
            group.remove_learners(gone).await?;
        }
        Ok(())
    }
}

/// What the catalog's leader does next, so that those vote on it who should.
#[derive(Debug, PartialEq, Eq)]
enum Step {
    /// They do.
    Rest,
    /// The leader is to vote no more: this one leads first.
    HandOver(NodeId),
    /// These vote from now on.
    Change(BTreeSet<NodeId>),
}

impl Step {
    /// Only who votes already can take over: another heir would never come.
    fn next(
        leader: NodeId,
        voters: &BTreeSet<NodeId>,
        mut wanted: BTreeSet<NodeId>,
        is_alive: impl Fn(NodeId) -> bool,
    ) -> Self {
        if wanted.is_empty() {
            return Self::Rest;
        }
        if !wanted.contains(&leader) {
            if let Some(heir) = voters.intersection(&wanted).copied().find(|node| is_alive(*node)) {
                return Self::HandOver(heir);
            }
            wanted.insert(leader); // until one of them votes
        }
        if wanted == *voters { Self::Rest } else { Self::Change(wanted) }
    }
}

/// Up to where a log may go, for good: below the first entry with a record from the log start on, if there is one, and
/// never beyond what is applied. What comes after that may yet be other entries than now.
fn purgeable(applied: LogIndex, first: Option<LogIndex>) -> Option<LogIndex> {
    first.map_or(Some(applied), |first| first.prev().map(|last| last.min(applied)))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_leader_of_the_catalog_goes_last() {
        let nodes = |ids: &[u64]| ids.iter().copied().map(NodeId::new).collect::<BTreeSet<_>>();
        let is_alive = |node: NodeId| node != NodeId::new(2);
        for (voters, wanted, want) in [
            (nodes(&[1, 2, 3]), nodes(&[1, 2, 3]), Step::Rest),
            (nodes(&[1, 2, 3]), nodes(&[1, 2, 4]), Step::Change(nodes(&[1, 2, 4]))),
            (nodes(&[1, 2, 3]), nodes(&[2, 3, 4]), Step::HandOver(NodeId::new(3))),
            (nodes(&[1, 2, 3]), nodes(&[4, 5, 6]), Step::Change(nodes(&[1, 4, 5, 6]))),
            (nodes(&[1, 4, 5, 6]), nodes(&[4, 5, 6]), Step::HandOver(NodeId::new(4))),
            (nodes(&[1, 2]), nodes(&[2]), Step::Rest),
            (nodes(&[1]), nodes(&[]), Step::Rest),
        ] {
            let got = Step::next(NodeId::new(1), &voters, wanted.clone(), is_alive);
            assert_eq!(got, want, "{voters:?} to {wanted:?}");
        }
    }

    #[test]
    fn a_log_goes_up_to_its_start_and_no_further_than_it_is_applied() {
        for (applied, first, want, why) in [
            (9, Some(4), Some(3), "entry 4 has a record that stays"),
            (9, None, Some(9), "all records are gone, and who knows what entry 10 will be"),
            (9, Some(12), Some(9), "entries 10 and 11 may be replaced by some with records"),
            (9, Some(0), None, "nothing may go"),
        ] {
            let got = purgeable(LogIndex::new(applied), first.map(LogIndex::new));
            assert_eq!(got, want.map(LogIndex::new), "{why}");
        }
    }
}
