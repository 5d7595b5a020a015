//! What each topic of an erasure loses. A topic that holds only the named topic's records loses the same keys. In any
//! other, the leaders search for copies, which then go by their offsets.
//!
//! Invariants:
//! - Nothing changes before all leaders have answered a dry run, and all limits are checked.
//! - Owners' bounds are taken first. So a copy above a topic's searched end has a source that the next search knows.

mod keyless;

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
    time::Duration,
};

use busbar_delivery::ranges::Ranges;
use busbar_machine::{
    catalog::{Command, Erasure, ErasureCommand, ErasurePiece, Role, Target},
    partition::erasure::{KeyTag, PartitionRule, Salt},
};
use busbar_macros::boxed;
use busbar_peer::{
    ErasureKey, ErasureRange, PrepareErasureRequest, PrepareErasureResponse, prepare_erasure_request::Step,
};
use busbar_proto::{Offset, PartitionId, Reason, Refusal, TopicId, compaction::KeyHash, limits};
use bytes::Bytes;
use tokio::time::Instant;

use super::{
    calls::{Selection, ask_leaders, ranges_of, read_ranges, selection_of},
    copies::{self, Sources},
    family::{Family, Member},
    leader::too_many_keyed,
};
use crate::{cluster::LocalNode, env::clock::deadline_after};

/// How long a request searches for copies. The closer searches the rest, while the records are hidden already.
const SEARCH_TIME: Duration = Duration::from_secs(20);
/// How long a request searches the other partitions of a compacted topic for older values.
const OLDER_VALUES_TIME: Duration = Duration::from_secs(60);
/// How long a preview counts the records of keys.
const COUNT_TIME: Duration = Duration::from_secs(3);

pub(super) struct Plan {
    node: Arc<LocalNode>,
    pub(super) root: TopicId,
    salt: Salt,
    /// Only a request has the keys themselves.
    keys: Vec<Bytes>,
    tags: BTreeSet<KeyTag>,
    /// Each topic comes after an owner.
    pub(super) parts: Vec<Part>,
    pub(super) is_search_complete: bool,
    /// False if there was no time to read all partitions for older values.
    pub(super) has_all_older_values: bool,
    /// The topics in which a dead letter without its key may stay, because its original is gone or time has run out.
    pub(super) with_untraced_letters: BTreeSet<String>,
}

/// What one topic loses.
pub(super) struct Part {
    pub(super) member: Member,
    /// Whether the topic loses all records of the keys.
    pub(super) has_keys: bool,
    pub(super) offsets: Selection,
    /// Where copies are searched for: at most one range for each partition.
    searched: Vec<ErasureRange>,
    /// The leaders' latest response to [`Step::Prepare`].
    pub(super) prepared: PrepareErasureResponse,
    pub(super) counted: Option<Counted>,
}

/// The records of the keys in one topic.
#[derive(Clone, Copy)]
pub(super) struct Counted {
    pub(super) records: u64,
    /// The keys that have a record.
    pub(super) keys: usize,
    /// False if only a part of the topic was read.
    pub(super) is_complete: bool,
}

impl Plan {
    /// Plans a request, which has either keys or offsets. Changes nothing.
    #[boxed]
    pub(super) async fn of_request(
        node: Arc<LocalNode>,
        root: TopicId,
        salt: Salt,
        keys: &[Bytes],
        offsets: &Selection,
    ) -> Result<Plan, Refusal> {
        let members = node.catalog.read(|catalog| Family::of(catalog, root, &[]).members);
        let tags = keys.iter().map(|key| KeyTag::of(salt, KeyHash::of(key))).collect();
        let mut plan = Self { keys: keys.to_vec(), ..Self::new(node, root, salt, tags) };

        let mut sources = Sources::new();
        for member in members {
            let has_keys = !keys.is_empty() && member.is_exclusive;
            let offsets = if member.role.is_none() { offsets.clone() } else { Selection::new() };
            let mut part = plan.dry_run(member, has_keys, offsets).await?;
            let mut source = part.offsets.clone();
            for range in &mut part.searched {
                if has_keys {
                    // The rule's end is not known yet, but every copy that exists now has its original below it.
                    source.entry(range.partition).or_default().insert(Offset::ZERO, Offset::new(u64::MAX));
                    range.start = range.end;
                } else if let Some((first, _)) = part.offsets.get(&range.partition).and_then(|it| it.iter().next()) {
                    // A replay follows its original, in the same partition.
                    range.start = first.get();
                }
            }
            if !source.is_empty() {
                sources.insert(part.member.topic.id, source);
            }
            plan.parts.push(part);
        }

        plan.add_copies(sources, Some(deadline_after(SEARCH_TIME))).await?;
        plan.add_keyless_letters(deadline_after(SEARCH_TIME)).await?;
        plan.add_older_values(Some(deadline_after(OLDER_VALUES_TIME))).await?;
        plan.check_limits()?;
        Ok(plan)
    }

    /// Plans the copies that were stored since the erasure's last search, as by a member that still held a record.
    #[boxed]
    pub(super) async fn of_late_copies(node: Arc<LocalNode>, erasure: &Erasure) -> Result<Plan, Refusal> {
        let known: Vec<TopicId> = erasure.targets.keys().chain(erasure.searched.keys()).copied().collect();
        let members = node.catalog.read(|catalog| Family::of(catalog, erasure.topic, &known).members);
        let mut plan = Self::new(node, erasure.topic, erasure.salt, BTreeSet::clone(&erasure.keys));
        if members.iter().all(|member| member.role.is_none()) {
            return Ok(plan);
        }

        let mut sources = Sources::new();
        for (&id, target) in &erasure.targets {
            for (partition, rule) in target {
                let below = [(Offset::ZERO, rule.keys_below)];
                let offsets: Ranges = below.into_iter().chain(rule.offsets.iter().copied()).collect();
                sources.entry(id).or_default().insert(partition.get(), offsets);
            }
        }

        for member in members {
            let id = member.topic.id;
            let is_owned = member.role.is_some();
            let has_keys = false;
            let mut part = plan.dry_run(member, has_keys, Selection::new()).await?;
            for range in &mut part.searched {
                let partition = PartitionId::new(range.partition);
                let rule = erasure.targets.get(&id).and_then(|target| target.get(&partition));
                let start = match rule {
                    _ if is_owned => Offset::ZERO,
                    Some(rule) => rule.offsets.first().map_or(rule.keys_below, |(first, _)| *first),
                    None => Offset::new(range.end),
                };
                let searched = erasure.searched.get(&id).and_then(|ends| ends.get(&partition));
                range.start = searched.map_or(start, |searched| start.max(*searched)).get();
            }
            plan.parts.push(part);
        }

        plan.add_copies(sources, None).await?;
        plan.add_older_values(None).await?;
        Ok(plan)
    }

    pub(super) fn key_count(&self) -> usize {
        self.tags.len()
    }

    /// Whether committing the plan would tell the catalog anything.
    pub(super) fn has_news(&self) -> bool {
        self.parts.iter().any(|part| part.searched.iter().any(|range| range.start < range.end))
    }

    /// Counts the records of the keys, for a preview: in the key index, or else as far as a short read gets.
    #[boxed]
    pub(super) async fn count_keys(&mut self) -> Result<(), Refusal> {
        let deadline = Some(deadline_after(COUNT_TIME));
        let mut parts = std::mem::take(&mut self.parts);
        for part in &mut parts {
            if !part.has_keys {
                continue;
            }
            let mut request = self.request(Step::FindKeys, &part.member);
            request.ranges = part.prepared.bounds.clone();
            request.key_tags = encode_tags(&self.tags);
            if part.member.topic.config.key_index {
                request.keys = self.keys.clone();
            }

            let (found, is_complete) = read_ranges(&self.node, &part.member.topic, request, deadline).await?;
            let keys = found.keys.iter().map(|key| &key.tag).collect::<BTreeSet<_>>().len();
            part.counted = Some(Counted { records: found.records, keys, is_complete });
        }
        self.parts = parts;
        Ok(())
    }

    /// Writes the tombstones, and then records the plan in the catalog.
    #[boxed]
    pub(super) async fn commit(&mut self) -> Result<(), Refusal> {
        let mut parts = std::mem::take(&mut self.parts);
        // Owned topics take their ends first. Otherwise the dead letter of a record that stays could go.
        for part in parts.iter_mut().rev() {
            if part.has_keys || (part.member.topic.config.key_index && !part.offsets.is_empty()) {
                let is_dry_run = false;
                part.prepared = self.prepare(part, is_dry_run).await?;
            }
        }
        self.parts = parts;

        let now_ms = self.node.clock.unix_ms();
        for piece in self.piece().split() {
            let add = ErasureCommand::Add { salt: self.salt, topic: self.root, is_quiet: false, now_ms, piece };
            self.node.catalog.submit(Command::Erasure(add)).await.map(drop)?;
        }
        Ok(())
    }

    fn new(node: Arc<LocalNode>, root: TopicId, salt: Salt, tags: BTreeSet<KeyTag>) -> Self {
        let keys = Vec::new();
        Self {
            node,
            root,
            salt,
            keys,
            tags,
            parts: Vec::new(),
            is_search_complete: true,
            has_all_older_values: true,
            with_untraced_letters: BTreeSet::new(),
        }
    }

    /// A part whose search covers all records of the partitions that it concerns.
    async fn dry_run(&self, member: Member, has_keys: bool, offsets: Selection) -> Result<Part, Refusal> {
        if member.topic.config.remote.is_restoring {
            let message = format!("topic '{}' is being restored: erase its records afterwards", member.topic.name);
            return Err(Refusal::new(Reason::FailedPrecondition, message));
        }

        let prepared = PrepareErasureResponse::default();
        let mut part = Part { member, has_keys, offsets, searched: Vec::new(), prepared, counted: None };
        let is_dry_run = true;
        part.prepared = self.prepare(&part, is_dry_run).await?;
        // No reply names the position of its request.
        if part.member.role != Some(Role::Replies) {
            part.searched = part.prepared.bounds.clone();
        }
        Ok(part)
    }

    async fn prepare(&self, part: &Part, is_dry_run: bool) -> Result<PrepareErasureResponse, Refusal> {
        let topic = &part.member.topic;
        let mut request = self.request(Step::Prepare, &part.member);
        request.dry_run = is_dry_run;
        request.ranges = ranges_of(&part.offsets);
        request.partitions = if part.has_keys || part.offsets.is_empty() {
            (0..topic.partition_count()).collect()
        } else {
            part.offsets.keys().copied().collect()
        };
        if part.has_keys && (topic.config.cleanup.compacts() || topic.config.key_index) {
            request.keys = self.keys.clone();
        }
        ask_leaders(&self.node, topic, &request).await
    }

    /// Adds the copies of `sources`, and then theirs, until a search finds nothing new.
    async fn add_copies(&mut self, mut sources: Sources, deadline: Option<Instant>) -> Result<(), Refusal> {
        let mut parts = std::mem::take(&mut self.parts);
        let mut widened = BTreeSet::new();
        while !sources.is_empty() && self.is_search_complete {
            let mut found = Sources::new();
            for part in &mut parts {
                let (copies, is_complete) = self.search(part, &sources, deadline).await?;
                self.is_search_complete &= is_complete;
                for (partition, copies) in copies {
                    let known = part.offsets.entry(partition).or_default();
                    let new = copies.without(known);
                    new.iter().for_each(|(start, end)| known.insert(start, end));
                    if new.count() > 0 {
                        found.entry(part.member.topic.id).or_default().insert(partition, new);
                    }
                }
            }
            widened.extend(found.keys().copied());
            sources = found;
        }

        for part in &mut parts {
            if widened.contains(&part.member.topic.id) {
                // A replay that the search has found is no news to the caller.
                let has_replays = part.prepared.has_replays;
                let bounds = part.prepared.bounds.clone();
                let is_dry_run = true;
                part.prepared = PrepareErasureResponse { bounds, has_replays, ..self.prepare(part, is_dry_run).await? };
            }
        }
        self.parts = parts;
        Ok(())
    }

    /// The copies in one topic, and whether the search has reached its ends.
    async fn search(
        &self,
        part: &Part,
        sources: &Sources,
        deadline: Option<Instant>,
    ) -> Result<(Selection, bool), Refusal> {
        let id = part.member.topic.id;
        let (described, has_letters) = self.node.catalog.read(|catalog| {
            let ownership = catalog.topics().ownership();
            let has_letters = sources.keys().any(|it| *it != id && ownership.has_role(*it, Role::DeadLetters));
            (copies::describe(catalog, sources, id), has_letters)
        });
        // Only a replay brings a copy into the named topic, which is usually the largest.
        if part.member.role.is_none() && !has_letters {
            return Ok((Selection::new(), true));
        }

        let mut request = self.request(Step::Search, &part.member);
        request.ranges = part.searched.clone();
        request.sources = described;
        request.key_tags = encode_tags(&self.tags);
        let (response, is_complete) = read_ranges(&self.node, &part.member.topic, request, deadline).await?;
        Ok((selection_of(&response.found), is_complete))
    }

    /// A key may have values in several partitions, of which a table takes the latest. So those that an erased record
    /// has outdated must go too. With a key index, a key has only one partition.
    async fn add_older_values(&mut self, deadline: Option<Instant>) -> Result<(), Refusal> {
        let Some(root) = self.parts.first().filter(|part| part.member.role.is_none()) else { return Ok(()) };
        let topic = &root.member.topic;
        if root.prepared.keys.is_empty() || topic.config.key_index || topic.partition_count() == 1 {
            return Ok(());
        }

        let mut request = self.request(Step::FindKeys, &root.member);
        request.key_tags = root.prepared.keys.iter().map(|key| key.tag.clone()).collect();
        let whole = |partition: u32| ErasureRange { partition, start: 0, end: u64::MAX };
        request.ranges = (0..topic.partition_count()).map(whole).collect();
        let (found, is_complete) = read_ranges(&self.node, topic, request, deadline).await?;
        if !is_complete && !topic.earlier_counts.is_empty() {
            let message = format!(
                "topic '{}' has grown, and is too large to search for the keys' older values: erase by key instead",
                topic.name
            );
            return Err(Refusal::new(Reason::FailedPrecondition, message));
        }

        let older = outdated_by(&root.prepared.keys, found.keys);
        self.parts[0].prepared.keys.extend(older);
        self.has_all_older_values = is_complete;
        Ok(())
    }

    fn check_limits(&self) -> Result<(), Refusal> {
        let keyed = self.parts.iter().filter(|part| {
            let config = part.member.topic.config;
            config.cleanup.compacts() || config.key_index
        });
        if keyed.map(|part| part.prepared.records).sum::<u64>() > limits::ERASE_KEYED_RECORDS_MAX as u64 {
            return Err(too_many_keyed());
        }

        let piece = self.piece();
        self.node.catalog.read(|catalog| {
            let is_retry = catalog.erasures().by_salt(self.salt).is_some();
            if is_retry { Ok(()) } else { catalog.erasures().check_room(&piece) }
        })
    }

    fn piece(&self) -> ErasurePiece {
        let mut piece = ErasurePiece::default();
        if !self.keys.is_empty() {
            piece.keys = self.tags.clone();
        }
        let has_owned = self.parts.iter().any(|part| part.member.role.is_some());
        for part in &self.parts {
            let id = part.member.topic.id;
            let target = part.target();
            if !target.is_empty() {
                piece.targets.insert(id, target);
            }
            for range in &part.searched {
                // A later find may have copies before the point that an unfinished search has reached.
                let end = if self.is_search_complete { range.end } else { range.start };
                if end > 0 && has_owned {
                    piece.searched.entry(id).or_default().insert(PartitionId::new(range.partition), Offset::new(end));
                }
            }
            for next in &part.prepared.broken_histories {
                let record = (PartitionId::new(next.partition), Offset::new(next.start));
                piece.broken_histories.entry(id).or_default().insert(record);
            }
            piece.tombstones += part.prepared.tombstones;
        }
        piece
    }

    fn request(&self, step: Step, member: &Member) -> PrepareErasureRequest {
        PrepareErasureRequest {
            step: step.into(),
            topic_id: Bytes::copy_from_slice(member.topic.id.as_bytes()),
            salt: Bytes::copy_from_slice(self.salt.as_bytes()),
            ..PrepareErasureRequest::default()
        }
    }
}

impl Part {
    fn target(&self) -> Target {
        let mut rules = BTreeMap::<u32, PartitionRule>::new();
        for bounds in self.prepared.bounds.iter().filter(|bounds| self.has_keys && bounds.end > 0) {
            rules.entry(bounds.partition).or_default().keys_below = Offset::new(bounds.end);
        }
        for (&partition, offsets) in &self.offsets {
            rules.entry(partition).or_default().offsets = offsets.iter().collect();
        }
        for key in &self.prepared.keys {
            let Some(tag) = KeyTag::from_slice(&key.tag) else { continue };
            let rule = rules.entry(key.partition).or_default();
            if key.successor > 0 {
                rule.successors.insert((Offset::new(key.below.saturating_sub(1)), Offset::new(key.successor), tag));
                continue;
            }
            let below = rule.superseded.entry(tag).or_default();
            *below = Offset::new(key.below).max(*below);
        }
        rules.into_iter().map(|(partition, rule)| (PartitionId::new(partition), rule)).collect()
    }
}

/// The keys' last values in other partitions, if they are older than an erased record. `found` is in the order of
/// each partition's offsets.
fn outdated_by(erased: &[ErasureKey], found: Vec<ErasureKey>) -> Vec<ErasureKey> {
    let last: BTreeMap<(u32, Bytes), ErasureKey> =
        found.into_iter().map(|key| ((key.partition, key.tag.clone()), key)).collect();
    // In a tie, a table takes the record in the key's current partition.
    let age = |key: &ErasureKey| (key.timestamp_ms, key.is_home);
    let is_outdated = |key: &ErasureKey| {
        erased
            .iter()
            .any(|erased| erased.tag == key.tag && erased.partition != key.partition && age(key) <= age(erased))
    };
    last.into_values().filter(|key| !key.is_tombstone && is_outdated(key)).collect()
}

fn encode_tags(tags: &BTreeSet<KeyTag>) -> Vec<Bytes> {
    tags.iter().map(|tag| Bytes::copy_from_slice(tag.as_bytes())).collect()
}
