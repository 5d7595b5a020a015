//! Erases the settled copies of records that are gone: the dead letters that are discarded or whose replay is finished,
//! and those replays. From feature level 15.
//!
//! The leader of a replay journal does that for the journal's dead-letter topic. An original is gone once its
//! partition's log start has passed it, whichever retention or trim has moved that.
//!
//! | module | job |
//! |---|---|
//! | `journal` | the journal's entries that may have copies left, and what each waits for (pure) |
//! | `round` | examines one entry |
//! | `verdict` | decides which of its copies go (pure) |
//! | `copies` | reads the headers of dead letters and replays, on any node |
//!
//! A journal is read once, and an entry's copies again only when a log start passes an original. So an idle round only
//! compares offsets. All that state is in memory, and the next leader begins anew.
//!
//! Invariants: in doubt a copy stays. A replay goes no earlier than its dead letter, because only the replay proves that
//! it was finished.

mod copies;
mod journal;
mod round;
mod verdict;

use std::{
    collections::BTreeMap,
    sync::Arc,
    time::{Duration, Instant},
};

use busbar_delivery::ranges::Ranges;
use busbar_machine::catalog::{Catalog, FeatureLevel, Role, Tie, Topic};
use busbar_proto::{
    Offset, PartitionId, Refusal, TopicId,
    topic_configs::{RETENTION_MS, means_forever},
};

pub(super) use self::copies::survey_copies;
use self::{
    journal::{Fate, Journal, JournalRecord, Wait},
    round::{Round, shared_end},
};
use crate::{
    cluster::{LocalNode, erasures::erase_quietly, floor},
    partition::Replica,
};

/// An erasure makes each replica rewrite files, so a dead-letter topic has at most one in this time.
const ERASURE_PAUSE: Duration = Duration::from_secs(60);
/// The entries that one round examines, so that a long journal holds up no other.
const ENTRIES_PER_ROUND_MAX: usize = 1_000;
/// A round ends with this many ranges to erase. With its last entry's, they fit into one erasure.
const RANGES_PER_ROUND: usize = 1_000;
/// A failure is a warning once its entry has been held up for this long.
const WARN_AFTER: Duration = Duration::from_secs(600);

const _: () = assert!(RANGES_PER_ROUND + round::COPIES_PER_ENTRY_MAX <= busbar_proto::limits::ERASE_RANGES_MAX);

/// Runs on every node, until it stops.
pub(super) async fn sweep(node: Arc<LocalNode>) {
    floor::wait_reached(&node).await;
    let mut sweepers: BTreeMap<TopicId, Sweeper> = BTreeMap::new();
    loop {
        tokio::time::sleep(node.config.retention.check_interval_ms.duration()).await;
        let mut previous = std::mem::take(&mut sweepers);
        for (journal, source) in node.catalog.read(journals) {
            let Ok(replica) = node.replica(journal, PartitionId::new(0)) else { continue };
            if replica.require_leading().is_err() {
                continue;
            }

            let kept = previous.remove(&journal).filter(|sweeper| sweeper.source == source);
            let mut sweeper = kept.unwrap_or_else(|| Sweeper::new(source));
            if let Err(refusal) = Box::pin(sweeper.run_round(&node, &replica)).await {
                tracing::debug!(%journal, %refusal, "settled dead letters stay until a later round");
            }
            sweepers.insert(journal, sweeper);
        }
    }
}

/// A journal's dead-letter topic.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct Source {
    topic: TopicId,
    keeps_letters: bool,
}

/// Each replay journal. A link that no principal with rights on the topic has chosen must not erase its records.
fn journals(catalog: &Catalog) -> BTreeMap<TopicId, Source> {
    if catalog.feature_level() < FeatureLevel::V15 {
        return BTreeMap::new();
    }

    let topics = catalog.topics();
    let table = topics.ownership();
    let is_ready = |topic: &&Topic| !topic.config.remote.is_restoring;
    let holds_letters = |topic: &&Topic| {
        table.links_of(topic.id).iter().any(|link| link.role == Role::DeadLetters && link.tie >= Tie::Approved)
    };
    let links = table.iter().filter(|(_, link)| link.role == Role::Journal && link.tie >= Tie::Approved);
    let found = links.filter_map(|(journal, link)| {
        let journal = topics.by_id(journal).filter(is_ready)?;
        let letters = topics.by_id(link.owner?).filter(is_ready).filter(holds_letters)?;
        Some((journal.id, Source { topic: letters.id, keeps_letters: keeps_copies(letters) }))
    });
    found.collect()
}

/// Whether a user has stated the topic's retention, which then wins. A quiet erasure can't serve a key index.
pub(super) fn keeps_copies(topic: &Topic) -> bool {
    let config = &topic.config;
    let has_limit = config.retention_ms.is_some() || config.retention_bytes.is_some() || config.follows_groups();
    let is_forever = topic.stated.keeps_all || topic.properties.get(RETENTION_MS).is_some_and(|ms| means_forever(ms));
    has_limit || is_forever || config.key_index
}

/// The state for one journal.
struct Sweeper {
    source: Source,
    journal: Journal,
    /// The journal's log start when `journal` was begun.
    first_offset: Offset,
    /// The journal's next record.
    next_offset: Offset,
    paused_until: Option<Instant>,
}

/// The offsets to erase in one topic.
type Erasure = BTreeMap<PartitionId, Ranges>;

/// What a round erases.
#[derive(Default)]
struct Erasures {
    letters: Erasure,
    replays: BTreeMap<TopicId, Erasure>,
}

impl Erasures {
    fn range_count(&self) -> usize {
        self.replays.values().chain([&self.letters]).flat_map(BTreeMap::values).map(Ranges::count).sum()
    }
}

impl Sweeper {
    fn new(source: Source) -> Self {
        Self {
            source,
            journal: Journal::default(),
            first_offset: Offset::ZERO,
            next_offset: Offset::ZERO,
            paused_until: None,
        }
    }

    /// Begins anew if the journal has lost entries, because their dead letters are pending again.
    fn follow_start(&mut self, log_start: Offset) {
        if log_start != self.first_offset {
            self.journal = Journal::default();
            self.first_offset = log_start;
            self.next_offset = log_start;
        }
    }

    async fn run_round(&mut self, node: &Arc<LocalNode>, replica: &Arc<Replica>) -> Result<(), Refusal> {
        if self.paused_until.is_some_and(|until| node.clock.now() < until) {
            return Ok(());
        }
        self.read_journal(node, replica).await?;

        let erasures = self.examine_due(node).await;
        // The journal may have been trimmed meanwhile.
        if erasures.range_count() == 0 || replica.bounds().0 != self.first_offset {
            return Ok(());
        }

        let pause = ERASURE_PAUSE.min(node.config.retention.erase_within_ms.duration());
        self.paused_until = Some(node.clock.now() + pause);
        let are_letters_gone = erase(node, self.source.topic, erasures.letters).await;
        if are_letters_gone {
            for (topic, replays) in erasures.replays {
                erase(node, topic, replays).await;
            }
        }
        Ok(())
    }

    async fn read_journal(&mut self, node: &LocalNode, replica: &Arc<Replica>) -> Result<(), Refusal> {
        let (log_start, end) = replica.bounds();
        let topic = self.source.topic;
        let shared = |id, partition| node.catalog.read(|catalog| shared_end(catalog, topic, id, partition));

        self.follow_start(log_start);
        while self.next_offset < end {
            let (records, next) = copies::read_page(replica, self.next_offset..end, JournalRecord::of).await?;
            for record in records {
                self.journal.add(record, shared);
            }
            self.next_offset = next;

            let forgotten = self.journal.shrink();
            if forgotten > 0 {
                tracing::warn!(
                    topic = node.display_name(replica.group_id()),
                    entries = forgotten,
                    "a replay journal is too long, so its oldest settled dead letters stay: trim their topic"
                );
            }
        }
        Ok(())
    }

    /// Examines the entries whose wait is over.
    async fn examine_due(&mut self, node: &Arc<LocalNode>) -> Erasures {
        let mut round = Round::new(node, self.source);
        let mut erasures = Erasures::default();
        let now = node.clock.now();

        // A repeat waits for the replay of its record, so the replays are examined first.
        let mut order = Vec::from_iter(self.journal.entries().map(|it| (it.fate == Fate::Repeated, it.offset)));
        order.sort_unstable();

        let mut examined = 0;
        for (_, offset) in order {
            let Some(entry) = self.journal.entry(offset) else { continue };
            if !round.is_over(&entry.wait, now).await {
                continue;
            }
            if examined >= ENTRIES_PER_ROUND_MAX || erasures.range_count() >= RANGES_PER_ROUND {
                break;
            }
            examined += 1;

            let verdict = match round.examine(&self.journal, entry).await {
                Ok(verdict) => verdict,
                Err(refusal) => {
                    report_failure(self.source.topic, &entry.wait, now, &refusal);
                    let wait = Wait { unfinished: entry.wait.unfinished.clone(), ..entry.wait.held_up(now) };
                    self.journal.set_wait(offset, Some(wait));
                    break;
                }
            };

            for letter in &verdict.letters {
                erasures.letters.entry(entry.partition).or_default().insert(*letter, letter.advance(1));
            }
            for (key, replay) in &verdict.replays {
                let partitions = erasures.replays.entry(key.topic).or_default();
                partitions.entry(key.partition).or_default().insert(*replay, replay.advance(1));
            }
            let wait = verdict.into_wait(&entry.wait, now);
            self.journal.set_wait(offset, wait);
        }
        erasures
    }
}

fn report_failure(topic: TopicId, wait: &Wait, now: Instant, refusal: &Refusal) {
    if wait.held_up_since.is_some_and(|since| now.saturating_duration_since(since) >= WARN_AFTER) {
        tracing::warn!(%topic, %refusal, "can't tell which settled dead letters to erase; retrying");
    } else {
        tracing::debug!(%topic, %refusal, "can't tell which settled dead letters to erase; retrying");
    }
}

/// Returns whether the records are hidden. Otherwise a later round finds them again.
async fn erase(node: &LocalNode, topic: TopicId, erasure: Erasure) -> bool {
    if erasure.is_empty() {
        return true;
    }

    let records: u64 = erasure.values().flat_map(Ranges::iter).map(|(start, end)| end.distance_from(start)).sum();
    let ranges = erasure.into_iter().map(|(partition, ranges)| (partition, ranges.iter().collect())).collect();
    let erased = erase_quietly(node, topic, ranges).await;
    let name = node.catalog.read(|catalog| catalog.topics().by_id(topic).map(|topic| topic.name.to_string()));
    match &erased {
        Ok(true) => tracing::info!(topic = name, records, "erased settled copies whose originals are gone"),
        Ok(false) => tracing::debug!(topic = name, records, "settled copies wait for an earlier erasure"),
        Err(refusal) => tracing::warn!(topic = name, records, %refusal, "can't erase settled copies; retrying"),
    }
    erased.unwrap_or(false)
}
