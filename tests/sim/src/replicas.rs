//! Inspects the replicas of the topics directly: their leaders, positions and content.

use std::{collections::BTreeMap, fmt::Write as _, sync::Arc};

use busbar_broker::{partition::Replica, raft::AppliedState};
use busbar_checker::{Kind, Op};
use busbar_proto::LogIndex;
use busbar_storage::ReadMode;
use tokio::sync::watch;
use twox_hash::XxHash3_128;

use crate::{
    history::History,
    machine::Machine,
    workload::{REPLICAS, Workload, number_of},
};

/// Bytes read at once.
const READ_BYTES: usize = 1 << 20;

/// A partition's replicas, each with its node.
type Replicas = Vec<(u64, Arc<Replica>)>;

/// The replicas of each partition, by its number. `None` while a node does not run.
fn all(machines: &[Machine]) -> Option<BTreeMap<u32, Replicas>> {
    let mut found: BTreeMap<u32, Replicas> = BTreeMap::new();
    for machine in machines {
        let node = machine.node().filter(|_| !machine.has_lost_data())?;
        for replica in node.broker().partitions() {
            found.entry(number_of(&replica)).or_default().push((node.id().get(), replica));
        }
    }
    Some(found)
}

/// Whether the cluster is healthy: every node runs, the catalog lists no other node, no move is in progress, and each
/// partition has all its replicas and a leader that they agree on. No replica is catching up after a restore.
pub fn are_healthy(machines: &[Machine], partitions: u32) -> bool {
    let Some(found) = all(machines) else { return false };
    let nodes: Vec<_> = machines.iter().filter_map(Machine::node).collect();
    let has_exact_nodes = nodes.iter().all(|node| {
        node.broker().catalog().read(|catalog| {
            let is_ours = |id| nodes.iter().any(|node| node.id() == id);
            catalog.nodes().all(|known| is_ours(known.id)) && catalog.nodes().len() == nodes.len()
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
            let (members, end) = (replica.group().members(), replica.bounds().1);
            let _ = write!(
                text,
                " [{} to {end} led by {leads} in {} of {members:?}]",
                Workload::key(number_of(&replica)),
                leader.term
            );
        }
    }
    text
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
            let (first, second) = (first.group().shared().read(), second.group().shared().read());
            if !first.producers().eq(second.producers()) {
                return Err(format!("nodes {one} and {other} differ about the producers of partition {partition}"));
            }
        }
    }
    Ok(())
}

/// What a replica holds: the last offset of each entry with records, and a hash over its bytes.
pub type Content = Vec<(u64, u64)>;

/// Whether the replica's topic is compacted, so that its replicas may hold different bytes.
pub fn is_compacted(replica: &Replica) -> bool {
    replica.config().cleanup.compacts()
}

/// Reads the content of all replicas of a node that are not compacted. Must run as a task of that node.
///
/// # Errors
/// A replica cannot read its log.
pub async fn read_own(node: u64, replicas: Vec<Arc<Replica>>) -> Result<Vec<(u32, Content)>, String> {
    let mut held = Vec::new();
    for replica in replicas.into_iter().filter(|replica| !is_compacted(replica)) {
        let partition = number_of(&replica);
        let failed = |error: String| format!("{} on node {node}: {error}", Workload::key(partition));
        check_start(&replica).await.map_err(failed)?;
        held.push((partition, hashed(&replica).await.map_err(|error| failed(error.to_string()))?));
    }
    Ok(held)
}

/// Checks that each entry is the same on all replicas.
///
/// # Errors
/// An entry differs.
pub fn compare_content(held: &[(u32, Content)]) -> Result<(), String> {
    let mut known = BTreeMap::new();
    for (partition, content) in held {
        for (offset, hash) in content {
            if known.insert((partition, offset), hash).is_some_and(|other| other != hash) {
                return Err(format!("replicas of {} differ at offset {offset}", Workload::key(*partition)));
            }
        }
    }
    Ok(())
}

/// Checks that the record at the log start is readable. Clients cannot see such a gap on a replica that does not lead.
async fn check_start(replica: &Arc<Replica>) -> Result<(), String> {
    loop {
        let (start, end) = replica.bounds();
        if start == end {
            return Ok(());
        }
        let read = match replica.reader(start) {
            Ok(mut reader) => reader.next(1).await,
            Err(refusal) => Err(refusal),
        };
        if replica.bounds().0 != start {
            continue; // retention advanced the log start meanwhile
        }
        return match read.map_err(|refusal| refusal.to_string())?.first() {
            Some(run) if run.first_offset <= start => Ok(()),
            first => {
                Err(format!("it begins at {start}, and its first record is {:?}", first.map(|run| run.first_offset)))
            }
        };
    }
}

async fn hashed(replica: &Replica) -> Result<Content, busbar_storage::ReadError> {
    let log = replica.group().log();
    let end = log.state().last.map_or(0, |last| last.index + 1);
    // Skip entries before the log start. Other replicas may have deleted them, so damage there is never repaired.
    let first = replica.retention().first_needed().await?;
    let (mut from, mut found) = (first.map_or(end, LogIndex::get), Vec::new());
    let mut mark = (replica.bounds().0.get() == 0).then_some(0);
    while from < end {
        for entry in log.read(from, end, READ_BYTES, ReadMode::Full).await? {
            from = entry.index + 1;
            // Only the previous entry's mark shows whether an entry has records, so a trimmed log skips its first.
            if mark.is_some_and(|mark| entry.mark > mark) {
                found.push((entry.mark - 1, XxHash3_128::oneshot(&entry.payload) as u64));
            }
            mark = Some(entry.mark);
        }
    }
    Ok(found)
}

/// The highest high watermark that any node has ever known for each partition. No reader may get records beyond it.
#[derive(Default)]
pub struct Watermarks {
    /// The applied state of each existing replica.
    known: Vec<(u32, watch::Receiver<AppliedState>, *const Replica)>,
    /// The last values of replicas that are gone.
    past: BTreeMap<u32, u64>,
}

impl Watermarks {
    /// Starts to track new replicas, and saves the last value of those that are gone.
    pub fn update(&mut self, machines: &[Machine]) {
        let Self { known, past } = self;
        known.retain(|(partition, applied, _)| {
            let is_there = applied.has_changed().is_ok();
            if !is_there {
                let last = past.entry(*partition).or_default();
                *last = applied.borrow().mark.max(*last);
            }
            is_there
        });
        for node in machines.iter().filter_map(Machine::node) {
            for replica in node.broker().partitions() {
                let at = Arc::as_ptr(&replica);
                if known.iter().all(|(.., other)| *other != at) {
                    known.push((number_of(&replica), replica.group().shared().watch(), at));
                }
            }
        }
    }

    /// The offset after a partition's last committed record.
    pub fn of(&self, partition: u32) -> u64 {
        let marks = self.known.iter().filter(|(of, ..)| *of == partition).map(|(_, applied, _)| applied.borrow().mark);
        marks.chain(self.past.get(&partition).copied()).max().unwrap_or(0)
    }
}
