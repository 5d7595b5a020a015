//! Does this node's part of the restores in the catalog: the records of the Raft groups that it leads, and the offsets
//! of the shards that it leads. Each step can be repeated, so a new leader needs no handover.
//!
//! A restore reads topics from a source's directory in a bucket. The manifests that it has chosen there are in `pins`,
//! and the backups of offsets in `offset_pins`.

use std::{collections::BTreeMap, sync::Arc, time::Duration};

use busbar_machine::{
    catalog::{Catalog, Command, FeatureLevel, OffsetPin, Origin, Pin, RESTORE_CAUSE_BYTES_MAX, RestoreCommand},
    group::{self, PartitionKey, RestoreGroup, SavedGroup},
};
use busbar_proto::{GroupId, PartitionId, Refusal, Term, TopicId};
use futures::{FutureExt as _, StreamExt as _, TryStreamExt as _, stream};
use tokio::sync::Semaphore;

use super::{
    RemoteError,
    adopt::{is_restored, restore_set},
    jobs::{Jobs, Retries},
    wait_for_sync,
};
use crate::{
    cluster::{LocalNode, LocalReplica, shard_topics::topic_updates},
    env::BucketError,
    groups::{
        Shard,
        shard::{no_leader, shard_of_text},
    },
    partition::{PartitionSet, remote::RemoteJob},
    remote::{
        Dir, MANIFESTS, Tree,
        offsets::{self, Targets, fit},
    },
};

const CHECK_INTERVAL: Duration = Duration::from_millis(100);
/// The Raft groups that a node restores at once.
const SETS_MAX: usize = 8;
/// The proposals to one shard in flight.
const PROPOSALS_MAX: usize = 16;
/// The offsets in one proposal.
const OFFSETS_PER_PROPOSAL_MAX: usize = 128;
/// The delivery states that a proposal may have before its last one. With the largest of those, it fits into an entry.
const STATE_BYTES_PER_PROPOSAL: usize = 1 << 20;
/// The topics that a shard restores together. Their ids fit into a command of the catalog.
const TOPICS_MAX: usize = 1_000;
/// An election is no failure to tell the operator of, unless a step fails this often.
const QUIET_FAILURES_MAX: u32 = 3;

enum Work {
    Set { set: Arc<PartitionSet>, topic: TopicId, dir: Dir, pin: Pin },
    Shard(Arc<Shard>),
}

pub(in crate::controller) async fn run(node: Arc<LocalNode>) {
    let mut jobs = Jobs::default();
    let slots = Arc::new(Semaphore::new(SETS_MAX));
    let mut applied = node.catalog.group().machine().watch();
    loop {
        applied.mark_unchanged();
        let is_idle = node.catalog.read(|catalog| catalog.restores().running().is_empty());
        let due = node.catalog.read(|catalog| due(&node, catalog));
        jobs.update(&node, due, |work| match work {
            Work::Set { set, topic, dir, pin } => {
                restore_records(node.clone(), slots.clone(), set, topic, (dir, pin)).boxed()
            }
            Work::Shard(shard) => restore_offsets(node.clone(), shard).boxed(),
        });

        if !is_idle {
            tokio::time::sleep(CHECK_INTERVAL).await;
        } else if applied.changed().await.is_err() {
            return;
        }
    }
}

/// The directory of the cluster that a topic comes from.
pub(crate) fn source_dir(node: &LocalNode, origin: &Origin) -> Dir {
    let root = node.remote.root(&origin.url);
    if origin.path.is_empty() { root } else { root.join(&origin.path) }
}

/// The unfinished work in the Raft groups that this node leads. The key has the term, so a new term restarts a job.
fn due(node: &LocalNode, catalog: &Catalog) -> BTreeMap<(GroupId, Term), Work> {
    let mut due = BTreeMap::new();
    let running = catalog.restores().running();
    for (&topic, progress) in running {
        for &first_partition in progress.sets_left.iter() {
            let Some(pin) = progress.pins.get(&first_partition) else { continue };
            let Some(origin) = catalog.restores().origin(topic) else { continue };
            let Some(placed) = catalog.set_of(topic, first_partition) else { continue };
            let Some(set) = node.replicas.get(placed.group).and_then(LocalReplica::into_set) else { continue };

            let key = (set.group_id(), set.group().leadership().term);
            let dir = source_dir(node, origin).topic(origin.topic).set(first_partition);
            if !set.group().is_stopped() && set.require_leading().is_ok() {
                due.insert(key, Work::Set { set, topic, dir, pin: pin.clone() });
            }
        }
    }

    if running.values().any(|progress| !progress.shards_left.is_empty()) {
        for shard in node.replicas.shards() {
            if let Ok(term) = shard.require_leading() {
                due.insert((shard.group_id(), term), Work::Shard(shard));
            }
        }
    }
    due
}

async fn restore_records(
    node: Arc<LocalNode>,
    slots: Arc<Semaphore>,
    set: Arc<PartitionSet>,
    topic: TopicId,
    (dir, pin): (Dir, Pin),
) {
    let name = node.display_name(set.group_id());
    let mut retries = Retries::of(format!("the restore of {name}"));
    let first = set.partitions()[0];

    let attempt = || async {
        // A source that still runs may have deleted the manifest since an earlier leader has finished.
        if let Some(id) = pin.manifest().filter(|_| !is_restored(&set, &pin)) {
            let _slot = slots.acquire().await;
            let source = Tree::open(&dir, MANIFESTS, id).await?;
            restore_set(&node, &set, &source, &pin).await?;
        }
        wait_for_sync(&node, &set).await;
        Ok::<_, RemoteError>(submit(&node, RestoreCommand::FinishSet { topic, first }).await?)
    };

    let _shown = ShownFailure(&set);
    while let Err(error) = attempt().await {
        set.remote().status.lock().failures.insert(RemoteJob::Restore, cause(&error));
        failed(&node, &[topic], &mut retries, &error).await;
    }
    retries.succeeded();
}

/// Takes a failure out of the status when its job ends.
struct ShownFailure<'a>(&'a PartitionSet);

impl Drop for ShownFailure<'_> {
    fn drop(&mut self) {
        self.0.remote().status.lock().failures.remove(&RemoteJob::Restore);
    }
}

async fn restore_offsets(node: Arc<LocalNode>, shard: Arc<Shard>) {
    let mut retries = Retries::of(format!("the restore of the offsets in shard {}", shard.partition()));
    for turn in (0..usize::MAX).cycle() {
        let next = node.catalog.read(|catalog| next_topics(&node, catalog, shard.partition(), turn));
        let Some((source, topics)) = next else {
            tokio::time::sleep(CHECK_INTERVAL).await;
            continue;
        };
        match write_offsets(&node, &shard, &source, &topics).await {
            Ok(()) => retries.succeeded(),
            Err(error) => failed(&node, &topics, &mut retries, &error).await,
        }
        node.catalog.catch_up().await;
    }
}

/// Topics of one source whose offsets the shard lacks. The sources take turns, so that an unreadable source does not
/// hold up the other sources.
fn next_topics(node: &LocalNode, catalog: &Catalog, shard: PartitionId, turn: usize) -> Option<(Dir, Vec<TopicId>)> {
    let running = catalog.restores().running().iter();
    let ready = running.filter(|(_, progress)| progress.shards_left.contains(&shard) && progress.is_pinned());
    let ready: Vec<_> = ready.filter_map(|(id, _)| Some((*id, catalog.restores().origin(*id)?))).collect();

    let (_, first) = ready.get(turn.checked_rem(ready.len())?)?;
    let same = ready.iter().filter(|(_, origin)| (&origin.url, &origin.path) == (&first.url, &first.path));
    Some((source_dir(node, first), same.map(|(id, _)| *id).take(TOPICS_MAX).collect()))
}

/// The partitions of those `topics` whose offsets the shard still lacks.
fn targets(catalog: &Catalog, shard: PartitionId, topics: &[TopicId]) -> Targets {
    let mut targets = Targets::new();
    for &topic in topics {
        let progress = catalog.restores().running().get(&topic).filter(|it| it.shards_left.contains(&shard));
        let Some((progress, origin)) = progress.zip(catalog.restores().origin(topic)) else { continue };
        for (first, pin) in &progress.pins {
            let members = catalog.set_of(topic, *first).into_iter().flat_map(|set| set.members());
            for (partition, restored_offsets) in members.zip(pin.offsets()) {
                let in_source = PartitionKey { topic: origin.topic, partition };
                let restored = PartitionKey { topic, partition };
                targets.insert(in_source, (restored, restored_offsets));
            }
        }
    }
    targets
}

/// Copies the offsets in `topics` from the source's backups into this shard, and then tells the catalog.
async fn write_offsets(node: &LocalNode, shard: &Shard, source: &Dir, topics: &[TopicId]) -> Result<(), RemoteError> {
    // An earlier leader may have finished, and the topics may serve clients by now. With a current catalog, `targets`
    // leaves such topics out, so that their live offsets are not overwritten.
    if !node.catalog.catch_up().await {
        return Err(no_leader().into());
    }

    let mut parts = Vec::new();
    for (pin, backup_topics) in offset_backups(node, source, topics).await? {
        let targets = node.catalog.read(|catalog| targets(catalog, shard.partition(), &backup_topics));
        for pinned in offsets::load(source, &pin).await? {
            let home_shard = node.catalog.read(|catalog| shard_of_text(catalog, pinned.group.name.as_str()));
            if home_shard.is_some_and(|(number, _)| number == shard.partition()) {
                // `fit` maps the group's offsets from the source's partitions to the restored ones.
                let (restored_group, _offsets_out_of_range) = fit(pinned.group, &targets);
                parts.extend(split(restored_group));
            }
        }
    }

    let proposals = stream::iter(parts).map(|group| propose(node, shard, group));
    proposals.buffer_unordered(PROPOSALS_MAX).boxed().try_collect::<()>().await?;
    Ok(submit(node, RestoreCommand::FinishShard { shard: shard.partition(), topics: topics.to_vec() }).await?)
}

/// The backups that have the offsets of `topics`, each with the topics that it is for. A topic without
/// `offset_pins`, as in a restore that began below feature level 9, gets the source's newest backups.
/// Fails if fewer backups are readable than when the restore began.
async fn offset_backups(
    node: &LocalNode,
    source: &Dir,
    topics: &[TopicId],
) -> Result<BTreeMap<OffsetPin, Vec<TopicId>>, BucketError> {
    let mut pins = BTreeMap::<_, Vec<_>>::new();
    let mut unpinned = Vec::new();
    let mut wanted = 0;
    node.catalog.read(|catalog| {
        for (id, progress) in topics.iter().filter_map(|id| Some((*id, catalog.restores().running().get(id)?))) {
            for pin in &progress.offset_pins {
                pins.entry(pin.clone()).or_default().push(id);
            }
            if progress.offset_pins.is_empty() {
                unpinned.push(id);
                wanted = wanted.max(progress.offset_backups as usize);
            }
        }
    });
    if unpinned.is_empty() {
        return Ok(pins);
    }

    // The request that started the restore has reported what is damaged.
    let newest = offsets::pin_newest(source).await?;
    if newest.len() < wanted {
        let found = newest.len();
        let cause = format!("node {} can read {found} of the {wanted} backups in {}", node.id(), source.groups());
        return Err(BucketError::Unavailable(cause));
    }

    for pin in newest {
        pins.entry(pin).or_default().extend(&unpinned);
    }
    Ok(pins)
}

/// The group in parts that each fit into a proposal.
fn split(mut group: SavedGroup) -> Vec<SavedGroup> {
    let mut parts: Vec<SavedGroup> = Vec::new();
    let mut state_bytes = 0;
    for (key, offset) in std::mem::take(&mut group.offsets) {
        let has_room = |part: &&mut SavedGroup| {
            part.offsets.len() < OFFSETS_PER_PROPOSAL_MAX && state_bytes < STATE_BYTES_PER_PROPOSAL
        };
        let bytes = offset.committed.state.len();
        if let Some(part) = parts.last_mut().filter(has_room) {
            part.offsets.insert(key, offset);
            state_bytes += bytes;
        } else {
            parts.push(SavedGroup { offsets: [(key, offset)].into(), ..group.clone() });
            state_bytes = bytes;
        }
    }
    parts
}

async fn propose(node: &LocalNode, shard: &Shard, mut group: SavedGroup) -> Result<(), Refusal> {
    shard.reach_level_14().await?;
    if node.catalog.read(Catalog::feature_level) >= FeatureLevel::V15 {
        shard.reach_level_15().await?;
    } else if group.remove_level_15_state() {
        // A replica of the previous release could not decode the command.
        tracing::warn!(group = %group.name, "below feature level 15, a restore omits canary rollbacks and past resets");
    }
    let ids = group.offsets.keys().map(|key| key.topic);
    let topics = node.catalog.read(|catalog| topic_updates(catalog, &shard.read(), [], ids)).ok_or_else(no_leader)?;
    let command = RestoreGroup { group, topics, now_ms: node.clock.unix_ms() };
    shard.propose(&group::Command::Restore(Box::new(command))).await.map(drop)
}

async fn submit(node: &LocalNode, command: RestoreCommand) -> Result<(), Refusal> {
    node.catalog.submit(Command::Restore(command)).await.map(drop)
}

fn cause(error: &RemoteError) -> String {
    let mut cause = match error {
        RemoteError::Bucket(BucketError::Missing(_)) => {
            format!("{error}. If the source still runs and has replaced it, delete the topic and restore it again")
        }
        _ => error.to_string(),
    };
    cause.truncate(cause.floor_char_boundary(RESTORE_CAUSE_BYTES_MAX));
    cause
}

/// Tells the catalog of a failure, and waits for the next attempt. The catalog keeps one failure for each topic. Raft
/// groups that fail for different causes must not overwrite it forever, so only a step's first failure, or a failure
/// with a new cause, replaces the stored failure.
async fn failed(node: &LocalNode, topics: &[TopicId], retries: &mut Retries, error: &RemoteError) {
    let wait = retries.failed(error);
    let is_transient = matches!(error, RemoteError::Local(refusal) if refusal.reason.is_retryable());
    if !is_transient || retries.failures > QUIET_FAILURES_MAX {
        for &topic in topics {
            let should_store = node.catalog.read(|catalog| {
                let Some(progress) = catalog.restores().running().get(&topic) else { return false };
                retries.has_new_cause || progress.failure.is_none()
            });
            if should_store {
                // If this fails, the next attempt tries again.
                let _ = submit(node, RestoreCommand::Fail { topic, cause: cause(error) }).await;
            }
        }
    }

    tokio::time::sleep(wait).await;
}

#[cfg(test)]
mod tests {
    use busbar_machine::group::{Committed, GroupKind, SavedOffset};
    use busbar_proto::{ClaimId, Offset, limits};

    use super::*;

    #[test]
    fn a_queue_with_large_states_is_restored_in_parts_that_fit_an_entry() {
        let saved = |(partition, state_bytes): (u32, usize)| {
            let key = PartitionKey { topic: TopicId::from_bytes([1; 16]), partition: PartitionId::new(partition) };
            let committed = Committed { offset: Offset::ZERO, state: vec![0; state_bytes].into(), record_time_ms: 0 };
            (key, SavedOffset { committed, text: String::new(), passes: Vec::new() })
        };
        let sizes = [limits::QUEUE_STATE_BYTES_MAX; 2].into_iter().chain([0; OFFSETS_PER_PROPOSAL_MAX + 1]);
        let group = SavedGroup {
            name: "q".parse().unwrap(),
            kind: GroupKind::Queue,
            filter: None,
            failed_canary: None,
            last_claim: ClaimId::new(1),
            offsets: (0..).zip(sizes).map(saved).collect(),
        };
        let counts: Vec<_> = split(group).iter().map(|part| part.offsets.len()).collect();
        assert_eq!(counts, [1, 1, OFFSETS_PER_PROPOSAL_MAX, 1]);
    }
}
