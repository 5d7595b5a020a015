//! Ends the stages of erasures, and drops the rules that have expired. Only the catalog's leader does that.
//!
//! A member may still hold an erased record, and write its dead letter later. So the owned topics are searched again
//! before each stage ends, and from time to time while an erasure waits.
//!
//! Invariant: every command names its round and stage, so a step that outlasts the leadership does no harm.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
    time::Duration,
};

use busbar_machine::catalog::{Command, Erasure, ErasureCommand, ErasureId};
use busbar_macros::boxed;
use busbar_proto::{Refusal, limits::ERASURE_RULE_MS};
use futures::{StreamExt as _, stream::FuturesUnordered};
use tokio::time::Instant;

use super::plan::Plan;
use crate::{
    cluster::LocalNode,
    env::clock::{Downtime, deadline_after, timer_now},
};

const TICK: Duration = Duration::from_millis(100);
/// How often the rules' ages are checked while no erasure is open.
const IDLE_TICK: Duration = Duration::from_secs(600);
const SEARCH_INTERVAL: Duration = Duration::from_secs(10);
const RETRY_DELAY: Duration = Duration::from_secs(2);
/// A step that keeps failing is logged this often. Elections and restarts cause shorter failures.
const WARNING_INTERVAL: Duration = Duration::from_secs(30);

/// What this node knows of an open erasure.
struct Progress {
    search_at: Instant,
    retry_at: Instant,
    /// Set while the steps fail.
    warn_at: Option<Instant>,
}

/// Runs until the node stops.
#[boxed]
pub(super) async fn run(node: Arc<LocalNode>) {
    let mut applied = node.catalog.group().machine().watch();
    let mut open = BTreeMap::<ErasureId, Progress>::new();
    let mut running = BTreeSet::new();
    let mut steps = FuturesUnordered::new();
    loop {
        applied.mark_unchanged();
        let ids: BTreeSet<ErasureId> =
            node.catalog.read(|catalog| catalog.erasures().iter().filter(|it| it.is_open()).map(|it| it.id).collect());
        open.retain(|id, _| ids.contains(id));

        if node.catalog.group().leadership().is_self {
            for &id in &ids {
                let search_at = deadline_after(SEARCH_INTERVAL);
                let progress = open.entry(id).or_insert(Progress { search_at, retry_at: timer_now(), warn_at: None });
                if !running.contains(&id)
                    && let Some((erasure, is_ready)) = due(&node, id, progress)
                {
                    running.insert(id);
                    steps.push(step(node.clone(), erasure, is_ready));
                }
            }
            forget_expired(&node).await;
        }

        tokio::select! {
            biased;
            Some((id, result)) = steps.next() => {
                running.remove(&id);
                if let Some(progress) = open.get_mut(&id) {
                    progress.note(id, result);
                }
            }
            changed = applied.changed(), if ids.is_empty() => if changed.is_err() { return },
            () = tokio::time::sleep(if ids.is_empty() { IDLE_TICK } else { TICK }) => {}
        }
    }
}

/// The erasure, if it needs a step now, and whether its stage may end.
fn due(node: &LocalNode, id: ErasureId, progress: &Progress) -> Option<(Erasure, bool)> {
    let now = timer_now();
    node.catalog.read(|catalog| {
        let erasure = catalog.erasures().get(id).filter(|erasure| erasure.is_open() && now >= progress.retry_at)?;
        let is_ready = catalog.erasure_waits(erasure).is_empty();
        (is_ready || (!erasure.is_quiet && now >= progress.search_at)).then(|| (erasure.clone(), is_ready))
    })
}

#[boxed]
async fn step(node: Arc<LocalNode>, erasure: Erasure, is_ready: bool) -> (ErasureId, Result<(), Refusal>) {
    (erasure.id, search_and_advance(&node, &erasure, is_ready).await)
}

async fn search_and_advance(node: &Arc<LocalNode>, erasure: &Erasure, is_ready: bool) -> Result<(), Refusal> {
    if !erasure.is_quiet {
        let mut plan = Plan::of_late_copies(node.clone(), erasure).await?;
        if plan.has_news() {
            plan.commit().await?;
        }
    }
    if is_ready {
        // A late copy has begun another round, in which this command changes nothing.
        let Erasure { id, round, stage: from, .. } = *erasure;
        let advance = ErasureCommand::Advance { id, round, from, now_ms: node.clock.unix_ms() };
        node.catalog.submit(Command::Erasure(advance)).await.map(drop)?;
    }
    Ok(())
}

async fn forget_expired(node: &LocalNode) {
    let now_ms =
        node.clock.older_than(ERASURE_RULE_MS.unsigned_abs(), Downtime::Counts).saturating_add(ERASURE_RULE_MS);
    if node.catalog.read(|catalog| catalog.erasures().iter().any(|erasure| erasure.is_expired(now_ms)))
        && let Err(refusal) = node.catalog.submit(Command::Erasure(ErasureCommand::Forget { now_ms })).await
    {
        tracing::debug!(%refusal, "the rules of old erasures stay until the next attempt");
    }
}

impl Progress {
    fn note(&mut self, id: ErasureId, result: Result<(), Refusal>) {
        self.search_at = deadline_after(SEARCH_INTERVAL);
        let Err(refusal) = result else {
            self.warn_at = None;
            return;
        };

        self.retry_at = deadline_after(RETRY_DELAY);
        if timer_now() >= *self.warn_at.get_or_insert_with(|| deadline_after(WARNING_INTERVAL)) {
            tracing::warn!(erasure = id, %refusal, "an erasure stays open: its late copies can't be found or added");
            self.warn_at = Some(deadline_after(WARNING_INTERVAL));
        }
    }
}
