//! A member's matched topics: those of its patterns, and its group's replay topics. The coordinator matches them with
//! the member's rights, and the shard assigns by the names. So a new coordinator needs no handover: it matches again
//! when the member reconnects.
//!
//! Invariant: a topic that starts to match after the group has begun gets its start committed before the member learns
//! of it. So the member reads its first record, wherever it would start without a commit.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
};

use busbar_machine::{
    catalog::Catalog,
    group::{Command, Group, GroupShard, Join, Outcome, PartitionKey, Subscribe},
};
use busbar_proto::{MemberId, Offset, PartitionId, Reason, Refusal, TopicId, TopicName, limits};

use crate::{
    cluster::{LocalNode, known_bounds::bounds, shard_topics::topic_updates},
    groups::{Shard, shard::no_leader},
    service::topic_matching::Matcher,
};

type Topics = BTreeMap<TopicId, TopicName>;

/// Keeps a member's topics in line with its patterns, for as long as its stream lasts.
pub(super) struct Subscription {
    node: Arc<LocalNode>,
    matcher: Matcher,
    /// The member's request, with only its named topics.
    join: Join,
    version: String,
    filter: Option<String>,
    reads_replays: bool,
    /// The matched topics of the last command.
    matched: Topics,
    /// The group had no room for the last match, and the log has told so.
    is_over_limit: bool,
}

impl Subscription {
    pub(super) fn new(
        node: Arc<LocalNode>,
        matcher: Matcher,
        join: Join,
        version: String,
        filter: Option<String>,
        reads_replays: bool,
    ) -> Self {
        Self { node, matcher, join, version, filter, reads_replays, matched: Topics::new(), is_over_limit: false }
    }

    /// The command with which the member joins; `None` if an ordinary join will do.
    pub(super) fn join(&mut self, shard: &Shard) -> Result<Option<Command>, Refusal> {
        let node = self.node.clone();
        node.catalog.read(|catalog| {
            self.matched = self.find(catalog);
            if self.matched.is_empty() && !self.matcher.has_patterns() {
                return Ok(None);
            }

            let machine = shard.read();
            let started = machine.group(&self.join.group).map(|group| self.started_at_join(group));
            self.command(catalog, &machine, self.join.member, None, started.unwrap_or_default()).map(Some)
        })
    }

    /// Waits until [`Self::change`] may have a command. Cancel safe.
    pub(super) async fn changed(&mut self) {
        self.matcher.due().await;
    }

    /// The command that gives a running member its current topics; `None` if they have not changed.
    pub(super) fn change(&mut self, shard: &Shard, member: MemberId, joins: u64) -> Result<Option<Command>, Refusal> {
        if !self.matcher.is_due() && !self.has_recreated_topic(&shard.read(), member) {
            return Ok(None);
        }

        let node = self.node.clone();
        node.catalog.read(|catalog| {
            let matched = self.find(catalog);
            if matched == self.matched {
                return Ok(None);
            }

            let started = matched.keys().filter(|id| !self.matched.contains_key(id)).copied().collect();
            self.matched = matched;
            self.command(catalog, &shard.read(), Some(member), Some(joins), started).map(Some)
        })
    }

    /// Proposes the member's join, or a command of [`Self::change`]. If the group has no room for new matches, a running
    /// member goes on without them, because one new topic would otherwise stop all members. The next match tries again.
    pub(super) async fn propose(&mut self, shard: &Shard, command: &Command) -> Result<Outcome, Refusal> {
        let refusal = match shard.propose(&self.with_starts(shard, command.clone())).await {
            Err(refusal) if refusal.reason == Reason::LimitReached => refusal,
            result => {
                self.is_over_limit = false;
                return result;
            }
        };
        let Command::Subscribe(refused) = command else { return Err(refusal) };
        let Some(member) = refused.join.member else { return Err(refusal) };

        if !self.is_over_limit {
            self.is_over_limit = true;
            tracing::warn!(
                group = self.join.group.as_str(),
                %member,
                cause = refusal.message.as_str(),
                "a member keeps its current topics, and does not read the new ones that it matches"
            );
        }

        let Some(reduced) = self.without_new_topics(shard, member, refused)? else { return Err(refusal) };
        shard.propose(&self.with_starts(shard, reduced)).await
    }

    /// Starts the new matches at their log starts, or the records that were gone before would count as the group's
    /// loss. If a group returns with the same patterns, the topic has appeared in its absence, and that loss is real,
    /// except for what was gone before a rename made the topic match.
    fn with_starts(&self, shard: &Shard, mut command: Command) -> Command {
        let Command::Subscribe(subscribe) = &mut command else { return command };
        let has_returned = subscribe.joins.is_none()
            && !subscribe.patterns.is_empty()
            && shard.read().group(&subscribe.join.group).is_some_and(|group| group.patterns() == subscribe.patterns);
        if !shard.read().limits().has_level_15 {
            return command;
        }

        // Each partition, with the highest offset at which it may start.
        let mut highest: Vec<(PartitionKey, Offset)> = Vec::new();
        self.node.catalog.read(|catalog| {
            for topic in subscribe.started.iter().filter_map(|id| catalog.topics().by_id(*id)) {
                let has_matched =
                    topic.former_names.first().is_some_and(|name| self.matcher.selects_name(name.as_str()));
                let room = limits::GROUP_PARTITIONS_MAX - highest.len();
                for number in (0..topic.partition_count()).take(room) {
                    let at_rename = topic.log_starts_at_rename.get(number as usize).filter(|_| !has_matched);
                    let offset = if has_returned { at_rename.copied().unwrap_or(0) } else { u64::MAX };
                    let key = PartitionKey { topic: topic.id, partition: PartitionId::new(number) };
                    highest.push((key, Offset::new(offset)));
                }
            }
        });
        let starts =
            highest.into_iter().filter_map(|(key, at)| Some((key, bounds(&self.node, key)?.log_start.min(at))));
        subscribe.starts = starts.filter(|(_, start)| *start > Offset::ZERO).collect();
        command
    }

    /// `refused` with only the matches that the member has already; `None` if that would change nothing.
    fn without_new_topics(
        &mut self,
        shard: &Shard,
        member: MemberId,
        refused: &Subscribe,
    ) -> Result<Option<Command>, Refusal> {
        let node = self.node.clone();
        node.catalog.read(|catalog| {
            let machine = shard.read();
            let Some(current) = machine.group(&self.join.group).and_then(|group| group.members().get(&member)) else {
                return Ok(None);
            };
            self.matched.retain(|_, name| current.topics.contains(&*name));

            // A topic that was created again has a known name, and still needs its start offsets.
            let started: BTreeSet<TopicId> =
                refused.started.iter().copied().filter(|id| self.matched.contains_key(id)).collect();
            let is_join = refused.joins.is_none();
            if !is_join && started.is_empty() && current.topics.is_subset(&refused.join.topics) {
                return Ok(None);
            }
            self.command(catalog, &machine, Some(member), refused.joins, started).map(Some)
        })
    }

    fn find(&mut self, catalog: &Catalog) -> Topics {
        let mut topics = self.matcher.find(catalog);
        if self.reads_replays {
            let origins = self.join.topics.iter().chain(topics.iter().map(|topic| &topic.name));
            let replays = self.matcher.find_replays(catalog, &self.join.group, origins.map(TopicName::as_str));
            topics.extend(replays);
        }
        topics.into_iter().map(|topic| (topic.id, topic.name.clone())).collect()
    }

    /// The topics that have appeared while the group had no member, or while this member had no stream. A group that
    /// exists has begun, even without an offset in a matched topic: its patterns may have matched nothing so far.
    fn started_at_join(&self, group: &Group) -> BTreeSet<TopicId> {
        let known: BTreeSet<TopicId> = group.topics().collect();

        // A topic that is assigned and has no offset yet is left to its holder, which is looking up where to start.
        self.matched.keys().filter(|id| !known.contains(id)).copied().collect()
    }

    /// Whether the member holds a topic that was deleted and created again since the last match. The shard assigns such
    /// a topic by its name, so its start offsets can't wait for the matcher's pause.
    fn has_recreated_topic(&self, machine: &GroupShard, member: MemberId) -> bool {
        if self.matched.is_empty() {
            return false;
        }

        let is_named = |id| machine.topics().get(&id).is_some_and(|topic| self.join.topics.contains(&topic.name));
        let mut held = machine.group(&self.join.group).into_iter().flat_map(|group| group.assignment(member));
        held.any(|(key, _)| !self.matched.contains_key(&key.topic) && !is_named(key.topic))
    }

    fn command(
        &self,
        catalog: &Catalog,
        machine: &GroupShard,
        member: Option<MemberId>,
        joins: Option<u64>,
        started: BTreeSet<TopicId>,
    ) -> Result<Command, Refusal> {
        let mut join = Join { member, ..self.join.clone() };
        join.topics.extend(self.matched.values().cloned());
        join.seen = topic_updates(catalog, machine, &join.topics, []).ok_or_else(no_leader)?;
        let version = self.version.clone();
        let filter = self.filter.clone();
        let patterns = if filter.is_some() { self.matcher.texts() } else { Vec::new() };
        // `with_starts` reads the catalog, which is locked here.
        let starts = BTreeMap::new();
        Ok(Command::Subscribe(Box::new(Subscribe { join, version, filter, patterns, joins, started, starts })))
    }
}
