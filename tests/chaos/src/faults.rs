//! Injects faults and heals them. Each fault is recorded as planned before it is injected, and as done once it has
//! taken effect, together with the partitions that lost their leader.

use std::{collections::BTreeMap, time::Duration};

use anyhow::{Context as _, ensure};
use busbar_checker::{Key, Kind, Op};
use tokio::time::sleep;

use crate::{
    net::{Endpoint, LinkFault},
    plan::{Fault, Step},
    recorder::Recorder,
    target::Nodes,
};

const SLOW: LinkFault = LinkFault::Slow(64 << 10, Duration::from_millis(100));
const DRIP: LinkFault = LinkFault::Slow(256, Duration::from_millis(50));

/// The time in which nodes notice a partial partition, and clients fetch their changed metadata.
const DETECTION: Duration = Duration::from_secs(6);
/// The time in which a quorum must serve a publish.
const AVAILABILITY_LIMIT: Duration = Duration::from_secs(10);

/// The nodes that the current step has killed or paused.
#[derive(Debug, Default)]
struct FailedNodes {
    killed: Vec<u64>,
    paused: Vec<u64>,
}

impl FailedNodes {
    fn has(&self, id: u64) -> bool {
        self.killed.contains(&id) || self.paused.contains(&id)
    }
}

/// Runs one step of the plan: injects its faults, holds them, and heals them. Returns the number of killed processes.
pub(crate) async fn run_step(step: &Step, nodes: &mut impl Nodes, recorder: &Recorder) -> anyhow::Result<u64> {
    let mut failed = FailedNodes::default();
    for &(fault, draw) in &step.faults {
        inject(fault, draw, nodes, recorder, &mut failed).await.with_context(|| fault.to_string())?;
    }
    if !step.faults.is_empty() {
        sleep(step.hold).await;
    }
    if let [(fault, _)] = step.faults[..]
        && fault.is_partial_partition()
    {
        require_progress(recorder).await.with_context(|| fault.to_string())?;
    }
    nodes.net().clear();
    nodes.free_disk()?;
    failed.paused.iter().filter(|id| !failed.killed.contains(id)).try_for_each(|id| nodes.resume(*id))?;
    nodes.start(&failed.killed).await.context("restart the killed nodes")?;
    sleep(step.recovery).await;
    Ok(failed.killed.len() as u64)
}

/// Keeps the fault in place, and fails if a producer is stuck. The history would not show that, because its records are
/// stored once the fault ends.
async fn require_progress(recorder: &Recorder) -> anyhow::Result<()> {
    sleep(DETECTION).await;
    let open = recorder.open_sends();
    let acknowledged = recorder.acknowledged();
    sleep(AVAILABILITY_LIMIT).await;
    let stuck = recorder.open_sends().intersection(&open).count();
    ensure!(stuck == 0, "{stuck} records have had no outcome for {AVAILABILITY_LIMIT:?}, although there is a quorum");
    ensure!(recorder.acknowledged() > acknowledged, "no record was acknowledged, although there is a quorum");
    Ok(())
}

async fn inject(
    fault: Fault,
    draw: usize,
    nodes: &mut impl Nodes,
    recorder: &Recorder,
    failed: &mut FailedNodes,
) -> anyhow::Result<()> {
    // A move may have left a partition with two replicas, which have no quorum when one is isolated.
    if fault == Fault::Isolate {
        nodes.restore_replicas().await?;
    }
    let leaders = nodes.leaders().await;
    let healthy: Vec<u64> = nodes.ids().into_iter().filter(|id| !failed.has(*id)).collect();
    // The first of two simultaneous faults may have left no healthy node.
    if healthy.is_empty() {
        return Ok(());
    }
    let any = healthy[draw % healthy.len()];
    let corruptible = nodes.ids().into_iter().max().filter(|id| healthy.contains(id));
    let leading: Vec<u64> = leaders.values().copied().filter(|id| healthy.contains(id)).collect();
    let victims = match fault {
        Fault::KillLeader => vec![leading.get(draw % leading.len().max(1)).copied().unwrap_or(any)],
        Fault::KillAll => healthy.clone(),
        Fault::Rot => Vec::from_iter(corruptible),
        _ => vec![any],
    };
    // A fault may be impossible: the cluster can't commit a move now, the disk can't be filled, or no other replica
    // could repair the corruption. Such a fault is not recorded as planned.
    let is_possible = match fault {
        Fault::Membership => nodes.move_partition(draw).await.is_ok(),
        Fault::FullDisk => nodes.fill_disk()?,
        Fault::Rot => corruptible.is_some() && nodes.can_repair(),
        Fault::OneLink | Fault::Isolate => healthy.len() >= 3,
        _ => true,
    };
    if !is_possible {
        return Ok(());
    }
    let record = |kind, leaderless| recorder.record(0, kind, Op::Fault { name: fault.to_string().into(), leaderless });
    // Each killed process counts as one fault.
    victims.iter().for_each(|_| record(Kind::Invoke, Vec::new()));
    match fault {
        Fault::KillLeader | Fault::Kill | Fault::KillAll => {
            nodes.kill(&victims).await?;
            failed.killed.extend(&victims);
        }
        Fault::Rot => {
            nodes.kill(&victims).await?;
            failed.killed.extend(&victims);
            victims.iter().try_for_each(|id| nodes.corrupt(*id, draw))?;
        }
        Fault::Pause => {
            nodes.pause(any)?;
            failed.paused.push(any);
        }
        Fault::Rolling => {
            for id in healthy {
                nodes.restart(id).await?;
            }
        }
        Fault::Membership | Fault::FullDisk => {}
        Fault::OneLink => silence_peers(any, &[healthy[(draw + 1) % healthy.len()]], nodes),
        Fault::Isolate => silence_peers(any, &healthy, nodes),
        Fault::Cut | Fault::OneWay | Fault::HalfOpen | Fault::Slow | Fault::Drip => disrupt_links(fault, any, nodes),
    }
    for victim in &victims {
        record(Kind::Ok, leaderless(fault, *victim, &leaders));
    }
    Ok(())
}

/// The partitions that lose their leader through this fault.
fn leaderless(fault: Fault, victim: u64, leaders: &BTreeMap<u32, u64>) -> Vec<Key> {
    match fault {
        Fault::KillLeader | Fault::Kill | Fault::KillAll | Fault::Rot => {
            let led = leaders.iter().filter(|(_, leader)| **leader == victim);
            led.map(|(partition, _)| Key::new("chaos", *partition)).collect()
        }
        _ => Vec::new(),
    }
}

/// Stops all traffic between a node and these peers.
fn silence_peers(node: u64, peers: &[u64], nodes: &impl Nodes) {
    for peer in peers.iter().filter(|peer| **peer != node) {
        nodes.net().set(Endpoint::Node(node), Endpoint::Node(*peer), LinkFault::Silent);
        nodes.net().set(Endpoint::Node(*peer), Endpoint::Node(node), LinkFault::Silent);
    }
}

/// Disrupts the links between a node and all other endpoints, including the clients.
fn disrupt_links(fault: Fault, node: u64, nodes: &impl Nodes) {
    let others = nodes.ids().into_iter().filter(|id| *id != node).map(Endpoint::Node).chain([Endpoint::Clients]);
    for other in others {
        let here = Endpoint::Node(node);
        let net = nodes.net();
        let (out, back) = match fault {
            Fault::Cut => (LinkFault::Cut, Some(LinkFault::Cut)),
            Fault::OneWay => (LinkFault::Silent, None),
            Fault::HalfOpen => (LinkFault::Silent, Some(LinkFault::Silent)),
            Fault::Slow => (SLOW, Some(SLOW)),
            _ => (DRIP, Some(DRIP)),
        };
        net.set(here, other, out);
        back.into_iter().for_each(|back| net.set(other, here, back));
    }
}

#[cfg(test)]
mod tests {
    use busbar_checker::Verdict;
    use clap::Parser as _;

    use crate::{options::Options, run::run};

    #[tokio::test(flavor = "multi_thread")]
    #[ignore = "a soak"]
    async fn soak_publishing_goes_on_during_partial_partitions() -> anyhow::Result<()> {
        for fault in ["one-link", "isolate"] {
            let options =
                Options::parse_from(["busbar-chaos", "--seed=1", "--minutes=0.2", "--rate=50", "--faults", fault]);
            let outcome = run(&options, &mut |_: &str| {}).await?;
            assert_eq!(outcome.verdict(), Verdict::Clean, "{}", outcome.markdown());
            assert_eq!(outcome.checked.report.totals.faults.len(), 1, "{fault} was not injected");
        }
        Ok(())
    }
}
