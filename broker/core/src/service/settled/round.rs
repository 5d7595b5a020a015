//! Finds out what has become of the copies that a journal's entry names. A round remembers the answers of other nodes,
//! and must begin after the journal was read, so that the partitions' ends cover every entry.
//!
//! | the dead letters went to | their replay is finished once |
//! |---|---|
//! | a replay topic | its group has finished the record there |
//! | their origin | the group that gave the record up has finished the entry's records |
//! | another topic | that topic has a group, and all its groups have finished them |
//!
//! A record that the group has lost to retention is not finished.

use std::{
    collections::{BTreeMap, BTreeSet},
    ops::Range,
    sync::Arc,
    time::Instant,
};

use busbar_delivery::{
    progress::Progress,
    queue_state::{Removed, SavedQueue},
    ranges::Ranges,
};
use busbar_machine::{
    catalog::{Catalog, Role, Topic},
    group::PartitionKey,
};
use busbar_peer::SurveyedCopy;
use busbar_proto::{GroupName, NodeId, Offset, PartitionId, Reason, Refusal, TopicId, derived::ReplayTopic, v1};

use super::{
    Source,
    copies::{self, replayed_letter},
    journal::{Entry, Fate, Journal, Target, Timer, Wait},
    keeps_copies,
    verdict::{Letter, Original, Replay, Verdict},
};
use crate::{
    cluster::LocalNode,
    config::SecurityMode,
    service::{ClientProtocol, RequestContext, groups::admin::GroupAdminHandler, replica_states},
};

/// Twice what a client lists in an entry.
pub(super) const COPIES_PER_ENTRY_MAX: usize = 2_000;
/// The handler of groups checks no rights.
const CONTEXT: RequestContext = RequestContext::anonymous(ClientProtocol::Grpc);

/// A partition's leader, and the offsets that it has.
type Led = (NodeId, Range<Offset>);
/// A group's progress and its losses, in the partitions where both are known.
type Standings = BTreeMap<PartitionKey, (Progress, Removed)>;
/// The offset of a replay's journal entry, and the partition and the offset of its dead letter.
type ReplayId = (u64, PartitionId, Offset);

pub(super) struct Round<'a> {
    node: &'a Arc<LocalNode>,
    source: Source,
    log_starts: BTreeMap<PartitionKey, Offset>,
    leaders: BTreeMap<TopicId, BTreeMap<PartitionId, Led>>,
    /// The topics that have had an id or a name.
    found: BTreeMap<(Option<TopicId>, String), Option<TopicId>>,
    groups: BTreeMap<String, Standings>,
    listing: Option<v1::ListGroupsResponse>,
    /// The replays that have become pending dead letters.
    failed_again: Option<BTreeSet<ReplayId>>,
}

impl<'a> Round<'a> {
    pub(super) fn new(node: &'a Arc<LocalNode>, source: Source) -> Self {
        let (log_starts, leaders, found, groups) = Default::default();
        Self { node, source, log_starts, leaders, found, groups, listing: None, failed_again: None }
    }

    pub(super) async fn is_over(&mut self, wait: &Wait, now: Instant) -> bool {
        match wait.timer {
            Timer::Now => return true,
            Timer::At(at) if at <= now => return true,
            Timer::At(_) | Timer::Never => {}
        }
        for (key, offset) in &wait.offsets {
            if self.original(*key, *offset).await.is_gone {
                return true;
            }
        }
        false
    }

    pub(super) async fn examine(&mut self, journal: &Journal, entry: &Entry) -> Result<Verdict, Refusal> {
        let source = PartitionKey { topic: self.source.topic, partition: entry.partition };
        let mut letters = Vec::new();
        for copy in self.read(source, &entry.letters, |copy| !copy.topic.is_empty()).await? {
            let topic = self.find_topic(TopicId::from_slice(&copy.topic_id), &copy.topic);
            let original = self.original_in(topic, PartitionId::new(copy.partition), copy.original).await;
            letters.push(Letter { offset: Offset::new(copy.offset), group: copy.group, original, is_settled: false });
        }

        let mut replays = Vec::new();
        match &entry.fate {
            Fate::Discarded => letters.iter_mut().for_each(|letter| letter.is_settled = true),
            Fate::Repeated => settle_repeats(journal, &mut letters),
            Fate::Replayed(target) => {
                let id = self.find_topic(target.id, &target.name);
                let topic = self.node.catalog.read(|catalog| catalog.topics().by_id(id?).cloned());
                match topic {
                    None => {}
                    Some(topic) if ReplayTopic::of(topic.name.as_str()).is_some() => {
                        replays = self.find_replays(journal, (entry, target), &topic, &mut letters).await?;
                    }
                    Some(topic) => self.settle_published((entry, target), &topic, &mut letters).await?,
                }
            }
        }

        for letter in &mut letters {
            letter.is_settled &= !journal.is_being_replayed(entry.partition, letter.offset);
        }
        Ok(Verdict::new(source, self.source.keeps_letters, &letters, &replays))
    }

    /// Settles the dead letters whose records in a replay topic are finished, and returns the records that may go.
    async fn find_replays(
        &mut self,
        journal: &Journal,
        (entry, target): (&Entry, &Target),
        topic: &Topic,
        letters: &mut [Letter],
    ) -> Result<Vec<Replay>, Refusal> {
        let group = ReplayTopic::of(topic.name.as_str()).map_or("", |replays| replays.group);
        let origin = self.node.catalog.read(|catalog| {
            let mut owners = catalog.topics().owners_of(topic.id);
            owners.find(|(_, link)| link.role == Role::Replays).map(|(owner, _)| owner.id)
        });

        // The journal may not say where a resumed replay has stored its first records.
        let mut searched = target.stored.clone();
        let twins = letters.iter().filter_map(|letter| Some(letter.original?.key.partition));
        let all = (0..topic.partition_count()).map(PartitionId::new).filter(|_| target.stored.is_empty());
        for partition in twins.chain(all).filter(|partition| partition.get() < topic.partition_count()) {
            searched.entry(partition).or_insert(Offset::ZERO..Offset::new(u64::MAX));
        }

        let node = self.node;
        let source = self.source.topic;
        let is_of_entry = |copy: &SurveyedCopy| {
            copy.entry == Some(entry.offset)
                && replayed_letter(copy).is_some_and(|(name, partition, letter)| {
                    partition == entry.partition && entry.listed.contains(letter) && may_name(node, name, source)
                })
        };

        let mut replays = Vec::new();
        for (partition, range) in searched {
            let key = PartitionKey { topic: topic.id, partition };
            for copy in self.read(key, &Ranges::from_iter([(range.start, range.end)]), is_of_entry).await? {
                let Some((_, _, letter)) = replayed_letter(&copy) else { continue };
                let offset = Offset::new(copy.offset);
                let original = self.original_in(origin, partition, copy.original).await;
                let is_finished = self.has_finished(group, key, offset..offset.advance(1)).await?;
                let is_due = is_finished && original.is_none_or(|original| original.is_gone);
                let is_needed = is_due && self.is_needed(journal, (entry.offset, entry.partition, letter)).await?;
                replays.push(Replay { key, offset, letter, original, is_finished, is_needed });
            }
        }

        let mut outcomes: BTreeMap<Offset, bool> = BTreeMap::new();
        for replay in &replays {
            *outcomes.entry(replay.letter).or_insert(true) &= replay.is_finished;
        }
        for letter in letters {
            letter.is_settled = outcomes.get(&letter.offset) == Some(&true);
        }
        replays.truncate(if keeps_copies(topic) { 0 } else { COPIES_PER_ENTRY_MAX });
        Ok(replays)
    }

    /// Whether a replay has become a dead letter that is pending. Under ACLs, the replay of that letter compares it with
    /// its original, and then with this replay.
    async fn is_needed(&mut self, journal: &Journal, replay: ReplayId) -> Result<bool, Refusal> {
        if self.node.config.security.mode() != SecurityMode::Enforced {
            return Ok(false);
        }

        if self.failed_again.is_none() {
            let topic = self.source.topic;
            let partitions =
                self.node.catalog.read(|catalog| catalog.topics().by_id(topic).map(Topic::partition_count));
            let mut found = BTreeSet::new();
            for partition in (0..partitions.unwrap_or(0)).map(PartitionId::new) {
                let note = |copy: SurveyedCopy| {
                    let named = copy.entry.zip(replayed_letter(&copy));
                    let id = named.map(|(entry, (_, partition, letter))| (entry, partition, letter));
                    found.extend(id.filter(|id| journal.entry(id.0).is_some_and(|it| it.listed.contains(id.2))));
                    true
                };
                self.visit(PartitionKey { topic, partition }, &journal.unsettled(partition), note).await?;
            }
            self.failed_again = Some(found);
        }
        Ok(self.failed_again.as_ref().is_some_and(|found| found.contains(&replay)))
    }

    /// Settles the dead letters that were published for all readers of `topic`. Those records follow its own retention.
    async fn settle_published(
        &mut self,
        (entry, target): (&Entry, &Target),
        topic: &Topic,
        letters: &mut [Letter],
    ) -> Result<(), Refusal> {
        // An entry has one batch in each partition, so its records are the last ones before each end.
        let records: u64 = entry.listed.iter().map(|(start, end)| end.distance_from(start)).sum();
        let mut published = Vec::new();
        for (&partition, range) in &target.stored {
            let id = target.id.unwrap_or(topic.id);
            // A restore has lost the records, so the dead letters are pending again.
            if self.node.catalog.read(|catalog| shared_end(catalog, topic.id, id, partition)) < range.end {
                return Ok(());
            }
            let start = range.start.max(Offset::new(range.end.get().saturating_sub(records)));
            published.push((PartitionKey { topic: topic.id, partition }, start..range.end));
        }

        for letter in letters {
            let Some(original) = letter.original.filter(|original| original.is_gone) else { continue };
            let groups =
                if original.key.topic == topic.id { vec![letter.group.clone()] } else { self.readers(topic).await? };
            letter.is_settled = !groups.is_empty() && !published.is_empty();
            for group in &groups {
                for (key, offsets) in &published {
                    letter.is_settled &= self.has_finished(group, *key, offsets.clone()).await?;
                }
            }
        }
        Ok(())
    }

    async fn readers(&mut self, topic: &Topic) -> Result<Vec<String>, Refusal> {
        if self.listing.is_none() {
            let listing = Box::pin(GroupAdminHandler::new(self.node.clone()).list(&CONTEXT, false)).await;
            if !listing.unanswered_shards.is_empty() {
                return Err(Refusal::new(Reason::NoLeader, "not all groups could be listed"));
            }
            self.listing = Some(listing);
        }

        let groups = self.listing.iter().flat_map(|listing| &listing.groups);
        let reading = groups.filter(|group| group.topics.iter().any(|name| name == topic.name.as_str()));
        Ok(reading.map(|group| group.group.clone()).collect())
    }

    async fn has_finished(&mut self, group: &str, key: PartitionKey, offsets: Range<Offset>) -> Result<bool, Refusal> {
        if !self.groups.contains_key(group) {
            let Ok(name) = GroupName::from_free_text(group) else { return Ok(false) };
            let admin = GroupAdminHandler::new(self.node.clone());
            let standings = match Box::pin(admin.describe(&CONTEXT, &name, false)).await {
                Err(refusal) if refusal.reason == Reason::UnknownGroup => Standings::new(),
                described => standings_of(&described?),
            };
            self.groups.insert(group.to_owned(), standings);
        }

        let Range { start, end } = offsets;
        let standing = self.groups.get(group).and_then(|standings| standings.get(&key));
        Ok(standing
            .is_some_and(|(done, lost)| done.unfinished_within(start, end) == 0 && !lost.may_overlap(start, end)))
    }

    /// The first wanted copies at these offsets.
    async fn read(
        &mut self,
        key: PartitionKey,
        offsets: &Ranges,
        is_wanted: impl Fn(&SurveyedCopy) -> bool,
    ) -> Result<Vec<SurveyedCopy>, Refusal> {
        let mut found = Vec::new();
        let collect = |copy: SurveyedCopy| {
            found.extend(Some(copy).filter(|copy| is_wanted(copy)));
            found.len() < COPIES_PER_ENTRY_MAX
        };
        self.visit(key, offsets, collect).await?;
        Ok(found)
    }

    async fn visit(
        &mut self,
        key: PartitionKey,
        offsets: &Ranges,
        visit: impl FnMut(SurveyedCopy) -> bool,
    ) -> Result<(), Refusal> {
        // A journal may name any partition.
        if self.node.catalog.read(|catalog| catalog.set_of(key.topic, key.partition).is_none()) {
            return Ok(());
        }
        let Some((leader, stored)) = self.leader(key).await else {
            let message = format!("partition {} of topic {} has no leader", key.partition, key.topic);
            return Err(Refusal::new(Reason::NoLeader, message));
        };
        let offsets: Ranges = offsets.within(stored.start, stored.end).collect();
        copies::visit(self.node, (leader, key), &offsets, visit).await
    }

    /// The leaders' reports would not do: only the nodes that have a shard get the bounds.
    async fn leader(&mut self, key: PartitionKey) -> Option<Led> {
        if !self.leaders.contains_key(&key.topic) {
            let states = Box::pin(replica_states::gather(self.node, Some(key.topic))).await.states;
            let led = states.values().filter(|state| state.is_leader).map(|state| {
                let stored = Offset::new(state.log_start)..Offset::new(state.high_watermark);
                (PartitionId::new(state.partition), (NodeId::new(state.leader), stored))
            });
            self.leaders.insert(key.topic, led.collect());
        }
        self.leaders.get(&key.topic)?.get(&key.partition).cloned()
    }

    async fn original(&mut self, key: PartitionKey, offset: Offset) -> Original {
        if !self.log_starts.contains_key(&key) {
            let mut log_start = self.node.replica(key.topic, key.partition).ok().map(|replica| replica.bounds().0);
            if log_start.is_none() {
                log_start = self.leader(key).await.map(|(_, stored)| stored.start);
            }
            self.log_starts.insert(key, log_start.unwrap_or_default());
        }
        Original { key, offset, is_gone: self.log_starts.get(&key).is_some_and(|log_start| offset < *log_start) }
    }

    async fn original_in(
        &mut self,
        topic: Option<TopicId>,
        partition: PartitionId,
        offset: Option<u64>,
    ) -> Option<Original> {
        let key = PartitionKey { topic: topic?, partition };
        Some(self.original(key, Offset::new(offset?)).await)
    }

    /// The topic that has or had `id`. Older releases have stored only a name.
    fn find_topic(&mut self, id: Option<TopicId>, name: &str) -> Option<TopicId> {
        let find = |catalog: &Catalog| {
            let topics = catalog.topics();
            let found = if let Some(id) = id {
                let is_restored = |topic: &&Topic| catalog.ancestors(topic.id).any(|ancestor| ancestor.id == id);
                topics.by_id(id).or_else(|| topics.iter().find(is_restored))
            } else {
                topics.by_name(name).or_else(|| topics.iter().find(|topic| had_name(topic, name)))
            };
            found.map(|topic| topic.id)
        };
        let node = self.node;
        *self.found.entry((id, name.to_owned())).or_insert_with(|| node.catalog.read(find))
    }
}

/// A repeat stays while the replay that stands for it is unfinished.
fn settle_repeats(journal: &Journal, letters: &mut [Letter]) {
    let replays = journal.entries().filter(|entry| entry.fate != Fate::Repeated && !entry.wait.unfinished.is_empty());
    let unfinished = Vec::from_iter(replays.map(|entry| &entry.wait.unfinished));
    for letter in letters {
        letter.is_settled = letter.original.is_some_and(|Original { key, offset, .. }| {
            !unfinished.iter().any(|originals| originals.get(&key).is_some_and(|it| it.contains(offset)))
        });
    }
}

fn standings_of(described: &v1::DescribeGroupResponse) -> Standings {
    let mut standings = Standings::new();
    for partition in described.partitions.iter().filter(|partition| !partition.is_state_left_out) {
        let Some((topic, committed)) = TopicId::from_slice(&partition.topic_id).zip(partition.committed.as_ref())
        else {
            continue;
        };

        let lost = if SavedQueue::is_version_5(&committed.state) {
            SavedQueue::decode(Offset::new(committed.offset), &committed.state, 0).ok().map(|saved| saved.removed)
        } else {
            // A queue uses a group's format only without losses. A shortened description has them in `loss`.
            Some(partition.loss.as_ref().map(Removed::of_group).unwrap_or_default())
        };
        let key = PartitionKey { topic, partition: PartitionId::new(partition.partition) };
        standings.extend(lost.map(|lost| (key, (Progress::described(partition), lost))));
    }
    standings
}

fn had_name(topic: &Topic, name: &str) -> bool {
    topic.former_names.iter().any(|former| former.as_str() == name)
}

/// Whether a name in a replay's header may stand for `topic`. Several dead-letter topics can feed one replay topic.
fn may_name(node: &LocalNode, name: &str, topic: TopicId) -> bool {
    node.catalog.read(|catalog| {
        let topics = catalog.topics();
        topics.by_name(name).is_none_or(|named| named.id == topic)
            || topics.by_id(topic).is_some_and(|topic| had_name(topic, name))
    })
}

/// The offset below which a partition of `topic` has the records that it had under `id`.
pub(super) fn shared_end(catalog: &Catalog, topic: TopicId, id: TopicId, partition: PartitionId) -> Offset {
    if id == topic {
        return Offset::new(u64::MAX);
    }
    let ancestor = catalog.ancestors(topic).find(|ancestor| ancestor.id == id);
    ancestor.and_then(|ancestor| ancestor.ends.get(&partition).copied()).unwrap_or_default()
}
