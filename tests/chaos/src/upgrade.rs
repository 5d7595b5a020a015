//! A rolling upgrade under load (`--upgrade-from`). The cluster starts on the old binary, and its nodes are replaced
//! one at a time by the current binary.
//!
//! ```text
//!   all old ▸ SIGTERM, upgrade node 1 ▸ mixed ▸ SIGKILL, upgrade node 2 ▸ mixed ▸ SIGTERM, upgrade node 3 ▸ all new
//! ```
//! Each state is a phase under load. A phase starts when all replicas are in sync and every running version leads a
//! partition. It ends when the leaders of every version have committed records. The run fails if that does not happen,
//! or if a node runs the wrong binary.

use std::{
    collections::BTreeSet,
    path::{Path, PathBuf},
    time::Duration,
};

use anyhow::{Context as _, ensure};
use busbar_checker::{Key, Kind, Op};
use busbar_tests::{node::busbar, wait::eventually};
use tokio::time::sleep;

use crate::{
    options::{Options, Target},
    recorder::Recorder,
    target::{
        Nodes as _,
        busbar::{BusbarNodes, TOPIC},
    },
};

/// The name in the history of an upgrade that stops the old process with SIGKILL.
pub(crate) const AFTER_KILL: &str = "upgrade after kill";
/// The name in the history of an upgrade that stops the old process with SIGTERM.
const AFTER_STOP: &str = "upgrade after stop";
/// Timeout for leadership to return to the preferred replicas, and for a phase to make progress.
const PHASE_LIMIT: Duration = Duration::from_secs(120);

/// The state of a rolling upgrade.
pub(crate) struct Upgrade {
    old: PathBuf,
    new: PathBuf,
    /// The minimum duration of each phase.
    phase_duration: Duration,
    upgraded: BTreeSet<u64>,
}

impl Upgrade {
    /// Prepares an upgrade from `old` to the current binary.
    ///
    /// # Errors
    /// A binary is missing, both are the same file, or the options allow no mixed cluster.
    pub(crate) fn new(old: &Path, options: &Options) -> anyhow::Result<Self> {
        ensure!(options.target == Target::Busbar, "--upgrade-from works only with --target busbar");
        ensure!(options.nodes >= 2, "--upgrade-from needs at least two nodes, so that both versions lead");
        ensure!(
            u64::from(options.partitions) >= options.nodes,
            "--upgrade-from needs at least one partition per node, so that both versions lead"
        );
        let resolve = |path: &Path| path.canonicalize().with_context(|| format!("find {}", path.display()));
        let old = resolve(old)?;
        let new = resolve(&busbar())?;
        ensure!(old != new, "--upgrade-from names the current binary, {}: no node would be upgraded", new.display());
        let phase_duration = options.duration() / u32::try_from(options.nodes + 1)?;
        Ok(Self { old, new, phase_duration, upgraded: BTreeSet::new() })
    }

    /// Upgrades every node, with a phase of load before the first and after each.
    pub(crate) async fn run(
        mut self,
        nodes: &mut BusbarNodes,
        recorder: &Recorder,
        print: &mut (dyn FnMut(&str) + Send),
    ) -> anyhow::Result<()> {
        let ids = nodes.ids();
        for step in 0..=ids.len() {
            let phase = format!("{step} of {} nodes upgraded", ids.len());
            let acknowledged = self.run_phase(nodes, recorder).await.with_context(|| phase.clone())?;
            print(&format!("{phase}: {acknowledged} acknowledged"));
            if let Some(&id) = ids.get(step) {
                let kill = step % 2 == 1;
                self.replace(nodes, id, kill, recorder).await.with_context(|| format!("upgrade node {id}"))?;
            }
        }
        Ok(())
    }

    /// Stops a node and restarts it on the new binary with the same data.
    async fn replace(
        &mut self,
        nodes: &mut BusbarNodes,
        id: u64,
        kill: bool,
        recorder: &Recorder,
    ) -> anyhow::Result<()> {
        let led = nodes.leaders().await.into_iter().filter(|(_, leader)| kill && *leader == id);
        let leaderless = led.map(|(partition, _)| Key::new(TOPIC, partition)).collect();
        let name = if kill { AFTER_KILL } else { AFTER_STOP };
        recorder.record(0, Kind::Invoke, Op::Fault { name: name.into(), leaderless: Vec::new() });
        if kill {
            nodes.kill(&[id]).await?;
        } else {
            nodes.stop(id).await?;
        }
        recorder.record(0, Kind::Ok, Op::Fault { name: name.into(), leaderless });
        nodes.cluster.node_mut(id)?.binary = Some(self.new.clone());
        nodes.start(&[id]).await?;
        self.upgraded.insert(id);
        Ok(())
    }

    /// Lets the load run in the current state. Returns the number of records acknowledged meanwhile.
    async fn run_phase(&self, nodes: &BusbarNodes, recorder: &Recorder) -> anyhow::Result<u64> {
        for id in nodes.ids() {
            let running = nodes.cluster.node(id)?.running_binary()?;
            let expected = self.binary_of(id);
            ensure!(running == expected, "node {id} runs {} instead of {}", running.display(), expected.display());
        }
        nodes.cluster.in_sync(&nodes.client, TOPIC).await?;
        let start = eventually(PHASE_LIMIT, "every version leads a partition", || async {
            let partitions = nodes.client.admin().describe_topic(TOPIC).await?.partitions;
            self.ensure_all_versions(nodes, partitions.iter().map(|state| state.leader).collect())?;
            Ok(partitions)
        });
        let start = start.await?;
        let before = recorder.acknowledged();
        sleep(self.phase_duration).await;

        let progress = eventually(PHASE_LIMIT, "the leaders of every version acknowledge records", || async {
            let acknowledged = recorder.acknowledged() - before;
            ensure!(acknowledged > 0, "no record was acknowledged");
            let mut partitions = nodes.client.admin().describe_topic(TOPIC).await?.partitions;
            partitions.retain(|now| {
                let then = start.iter().find(|then| then.partition == now.partition);
                then.is_some_and(|then| then.leader == now.leader && then.high_watermark < now.high_watermark)
            });
            self.ensure_all_versions(nodes, partitions.iter().map(|state| state.leader).collect())?;
            Ok(acknowledged)
        });
        let acknowledged = progress.await?;
        // The next node may stop only while all others are in sync.
        nodes.cluster.in_sync(&nodes.client, TOPIC).await?;
        Ok(acknowledged)
    }

    /// Fails unless `leaders` has a node of every version that runs in the cluster.
    fn ensure_all_versions(&self, nodes: &BusbarNodes, leaders: BTreeSet<u64>) -> anyhow::Result<()> {
        let ids = nodes.ids();
        for binary in ids.iter().map(|id| self.binary_of(*id)) {
            let leads = ids.iter().any(|id| self.binary_of(*id) == binary && leaders.contains(id));
            ensure!(leads, "none of the nodes {leaders:?} runs {}", binary.display());
        }
        Ok(())
    }

    fn binary_of(&self, id: u64) -> &Path {
        if self.upgraded.contains(&id) { &self.new } else { &self.old }
    }
}
