//! The status never claims more tolerated failures than the cluster survives (`OPERATIONS.md`, "How many nodes may
//! fail").
//!
//! The nodes take turns to describe the cluster, and the code of `busbar cluster status` derives the claim. The truth
//! uses no node's reports. It comes from the machines, links and disks, and from trying each set of failures against the
//! voters of each Raft group.
//!
//! A node counts as failed if it was off, frozen or cut off from all peers throughout the request. For partitions, it
//! also counts as failed if its disk had been below the reserve for [`NOTICE_TIME`] by then. A status that is marked as
//! possibly stale is not judged. Nor is a topic in the trash, which the status leaves out.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
    time::Duration,
};

use busbar_broker::{
    cluster::read_barrier::{Freshness, ReadWait},
    service::{Broker, ClientProtocol, RequestContext},
};
use busbar_machine::catalog::Catalog;
use busbar_proto::{GroupId, NodeId};
use busbar_raft::GroupHandle;
use busbar_views::tolerance::ToleratedFailures;
use futures::FutureExt as _;
use tokio::task::JoinHandle;

use super::handle;
use crate::{machine::Machine, net::MachineId, replicas, world::World};

/// The time from one status to the next request.
const PAUSE: Duration = Duration::from_millis(700);
/// The same while the clients are idle, which is most of a long run.
const IDLE_PAUSE: Duration = Duration::from_secs(60);
/// A node's report counts for 3 s after its arrival, and may have been delayed.
const NOTICE_TIME: Duration = Duration::from_secs(4);

type Nodes = BTreeSet<NodeId>;

/// Asks for the status again and again, and compares each with the truth.
#[derive(Default)]
pub struct HonestStatus {
    /// Whether the run is in an idle phase.
    pub is_idle: bool,
    request: Option<Request>,
    answered_at: Duration,
    turn: usize,
    /// The last node of each machine. A node responds to its peers before the machine learns the node's id.
    nodes: BTreeMap<MachineId, NodeId>,
    last_reachable: BTreeMap<NodeId, Duration>,
    last_with_space: BTreeMap<NodeId, Duration>,
    last_in_trash: BTreeMap<GroupId, Duration>,
    /// The number of statuses that were judged, and of those that claimed a margin for the partitions.
    judged: u64,
    with_margin: u64,
}

struct Request {
    node: NodeId,
    at: Duration,
    voters: BTreeMap<GroupId, Voters>,
    claim: JoinHandle<Option<Claim>>,
}

struct Claim {
    tolerated: ToleratedFailures,
    /// The Raft groups with partitions that existed throughout the request.
    groups: BTreeSet<GroupId>,
}

/// The membership of a Raft group. A list of the sets that are no quorum also describes a joint configuration.
struct Voters {
    all: Nodes,
    minorities: Vec<Nodes>,
}

impl HonestStatus {
    /// Observes the machines, judges a status that has arrived, and asks for the next one when that is due.
    ///
    /// # Errors
    /// A description of the violation.
    pub fn check(&mut self, world: &World) -> Result<(), String> {
        self.observe(world);

        if let Some(request) = self.request.take_if(|request| request.claim.is_finished()) {
            self.answered_at = world.now();
            self.judge(request, &world.machines)?;
        }

        let pause = if self.is_idle { IDLE_PAUSE } else { PAUSE };
        if self.request.is_none() && world.now() >= self.answered_at + pause {
            self.request = self.ask_next_node(world);
        }
        Ok(())
    }

    /// Says how much was checked.
    pub fn summary(&self) -> String {
        format!("{} statuses were judged, and {} claimed a margin", self.judged, self.with_margin)
    }

    fn observe(&mut self, world: &World) {
        for machine in &world.machines {
            let own = machine.machine_id;
            let node = self.nodes.entry(own).or_insert(NodeId::new(own.0.into()));
            *node = machine.last_node().unwrap_or(*node);

            let mut peers = world.machines.iter().map(|peer| peer.machine_id).filter(|peer| *peer != own);
            let is_connected = peers.any(|peer| !world.network.is_cut(own, peer));
            if machine.is_on() && !machine.is_frozen() && is_connected {
                self.last_reachable.insert(*node, world.now());
            }
            if machine.disk.has_space() {
                self.last_with_space.insert(*node, world.now());
            }
            let trashed = machine.node().map(|node| node.broker().catalog().read(groups_in_trash)).unwrap_or_default();
            self.last_in_trash.extend(trashed.into_iter().map(|group| (group, world.now())));
        }
    }

    fn ask_next_node(&mut self, world: &World) -> Option<Request> {
        self.turn += 1;
        let machine = &world.machines[self.turn % world.machines.len()];
        let node = machine.node().filter(|_| !machine.is_frozen() && !machine.has_lost_data())?;
        let claim = machine.spawn(ask(node.broker().clone()))?;
        Some(Request { node: node.id(), at: world.now(), voters: voters_by_group(&world.machines), claim })
    }

    fn judge(&mut self, request: Request, machines: &[Machine]) -> Result<(), String> {
        // A crash of the node cancels the request.
        let Some(Ok(Some(claim))) = request.claim.now_or_never() else { return Ok(()) };
        self.judged += 1;
        self.with_margin += u64::from(claim.tolerated.partitions > Some(0));

        let reachable = seen_since(&self.last_reachable, request.at);
        let with_space = &reachable & &seen_since(&self.last_with_space, request.at.saturating_sub(NOTICE_TIME));
        let of_catalog = (GroupId::CATALOG, claim.tolerated.catalog, &reachable);
        let was_live = |group: &&GroupId| self.last_in_trash.get(*group).is_none_or(|at| *at < request.at);
        let of_partitions =
            claim.groups.iter().filter(was_live).map(|group| (*group, claim.tolerated.partitions, &with_space));

        let voters_now = voters_by_group(machines);
        for (group, claimed, working) in of_partitions.chain([of_catalog]) {
            let Some((before, after)) = request.voters.get(&group).zip(voters_now.get(&group)) else { continue };
            // The voters may have changed during the request, and the status may describe either state.
            let survived = before.survived_failures(working).max(after.survived_failures(working));
            if let Some(claimed) = claimed.filter(|claimed| *claimed > survived) {
                return Err(format!(
                    "the status of node {} at {:?} claims {claimed} tolerated failures, but Raft group {group} survives \
                     {survived}: the voters are {:?}, and the working nodes are {working:?}",
                    request.node, request.at, after.all
                ));
            }
        }
        Ok(())
    }
}

impl Voters {
    fn of(group: &GroupHandle) -> Self {
        let (all, _) = group.members();

        // Each subset of a minority is a minority, so growing the known minorities finds all.
        let mut minorities = vec![Nodes::new()];
        for voter in &all {
            let grown = minorities.iter().map(|nodes| nodes | &Nodes::from([*voter]));
            let grown: Vec<Nodes> = grown.filter(|nodes| !group.is_quorum(|node| nodes.contains(&node))).collect();
            minorities.extend(grown);
        }
        Self { all, minorities }
    }

    /// One less than the fewest failures of `working` nodes that leave only a minority.
    fn survived_failures(&self, working: &Nodes) -> usize {
        let working = working & &self.all;
        let fatal = self.minorities.iter().map(|left| working.difference(left).count()).min();
        fatal.unwrap_or(0).saturating_sub(1)
    }
}

/// Calls the handlers that `busbar cluster status` calls.
async fn ask(broker: Arc<Broker>) -> Option<Claim> {
    if broker.before_read(ReadWait::ThroughElection).await != Freshness::Current {
        return None;
    }

    let context = RequestContext::anonymous(ClientProtocol::Grpc);
    let groups = || -> BTreeSet<GroupId> {
        broker.catalog().read(|catalog| catalog.placement().sets().map(|set| set.group).collect())
    };
    let groups_before = groups();
    let cluster = broker.describe.cluster(&context).await.ok()?;
    let placement = broker.placement.describe(&context).await.ok()?;
    Some(Claim { tolerated: ToleratedFailures::new(&cluster, &placement), groups: &groups_before & &groups() })
}

fn groups_in_trash(catalog: &Catalog) -> Vec<GroupId> {
    let sets = catalog.topics().trash().values().flat_map(|trashed| catalog.placement().sets_of(&trashed.topic));
    sets.map(|set| set.group).collect()
}

fn seen_since(last_seen: &BTreeMap<NodeId, Duration>, time: Duration) -> Nodes {
    last_seen.iter().filter(|(_, at)| **at >= time).map(|(node, _)| *node).collect()
}

/// The voters of each Raft group, from the replica that has committed the most.
fn voters_by_group(machines: &[Machine]) -> BTreeMap<GroupId, Voters> {
    let nodes: Vec<_> = machines.iter().filter(|machine| !machine.has_lost_data()).filter_map(Machine::node).collect();
    let sets: Vec<_> = nodes.iter().flat_map(|node| replicas::sets(&node.broker().partitions())).collect();
    let shards: Vec<_> = nodes.iter().flat_map(|node| node.broker().shards()).collect();

    let mut groups: Vec<&GroupHandle> = nodes.iter().map(|node| handle(node.broker().catalog().group())).collect();
    groups.extend(sets.iter().map(|set| handle(set.group())));
    groups.extend(shards.iter().map(|shard| handle(shard.group())));
    groups.retain(|group| group.members_entry().is_some());
    groups.sort_by_cached_key(|group| (group.progress().committed, group.progress().last));

    let mut newest = BTreeMap::new();
    for group in groups.into_iter().rev() {
        newest.entry(group.id()).or_insert_with(|| Voters::of(group));
    }
    newest
}
