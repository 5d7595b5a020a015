//! Inspects the replicas of the topics directly: their leaders and positions.

use std::{collections::BTreeMap, fmt::Write as _, sync::Arc};

use busbar_broker::partition::{PartitionSet, Replica};
use busbar_checker::{Kind, Op};
use busbar_machine::partition::{SetMachine, Slot};
use busbar_raft::AppliedMachine;

use crate::{
    history::History,
    invariants::unfinished_transactions,
    machine::Machine,
    workload::{REPLICAS, Workload, is_of_probe, number_of},
};

/// A partition's replicas, each with its node.
type Replicas = Vec<(u64, Arc<Replica>)>;

/// The replicas of each partition, by its number. `None` while a node does not run.
fn all(machines: &[Machine]) -> Option<BTreeMap<u32, Replicas>> {
    let mut found: BTreeMap<u32, Replicas> = BTreeMap::new();
    for machine in machines.iter().filter(|machine| !machine.is_gone) {
        let node = machine.node().filter(|_| !machine.has_lost_data() && !machine.is_stopping())?;
        for replica in node.broker().partitions().into_iter().filter(|replica| !is_of_probe(replica)) {
            found.entry(number_of(&replica)).or_default().push((node.id().get(), replica));
        }
    }
    Some(found)
}

/// The Raft groups of a node's partitions, each once.
pub fn sets(replicas: &[Arc<Replica>]) -> Vec<Arc<PartitionSet>> {
    let firsts = replicas.iter().filter(|replica| replica.set().partitions().first() == Some(&replica.partition()));
    firsts.map(|replica| replica.set().clone()).collect()
}

/// Whether the cluster is healthy: every node runs, the catalog lists no other node, no move is in progress, and each
/// partition has all its replicas and a leader that they agree on. No replica is catching up after a restore.
pub fn are_healthy(machines: &[Machine], partitions: u32) -> bool {
    let Some(found) = all(machines) else { return false };
    let nodes: Vec<_> = machines.iter().filter_map(Machine::node).collect();
    let has_exact_nodes = nodes.iter().all(|node| {
        node.broker().catalog().read(|catalog| {
            let are_listed = nodes.iter().all(|node| catalog.nodes().get(node.id()).is_some());
            are_listed && catalog.nodes().iter().len() == machines.len()
        })
    });
    let has_leader = |replicas: &Replicas| {
        let mut leaders = replicas.iter().map(|(_, replica)| replica.group().leadership().leader);
        let first = leaders.next().flatten();
        let held = replicas.iter().all(|(_, replica)| {
            let (voters, learners) = replica.group().members();
            !replica.group().is_catching_up()
                && learners.is_empty()
                && voters.iter().map(|voter| voter.get()).eq(sorted(replicas))
        });
        first.is_some() && leaders.all(|leader| leader == first) && replicas.len() == REPLICAS && held
    };
    has_exact_nodes && found.len() == partitions as usize && found.values().all(has_leader)
}

fn sorted(replicas: &[(u64, Arc<Replica>)]) -> Vec<u64> {
    let mut nodes: Vec<u64> = replicas.iter().map(|(node, _)| *node).collect();
    nodes.sort_unstable();
    nodes
}

/// Whether all replicas of a partition begin and end at the same offsets.
pub fn are_caught_up(machines: &[Machine]) -> bool {
    let bounds = |(_, replica): &(u64, Arc<Replica>)| replica.bounds();
    all(machines).is_some_and(|found| {
        found.values().all(|replicas| replicas.windows(2).all(|pair| bounds(&pair[0]) == bounds(&pair[1])))
    })
}

/// Describes the cluster's state for a failure report.
pub fn describe(machines: &[Machine]) -> String {
    let mut text = String::new();
    for machine in machines {
        let Some(node) = machine.node() else {
            let _ = write!(text, "\n  machine {}: no node runs", machine.machine_id.0);
            continue;
        };
        let _ = write!(text, "\n  machine {}, node {}:", machine.machine_id.0, node.id());
        for replica in node.broker().partitions() {
            let leader = replica.group().leadership();
            let leads = leader.leader.map_or_else(|| "no node".to_owned(), |leader| leader.to_string());
            let members = replica.group().members();
            let end = replica.bounds().1;
            let _ = write!(
                text,
                " [{} to {end} led by {leads} in {} of {members:?}]",
                Workload::key(number_of(&replica)),
                leader.term
            );
        }
    }
    text + &unfinished_transactions(machines)
}

/// Records each partition's log start in the history.
pub fn note_log_starts(machines: &[Machine], history: &History) {
    for (partition, replicas) in all(machines).unwrap_or_default() {
        let offset = replicas.iter().map(|(_, replica)| replica.bounds().0.get()).max().unwrap_or_default();
        history.note(0, Kind::Ok, Op::Trimmed { key: Workload::key(partition), offset });
    }
}

/// Checks that all replicas of a partition have the same producer table, whether from a checkpoint or from the log.
///
/// # Errors
/// Two replicas differ.
pub fn compare_producers(machines: &[Machine]) -> Result<(), String> {
    for (partition, replicas) in all(machines).unwrap_or_default() {
        for pair in replicas.windows(2) {
            let [(one, first), (other, second)] = pair else { continue };
            if !first.read_state(|first| second.read_state(|second| first.producers().eq(second.producers()))) {
                return Err(format!("nodes {one} and {other} differ about the producers of partition {partition}"));
            }
        }
    }
    Ok(())
}

/// Whether the replica's topic is compacted, so that its replicas may hold different bytes.
pub fn is_compacted(replica: &Replica) -> bool {
    replica.config().cleanup.compacts()
}

/// The highest high watermark that any node has ever known for each partition. No reader may get records beyond it.
#[derive(Default)]
pub struct Watermarks {
    /// The applied state of each existing replica of a group.
    known: Vec<Tracked>,
    /// The last values of replicas that are gone.
    past: BTreeMap<u32, u64>,
}

struct Tracked {
    state: Arc<AppliedMachine<SetMachine>>,
    /// The number and the slot of each partition.
    partitions: Vec<(u32, Slot)>,
}

impl Tracked {
    fn high_watermark(&self, slot: Slot) -> u64 {
        self.state.read().partition(slot).high_watermark().get()
    }
}

impl Watermarks {
    /// Starts to track new replicas, and saves the last value of those that are gone.
    pub fn update(&mut self, machines: &[Machine]) {
        for gone in self.known.extract_if(.., |tracked| Arc::strong_count(&tracked.state) == 1) {
            for (partition, slot) in &gone.partitions {
                let last = self.past.entry(*partition).or_default();
                *last = gone.high_watermark(*slot).max(*last);
            }
        }
        for set in machines.iter().filter_map(Machine::node).flat_map(|node| sets(&node.broker().partitions())) {
            let state = set.group().machine();
            if !self.known.iter().any(|tracked| Arc::ptr_eq(&tracked.state, state)) {
                let partitions = set.replicas().iter().map(|replica| (number_of(replica), replica.slot())).collect();
                self.known.push(Tracked { state: state.clone(), partitions });
            }
        }
    }

    /// The offset after a partition's last committed record.
    pub fn of(&self, partition: u32) -> u64 {
        let known = self.known.iter().filter_map(|tracked| {
            let (_, slot) = tracked.partitions.iter().find(|(number, _)| *number == partition)?;
            Some(tracked.high_watermark(*slot))
        });
        known.chain(self.past.get(&partition).copied()).max().unwrap_or(0)
    }
}
