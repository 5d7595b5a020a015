//! Follows the source's relations to the topics that a restore needs, and copies the relations to the new topics.
//!
//! A topic's companions are its dead-letter topics, and the journals that record which dead letters were replayed. A
//! topic's ancestors are the topics that it was restored from, each with another id.

use std::collections::{BTreeMap, BTreeSet};

use busbar_machine::catalog::{
    ANCESTORS_MAX, Ancestor, Catalog, Command, CompanionUpload, DerivedTopic, FeatureLevel, Link, Linking,
    RelationCommand, Role, Tie,
};
use busbar_proto::{TopicId, TopicName, derived::ReplayTopic};

use super::{Report, incomplete, source::Source, topics::PlannedTopic};
use crate::queue::settings::DEAD_LETTER_APPROVAL;

/// An end takes at most 29 bytes, so this many fit into a command.
const ENDS_PER_COMMAND: usize = 1024;

/// The direct and indirect companions of `owners`, by name. `find` chooses the topic that a name stands for.
pub(super) fn companions_of<'a>(
    catalog: &Catalog,
    owners: impl IntoIterator<Item = (TopicId, &'a str)>,
    find: impl Fn(&str) -> Option<TopicId>,
) -> BTreeMap<String, TopicId> {
    let approved = approved_dead_letters(catalog);
    let replay_topics = replay_topics(catalog);
    let mut pending: Vec<_> = owners.into_iter().map(|(id, name)| (id, name.to_owned())).collect();
    let mut found = BTreeMap::new();

    // The search ends because each name is added to `pending` only when it is first found.
    while let Some((id, name)) = pending.pop() {
        let mut names = vec![DerivedTopic::dead_letters_of(&name)];
        names.extend(catalog.topics().companions().of(id).map(|(companion, _)| companion.to_string()));
        let owned = catalog.topics().ownership().owned_by(id).filter(|(_, link)| link.role.is_part_of_owner());
        names.extend(owned.filter_map(|(owned, _)| name_of(catalog, owned)).map(TopicName::to_string));
        for by_owner in [&approved, &replay_topics] {
            names.extend(by_owner.get(name.as_str()).into_iter().flatten().map(|&companion| companion.to_owned()));
        }

        // Any dead-letter topic may have a journal that is not recorded, because early releases recorded none.
        let has_dead_letter_name = matches!(DerivedTopic::of(&name), Some(DerivedTopic::DeadLetters { .. }));
        let is_itself_companion = found.contains_key(&name);
        if has_dead_letter_name || is_itself_companion {
            names.push(DerivedTopic::journal_of(&name));
        }

        for companion in names {
            let Some(id) = find(&companion) else { continue };
            if found.insert(companion.clone(), id).is_none() {
                pending.push((id, companion));
            }
        }
    }
    found
}

/// The name of a topic that exists or can come back.
fn name_of(catalog: &Catalog, id: TopicId) -> Option<&TopicName> {
    let deleted = || Some(&catalog.deleted_topics().restorable().get(&id)?.description.name);
    catalog.topics().stored_by_id(id).map(|topic| &topic.name).or_else(deleted)
}

/// The replay topics by origin, also those that were deleted, unless with their group.
fn replay_topics(catalog: &Catalog) -> BTreeMap<&str, BTreeSet<&str>> {
    let mut by_origin = BTreeMap::<_, BTreeSet<_>>::new();
    let deleted = catalog.deleted_topics().restorable().values().filter(|topic| topic.deleted_by.is_some());
    let existing = catalog.topics().iter().map(|topic| topic.name.as_str());
    for name in existing.chain(deleted.map(|topic| topic.description.name.as_str())) {
        if let Some(replays) = ReplayTopic::of(name) {
            by_origin.entry(replays.origin).or_default().insert(name);
        }
    }
    by_origin
}

/// The queues' dead-letter topics by source topic. A backup from below feature level 12 has no other record of them.
fn approved_dead_letters(catalog: &Catalog) -> BTreeMap<&str, BTreeSet<&str>> {
    let mut approved = BTreeMap::<_, BTreeSet<_>>::new();
    for (setting, target) in catalog.entity_configs().queues().values().flatten() {
        if let Some(source) = setting.strip_prefix(DEAD_LETTER_APPROVAL) {
            approved.entry(source).or_default().insert(target.as_str());
        }
    }
    approved
}

/// Names the companions that were not in the bucket although their owners were.
pub(super) fn report_local_companions(source: &Source, report: &mut Report) {
    let topics = source.catalog.topics();
    let remote = source.topics.iter().filter(|topic| topic.description.config.remote.is_enabled);
    let owners = remote.map(|topic| (topic.id, topic.description.name.as_str()));
    let companions = companions_of(&source.catalog, owners, |name| Some(topics.by_name(name)?.id));

    let companions = companions.values().filter_map(|id| topics.by_id(*id));
    for companion in companions.filter(|companion| !companion.config.remote.is_enabled) {
        let name = &companion.name;
        let warning =
            format!("topic {name} had no backup, so any dead letters or journal entries in it are not restored");
        // Backups of offsets wait for a topic that is about to be uploaded, so the groups repeat the lost work.
        if !topics.lacks_backup(companion) {
            report.warnings.push(warning);
        } else {
            incomplete(report, warning);
        }
    }
}

/// The relations of the source's topics, by name, because the new ids are final only once the topics are created.
#[derive(Default)]
pub(super) struct Relations(BTreeMap<String, TopicRelations>);

struct TopicRelations {
    /// The topic's id in the source.
    source_id: TopicId,
    /// The chosen links at either end of which the topic is, with the owned topic. A name makes its own link again.
    links: Vec<(TopicId, Link)>,
    /// What a backup from below feature level 15 has in place of links. Apply migrates these entries.
    companions: Vec<(TopicName, CompanionUpload)>,
    ancestors: Vec<Ancestor>,
}

impl Relations {
    pub(super) fn plan(source: &Source, level: FeatureLevel, report: &mut Report) -> Self {
        let mut planned = Self::default();
        for topic in &source.topics {
            let name = topic.description.name.to_string();
            let companions = source.catalog.topics().companions().of(topic.id);
            let mut companions: Vec<_> = companions.map(|(companion, upload)| (companion.clone(), upload)).collect();
            let mut links = chosen_links(&source.catalog, topic.id);
            if level < FeatureLevel::V15 {
                let owned = links.drain(..).filter(|(_, link)| link.owner == Some(topic.id));
                companions.extend(owned.filter_map(|(id, link)| as_companion(&source.catalog, id, link)));
            }

            let mut ancestors: Vec<_> = source.catalog.ancestors(topic.id).cloned().collect();
            if ancestors.len() >= ANCESTORS_MAX {
                ancestors.truncate(ANCESTORS_MAX - 1);
                report.warnings.push(format!(
                    "topic {name} was restored over {ANCESTORS_MAX} times and forgets its oldest id, so dead letters \
                     that were replayed under that id are pending again"
                ));
            }
            planned.0.insert(name, TopicRelations { source_id: topic.id, links, companions, ancestors });
        }
        planned
    }

    /// The commands must precede the pins, because a topic takes ancestors only while it is being restored.
    ///
    /// A pin is the command that lets a Raft group bring in its records. Generations start at 1, because the catalog
    /// adds the source topic itself as generation 0. An ancestor's ends are the offsets below which it has the same
    /// records as the topic.
    pub(super) fn commands(&self, topics: &[PlannedTopic]) -> Vec<Command> {
        let mut commands = self.link_commands(topics);
        for planned in topics {
            let Some(relations) = self.0.get(&planned.report.name) else { continue };
            let topic = planned.id;

            for (companion, upload) in relations.companions.iter().cloned() {
                commands.push(RelationCommand::AddCompanion { topic, companion, upload });
            }

            for (generation, whole) in (1..).zip(&relations.ancestors) {
                let ends = Vec::from_iter(whole.ends.clone());
                for chunk in ends.chunks(ENDS_PER_COMMAND) {
                    let ancestor = Ancestor { id: whole.id, ends: chunk.iter().copied().collect() };
                    commands.push(RelationCommand::AddAncestor { topic, generation, ancestor });
                }
            }
        }
        commands.into_iter().map(Command::Relation).collect()
    }

    /// A topic that is not restored keeps its id: after an undelete it is still there, and otherwise gets no link.
    fn link_commands(&self, topics: &[PlannedTopic]) -> Vec<RelationCommand> {
        let restored = topics.iter().filter_map(|planned| Some((self.0.get(&planned.report.name)?, planned.id)));
        let restored: Vec<(&TopicRelations, TopicId)> = restored.collect();
        let new_ids: BTreeMap<TopicId, TopicId> = restored.iter().map(|(it, id)| (it.source_id, *id)).collect();
        let new_id = |id: TopicId| new_ids.get(&id).copied().unwrap_or(id);

        let mut rows = BTreeSet::new();
        for &(owned, link) in restored.iter().flat_map(|(relations, _)| &relations.links) {
            rows.insert((new_id(owned), Link { owner: link.owner.map(new_id), ..link }));
            // Without its owner, a topic still keeps its role.
            if link.owner.is_some_and(|owner| !new_ids.contains_key(&owner)) {
                rows.insert((new_id(owned), Link { owner: None, ..link }));
            }
        }

        let command = |(topic, link): (TopicId, Link)| {
            RelationCommand::Link(Linking {
                topic,
                owners: Vec::from_iter(link.owner),
                role: link.role,
                tie: if link.tie == Tie::Derived { Tie::Dedicated } else { link.tie },
                // A restore gives each topic the replicas that it had, so a link adds none.
                unreachable: Vec::new(),
                node_replicas_max: 0,
            })
        };
        rows.into_iter().map(command).collect()
    }
}

/// A link as a cluster below feature level 15 stores it.
fn as_companion(source: &Catalog, owned: TopicId, link: Link) -> Option<(TopicName, CompanionUpload)> {
    let name = name_of(source, owned).filter(|_| link.role.is_part_of_owner())?;
    Some((name.clone(), if link.tie == Tie::Unapproved { CompanionUpload::Manual } else { CompanionUpload::Automatic }))
}

fn chosen_links(source: &Catalog, id: TopicId) -> Vec<(TopicId, Link)> {
    if source.feature_level() < FeatureLevel::V15 {
        return Vec::new();
    }
    let table = source.topics().ownership();
    let all = table.links_of(id).iter().map(|link| (id, *link)).chain(table.owned_by(id));
    // The journal of a chosen dead-letter topic has a derived name, but only a choice links it.
    all.filter(|(_, link)| link.tie != Tie::Derived || link.role == Role::Journal).collect()
}
