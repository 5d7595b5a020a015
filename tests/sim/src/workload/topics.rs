//! The topics of a run, and the numbers under which the simulator tracks their partitions.
//!
//! The partitions of the main topic have their own numbers. Those of the other topics have higher ones.

use std::sync::{LazyLock, OnceLock};

use busbar_broker::partition::Replica;
use busbar_checker::Key;
use busbar_proto::TopicId;
use parking_lot::Mutex;

use super::keys;

/// The topic that the workload publishes to.
pub const TOPIC: &str = "events";
/// The target of splits.
pub const SPLIT: Target = Target { name: "events.v2", number: PARTITIONS_MAX };
/// The target of shadows.
pub const SHADOW: Target = Target { name: "events.shadow", number: PARTITIONS_MAX + 1 };
/// The second topic of transactions.
pub(super) const RESULTS: Target = Target { name: "results", number: PARTITIONS_MAX + 2 };
/// The topic that only runs with compaction have.
pub const STATES: Target = Target { name: "states", number: PARTITIONS_MAX + 3 };
pub(super) const STATES_PARTITIONS_MAX: u32 = 3;
/// The topics that only runs with a queue have.
pub(super) const JOBS: Target = Target { name: "jobs", number: STATES.number + STATES_PARTITIONS_MAX };
pub(super) const JOBS_PARTITIONS: u32 = 2;
pub(super) const DEAD_LETTERS: Target = Target { name: "jobs.dlq", number: JOBS.number + JOBS_PARTITIONS };
/// Stands for all topics that probes create. They get no records.
const PROBED: Target = Target { name: "probe", number: DEAD_LETTERS.number + 1 };
/// The topics that only runs with key indexes have.
pub const KEYED: [Target; 3] = [
    Target { name: keys::TOPICS[0], number: PROBED.number + 1 },
    Target { name: keys::TOPICS[1], number: PROBED.number + 1 + KEYED_PARTITIONS_MAX },
    Target { name: keys::LOCKS, number: PROBED.number + 1 + 2 * KEYED_PARTITIONS_MAX },
];
pub(super) const KEYED_PARTITIONS_MAX: u32 = 2;
/// The topics that only runs with scheduled records have.
pub(super) const REMINDERS: Target =
    Target { name: "reminders", number: KEYED[0].number + KEYED.len() as u32 * KEYED_PARTITIONS_MAX };
pub(super) const TIMERS: Target = Target { name: "timers", number: REMINDERS.number + KEYED_PARTITIONS_MAX };
/// The topics that only runs with policies or transactions have.
pub(super) const TARGETS: [Target; 3] = [SPLIT, SHADOW, RESULTS];
/// The most partitions of the main topic.
const PARTITIONS_MAX: u32 = 16;

/// The ids of the targets. A replica knows its topic only by id, and its node's catalog may lag. A process has one run.
static TARGET_IDS: Mutex<Vec<(TopicId, u32)>> = Mutex::new(Vec::new());

/// The id of the main topic, once it is created.
static MAIN_ID: OnceLock<Vec<u8>> = OnceLock::new();

/// A topic beside the main one.
#[derive(Clone, Copy, Debug)]
pub struct Target {
    /// Its name.
    pub name: &'static str,
    /// The number of its first partition.
    pub number: u32,
}

impl Target {
    pub(super) fn created(self, id: &[u8]) {
        TARGET_IDS.lock().extend(TopicId::from_slice(id).map(|id| (id, self.number)));
    }
}

pub(super) fn main_created(id: &[u8]) {
    MAIN_ID.get_or_init(|| id.to_vec());
}

/// Whether a probe has created the replica's topic.
pub fn is_of_probe(replica: &Replica) -> bool {
    number_of(replica) == PROBED.number
}

/// The number of a replica's partition.
pub fn number_of(replica: &Replica) -> u32 {
    let target = TARGET_IDS.lock().iter().copied().find(|(id, _)| *id == replica.topic());
    match target {
        Some((_, number)) => number + replica.partition().get(),
        None if MAIN_ID.get().is_none_or(|id| id[..] == replica.topic().as_bytes()[..]) => replica.partition().get(),
        None => PROBED.number,
    }
}

/// The number of a topic's partition.
pub(super) fn number_in_topic(topic: &str, partition: u32) -> u32 {
    TARGETS.iter().find(|target| target.name == topic).map_or(partition, |target| target.number)
}

/// Whether the partition with this number belongs to the main topic.
pub fn is_main(number: u32) -> bool {
    number < PARTITIONS_MAX
}

/// Whether the replica belongs to [`STATES`].
pub fn is_of_states(replica: &Replica) -> bool {
    (STATES.number..JOBS.number).contains(&number_of(replica))
}

/// Whether the replica belongs to the topic of scheduled records that is trimmed.
pub fn is_of_reminders(replica: &Replica) -> bool {
    (REMINDERS.number..TIMERS.number).contains(&number_of(replica))
}

/// Whether the partition with this number belongs to the queue, or has a key index or scheduled records. Its records
/// are not in the history.
pub fn has_own_oracle(number: u32) -> bool {
    (JOBS.number..=DEAD_LETTERS.number).contains(&number) || number >= KEYED[0].number
}

/// The partition with this number, as the history names it.
pub(super) fn key(number: u32) -> Key {
    static KEYS: LazyLock<Vec<Key>> = LazyLock::new(|| {
        let main = (0..PARTITIONS_MAX).map(|partition| Key::new(TOPIC, partition));
        let states = (0..STATES_PARTITIONS_MAX).map(|partition| Key::new(STATES.name, partition));
        let jobs = (0..JOBS_PARTITIONS).map(|partition| Key::new(JOBS.name, partition));
        let first = |target: Target| Key::new(target.name, 0);
        let indexed = KEYED.into_iter().chain([REMINDERS, TIMERS]);
        let keyed = indexed.flat_map(|it| (0..KEYED_PARTITIONS_MAX).map(move |at| Key::new(it.name, at)));
        let others = TARGETS.map(first).into_iter().chain(states).chain(jobs).chain([DEAD_LETTERS, PROBED].map(first));
        main.chain(others).chain(keyed).collect()
    });
    KEYS[number as usize].clone()
}
