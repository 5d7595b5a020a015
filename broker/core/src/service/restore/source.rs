//! Finds the source of a restore, and the topics that a request means.
//!
//! The source is a cluster's directory in the bucket, with a backup of that cluster's catalog. A topic comes with its
//! companions, also those of a deleted topic that are still in this cluster's trash.

use std::{
    collections::{BTreeMap, BTreeSet},
    iter::successors,
    time::Duration,
};

use busbar_machine::catalog::{
    Catalog, Companions, Link, Origin, RestorableTopic, Role, Tie, TopicDescription, TopicKind, Trashed,
};
use busbar_proto::{
    ErrorCode, Reason, Refusal, TopicId, TopicName, derived::name_before_suffix, limits::TOPIC_NAME_BYTES_MAX, ops,
};
use futures::{FutureExt as _, StreamExt as _, TryStreamExt as _, stream};

use super::{Report, incomplete, relations};
use crate::{
    cluster::LocalNode,
    controller::remote::deleted_topics::{has_expired, is_restorable, restorable_time},
    env::BucketError,
    remote::{BackupName, ClusterChoice, DIVERGED, Dir, SourceCluster, refusal},
};

/// The directories that are listed at once.
const LISTINGS_MAX: usize = 16;
/// A companion that was deleted at most this long before its topic counts as deleted together with it.
const SAME_DELETION_MS: i64 = 60_000;

/// The cluster that a restore reads.
pub(super) struct Source {
    pub(super) dir: Dir,
    pub(super) catalog: Catalog,
    /// The topics that are asked for.
    pub(super) topics: Vec<SourceTopic>,
    /// Their companions that come back from the trash instead of the bucket.
    pub(super) trashed: Vec<TrashedCompanion>,
}

pub(super) struct TrashedCompanion {
    pub(super) root: Trashed,
    /// The name that the undelete gives.
    pub(super) name: TopicName,
}

pub(super) struct SourceTopic {
    pub(super) id: TopicId,
    pub(super) description: TopicDescription,
    /// Whether the request names it. The request fails if such a topic can't be restored.
    pub(super) is_named: bool,
}

impl Source {
    /// With a `deleter`, only the topics that this principal has deleted are found.
    pub(super) async fn find(
        node: &LocalNode,
        request: &ops::RestoreRequest,
        deleter: Option<&str>,
        target: &Catalog,
        report: &mut Report,
    ) -> Result<Self, Refusal> {
        let cluster = find_cluster(node, request, target).await?;
        let (catalog, written_ms) = cluster.require_catalog()?.clone();
        report.source = cluster.dir.to_string();
        report.cluster_id = catalog.incarnation().unwrap_or_default().to_owned();
        report.catalog_written_at_ms = written_ms;
        for damage in &cluster.catalog.damage {
            incomplete(report, format!("{damage}; an older backup is used"));
        }

        let (topics, trashed) = if request.deleted {
            deleted_topics(node, &catalog, target, request, deleter, report)?
        } else {
            request.topics.iter().try_for_each(|name| cluster.require_topic(name))?;
            (existing_topics(&catalog, &request.topics), Vec::new())
        };
        let source = Self { dir: cluster.dir, catalog, topics, trashed };

        // An undeletion in the same cluster finds the local companions still in place.
        if source.catalog.incarnation() != target.incarnation() {
            relations::report_local_companions(&source, report);
        }
        if request.topics.is_empty() {
            source.report_left_out(report).await.map_err(|error| refusal(&error))?;
        }
        source.report_newer_records(report).await.map_err(|error| refusal(&error))?;
        Ok(source)
    }

    pub(super) fn origin_of(&self, topic: TopicId) -> Origin {
        let at = self.dir.source();
        let cluster = self.catalog.incarnation().unwrap_or_default().to_owned();
        Origin { url: at.url.clone(), path: at.path.clone(), cluster, topic }
    }

    /// The id of the copy that an earlier restore has made of a topic in the `target` cluster.
    pub(super) fn copy_in(&self, target: &Catalog, topic: TopicId, name: &TopicName) -> Option<TopicId> {
        let copy = target.topics().by_name(name.as_str())?.id;
        target.restores().origin(copy)?.is_same(&self.origin_of(topic)).then_some(copy)
    }

    /// Whether the source's catalog has a topic, or remembers the topic's deletion.
    pub(super) fn knows(&self, topic: TopicId) -> bool {
        self.catalog.topics().by_id(topic).is_some() || self.catalog.deleted_topics().version_of(topic).is_some()
    }

    /// Names the Raft groups that the catalog's backup does not know in the bucket. Their topic has grown or got remote
    /// storage since that backup.
    async fn report_newer_records(&self, report: &mut Report) -> Result<(), BucketError> {
        let stored: BTreeSet<String> = self.dir.topics().list_dirs().await?.into_iter().collect();
        let mut listings = Vec::new();
        for topic in self.topics.iter().filter(|topic| stored.contains(&topic.id.to_string())) {
            let dir = self.dir.topic(topic.id);
            listings.push(async move { dir.list_dirs().await.map(|names| (topic, dir, names)) }.boxed());
        }

        let mut listings = stream::iter(listings).buffered(LISTINGS_MAX);
        while let Some((SourceTopic { description, .. }, dir, names)) = listings.try_next().await? {
            let sets = description.sets.iter().filter(|_| description.config.remote.is_enabled);
            let known: BTreeSet<String> = sets.map(|members| members[0].to_string()).collect();
            if let Some(first) = names.iter().find(|name| !known.contains(*name)) {
                let name = &description.name;
                let dir = dir.join(first);
                incomplete(report, format!("topic {name}: {dir} is newer than the catalog's backup, and is left out"));
            }
        }
        Ok(())
    }

    /// Names what the bucket has beside the history of its newest catalog.
    async fn report_left_out(&self, report: &mut Report) -> Result<(), BucketError> {
        let diverged = self.dir.join(DIVERGED).catalog();
        if let Some(name) = diverged.names::<BackupName>().await?.last() {
            let kept = diverged.join(name);
            incomplete(
                report,
                format!("{kept} has the topics, users and rules of another history, which are left out"),
            );
        }

        for name in self.dir.topics().list_dirs().await? {
            if name.parse().is_ok_and(|id| !self.knows(id)) {
                let warning = format!(
                    "{} is of a topic that the catalog's backup lacks, and is left out; `busbar log export --remote \
                     URL --topic {name}` prints its records",
                    self.dir.topics().join(&name)
                );
                incomplete(report, warning);
            }
        }
        Ok(())
    }
}

/// Whether a request is for deleted topics of this cluster, whose catalog is `own`.
pub(super) fn is_own_undelete(node: &LocalNode, request: &ops::RestoreRequest, own: &Catalog) -> bool {
    let is_own_url = request.url.is_empty() || node.config.remote.url.as_ref() == Some(&request.url);
    let is_own_id = request.cluster_id.is_empty() || Some(request.cluster_id.as_str()) == own.incarnation();
    request.deleted && is_own_url && is_own_id
}

async fn find_cluster(
    node: &LocalNode,
    request: &ops::RestoreRequest,
    own: &Catalog,
) -> Result<SourceCluster, Refusal> {
    let now_ms = node.clock.unix_ms();
    let wanted = Some(request.cluster_id.as_str()).filter(|id| !id.is_empty());
    if is_own_undelete(node, request, own) {
        return Ok(SourceCluster::own(node.remote_dir(), own.clone(), now_ms));
    }

    let choice = ClusterChoice { wanted, own: own.incarnation(), now_ms };
    SourceCluster::find(&node.remote.root(&request.url), choice).await
}

/// The topics with these `names`, or all. A topic comes with its companions.
fn existing_topics(catalog: &Catalog, names: &[String]) -> Vec<SourceTopic> {
    let names: BTreeSet<&str> = names.iter().map(String::as_str).collect();
    let find = |name: &str| catalog.topics().by_name(name).map(|topic| topic.id);
    let owners = names.iter().filter_map(|&name| Some((find(name)?, name)));
    let companions = relations::companions_of(catalog, owners, find);

    let mut topics = Vec::new();
    for topic in catalog.topics().iter().filter(|topic| topic.kind == TopicKind::Records) {
        let is_named = names.contains(topic.name.as_str());
        if names.is_empty() || is_named || companions.contains_key(topic.name.as_str()) {
            let description = TopicDescription::of(&catalog.resolved(topic));
            topics.push(SourceTopic { id: topic.id, description, is_named });
        }
    }
    topics
}

/// The deleted topics with these names or ids, and their deleted companions.
fn deleted_topics(
    node: &LocalNode,
    catalog: &Catalog,
    target: &Catalog,
    request: &ops::RestoreRequest,
    deleter: Option<&str>,
    report: &mut Report,
) -> Result<(Vec<SourceTopic>, Vec<TrashedCompanion>), Refusal> {
    let names = &request.topics;
    if names.is_empty() {
        return Err(Refusal::new(Reason::InvalidArgument, "name the deleted topics that are to be restored"));
    }

    let named: BTreeSet<TopicId> =
        names.iter().map(|name| find_deleted(node, catalog, deleter, name)).collect::<Result<_, _>>()?;
    let mut by_name: BTreeMap<TopicName, TopicId> = BTreeMap::new();
    let new_name = new_name(request)?;
    let restorable = catalog.deleted_topics().restorable();
    for &origin in &named {
        let old = restorable[&origin].description.name.as_str();
        let new = new_name.as_ref().map_or(old, TopicName::as_str);
        let returning = catalog.topics().returning_leftovers(origin, new);
        for (name, id) in deleted_companions(node, catalog, deleter, origin) {
            match companion_name(&name, old, new) {
                Some(name) if returning.iter().any(|(_, taken)| *taken == name) => {}
                Some(name) => by_name.extend([(name, id)]),
                None => incomplete(report, format!("topic {name} is left out, and can be undeleted by itself")),
            }
        }
        report_left_behind(catalog, origin, new, &returning, report);
    }
    let name_of = |id: &TopicId| new_name.clone().unwrap_or_else(|| restorable[id].description.name.clone());
    // A topic that the request names replaces a companion of the same name.
    by_name.retain(|name, id| !named.contains(id) && named.iter().all(|id| name_of(id) != *name));
    let trashed = take_trashed(catalog, target, &mut by_name, report);

    let mut topics = Vec::new();
    for (name, id) in named.iter().map(|id| (name_of(id), *id)).chain(by_name) {
        let RestorableTopic { description, is_uploaded, .. } = &restorable[&id];
        if !is_uploaded {
            let name = &description.name;
            let warning =
                format!("topic {name} was deleted before its last records and offsets were known to be uploaded");
            incomplete(report, warning);
        }
        let description = TopicDescription { name, ..description.clone() };
        topics.push(SourceTopic { id, description, is_named: named.contains(&id) });
    }
    Ok((topics, trashed))
}

/// Removes from `companions` those that are in this cluster's trash, and returns those of them that can come back.
fn take_trashed(
    catalog: &Catalog,
    target: &Catalog,
    companions: &mut BTreeMap<TopicName, TopicId>,
    report: &mut Report,
) -> Vec<TrashedCompanion> {
    let mut trashed = Vec::new();
    if catalog.incarnation() != target.incarnation() {
        return trashed;
    }

    let mut returning = BTreeSet::<TopicName>::new();
    // A name sorts before those that are derived from it, so a journal is known to return with its dead letters.
    for (name, id) in std::mem::take(companions) {
        if returning.contains(&name) {
            continue;
        }
        let Some(root) = catalog.topics().trash().get(&id) else {
            companions.insert(name, id);
            continue;
        };
        match target.check_undelete(id, root.version, name.as_str()) {
            Ok(changes) => {
                returning.extend(changes.into_iter().map(|change| change.to));
                trashed.push(TrashedCompanion { root: root.clone(), name });
            }
            Err(refused) => {
                let cause = if root.is_root() { refused.message.as_str() } else { "it was deleted with another topic" };
                incomplete(report, format!("topic {} is left in the trash: {cause}", root.topic.name));
            }
        }
    }
    trashed
}

/// The name of a companion whose topic `old` comes back as `new`. Only a name that is derived from `old` changes.
/// `None` if that name is too long.
fn companion_name(name: &str, old: &str, new: &str) -> Option<TopicName> {
    let is_derived = successors(Some(name), |&name| Companions::default_owner(name)).any(|owner| owner == old);
    let suffix = name.strip_prefix(old).filter(|_| is_derived);
    suffix.map_or_else(|| name.to_owned(), |suffix| format!("{new}{suffix}")).parse().ok()
}

/// Names the leftovers of `origin` that can't follow it to `name`. The restored groups are past their records.
fn report_left_behind(
    catalog: &Catalog,
    origin: TopicId,
    name: &str,
    returning: &[(TopicId, TopicName)],
    report: &mut Report,
) {
    let in_place = catalog.topics().leftovers_of(name);
    for topic in catalog.topics().iter().filter(|topic| topic.left_over_from == Some(origin)) {
        let follows = in_place.iter().any(|it| it.id == topic.id) || returning.iter().any(|(id, _)| *id == topic.id);
        if !follows {
            let left = &topic.name;
            let warning = format!("dead letters or replays of {name} stay in {left}: their name is taken or too long");
            incomplete(report, warning);
        }
    }
}

/// The name that the request gives its one deleted topic, if any.
pub(super) fn new_name(request: &ops::RestoreRequest) -> Result<Option<TopicName>, Refusal> {
    if request.new_name.is_empty() {
        return Ok(None);
    }
    if !request.deleted || request.topics.len() != 1 {
        return Err(Refusal::new(Reason::InvalidArgument, "a new name is for one deleted topic"));
    }
    let invalid = |error| Refusal::new(Reason::InvalidName, format!("the new name is refused: {error}"));
    request.new_name.parse::<TopicName>().map(Some).map_err(invalid)
}

/// A deleted topic that can come back, from the bucket or from the trash.
struct Deleted<'a> {
    id: TopicId,
    name: &'a str,
    /// The catalog's version at the deletion, which orders the deletions.
    version: u64,
    deleted_ms: i64,
    /// The topic that this one is known to have belonged to.
    belonged_to: Option<TopicId>,
}

/// The topics that are [`available`], and those in this cluster's trash, which need no backup.
fn all_deleted<'a>(node: &LocalNode, catalog: &'a Catalog, deleter: Option<&str>) -> Vec<Deleted<'a>> {
    let mut all = Vec::new();
    for (id, topic) in available(node, catalog, deleter) {
        all.push(Deleted {
            id,
            name: topic.description.name.as_str(),
            version: catalog.deleted_topics().version_of(id).unwrap_or_default(),
            deleted_ms: topic.deleted_ms.unwrap_or_else(|| node.clock.unix_ms()),
            belonged_to: topic.left_over_from.filter(|from| *from != id),
        });
    }
    if node.catalog.read(|own| own.incarnation() != catalog.incarnation()) {
        return all;
    }

    let topics = catalog.topics();
    for Trashed { topic, version, deleted_ms, deleted_by, .. } in topics.trash().values() {
        if deleter.is_some_and(|deleter| deleter != deleted_by.as_str()) || has_expired(node, *deleted_ms) {
            continue;
        }
        let owner = topics.ownership().link_of_name(topic.id).and_then(|link| link.owner);
        // The owner of a journal may be a leftover itself.
        let owner = owner.map(|owner| topics.by_id(owner).and_then(|it| it.left_over_from).unwrap_or(owner));
        all.push(Deleted {
            id: topic.id,
            name: topic.name.as_str(),
            version: *version,
            deleted_ms: *deleted_ms,
            belonged_to: topic.left_over_from.filter(|from| *from != topic.id).or(owner),
        });
    }
    all
}

/// The deleted companions of a deleted topic. Of several with one name, the one that was deleted closest to `origin`
/// counts.
fn deleted_companions(
    node: &LocalNode,
    catalog: &Catalog,
    deleter: Option<&str>,
    origin: TopicId,
) -> BTreeMap<String, TopicId> {
    let deleted = catalog.deleted_topics();
    let version = deleted.version_of(origin).unwrap_or_default();
    let all = all_deleted(node, catalog, deleter);

    let mut closest: BTreeMap<&str, &Deleted<'_>> = BTreeMap::new();
    let time_of = |topic: &RestorableTopic| topic.deleted_ms.unwrap_or_else(|| node.clock.unix_ms());
    let oldest_ms = time_of(&deleted.restorable()[&origin]).saturating_sub(SAME_DELETION_MS);
    for topic in &all {
        let name = topic.name;
        // A companion that was deleted before `origin` was not there at that moment, if that was long before or its
        // name is in use again.
        let was_gone = topic.deleted_ms < oldest_ms || catalog.topics().by_name(name).is_some();
        // A copy deletes its journal when it is done.
        let is_copy_journal = |link: &Link| link.role == Role::Journal && link.tie != Tie::Derived;
        let was_done = catalog.topics().ownership().links_of(topic.id).iter().any(is_copy_journal);
        if topic.version < version && (was_gone || was_done) {
            continue;
        }
        if is_of_namesake(catalog, origin, topic, &all) {
            continue;
        }
        if closest.get(name).is_none_or(|other| topic.version.abs_diff(version) <= other.version.abs_diff(version)) {
            closest.insert(name, topic);
        }
    }

    // A dead-letter topic may still exist although its journal is deleted. So the search passes through existing
    // topics, which are then dropped from the result.
    let find = |name: &str| closest.get(name).map(|it| it.id).or_else(|| Some(catalog.topics().by_name(name)?.id));
    let name = deleted.restorable()[&origin].description.name.as_str();
    let mut companions = relations::companions_of(catalog, [(origin, name)], find);
    companions.retain(|name, _| closest.contains_key(name.as_str()));
    companions
}

/// Whether the deleted `topic` is derived from the name of `origin`, but was another topic's.
fn is_of_namesake(catalog: &Catalog, origin: TopicId, topic: &Deleted<'_>, all: &[Deleted<'_>]) -> bool {
    let deleted = catalog.deleted_topics();
    let own = &deleted.restorable()[&origin];
    let derivation = successors(Some(topic.name), |&name| Companions::default_owner(name));
    // A deletion below feature level 14 has no deleter, and has marked no leftovers.
    if own.deleted_by.is_none() || derivation.last() != Some(own.description.name.as_str()) {
        return false;
    }
    if let Some(from) = topic.belonged_to {
        // A journal that was deleted with its dead letters belongs where those do.
        let owner_name = name_before_suffix(topic.name).filter(|name| *name != own.description.name.as_str());
        if let Some(letters) = all.iter().find(|it| it.id == from && Some(it.name) == owner_name) {
            return is_of_namesake(catalog, origin, letters, all);
        }
        return from != origin && catalog.ancestors(from).all(|ancestor| ancestor.id != origin);
    }

    // The deletion of `origin` has marked all that was there, so a later topic without a mark is younger.
    let is_later = |other: TopicId| deleted.version_of(other) > deleted.version_of(origin);
    let mut others = deleted.restorable().iter();
    Some(topic.version) > deleted.version_of(origin)
        && others.any(|(other, it)| is_later(*other) && it.description.name == own.description.name)
}

/// The deleted topics that can still be restored. This cluster's own expire after a time. Another cluster's are
/// available for as long as its catalog lists them. With a `deleter`, only those that this principal has deleted.
fn available<'a>(
    node: &LocalNode,
    catalog: &'a Catalog,
    deleter: Option<&str>,
) -> impl Iterator<Item = (TopicId, &'a RestorableTopic)> {
    let is_own = node.catalog.read(|own| own.incarnation() == catalog.incarnation());
    let all = catalog.deleted_topics().restorable().iter();
    let all = all.filter(move |(_, topic)| deleter.is_none() || topic.deleted_by.as_deref() == deleter);
    // What this cluster has in its trash comes back from there.
    let is_gone = move |id: &TopicId| !catalog.topics().trash().contains_key(id);
    all.filter(move |(id, topic)| !is_own || (is_gone(id) && is_restorable(node, topic)))
        .map(|(id, topic)| (*id, topic))
}

fn find_deleted(node: &LocalNode, catalog: &Catalog, deleter: Option<&str>, name: &str) -> Result<TopicId, Refusal> {
    let mut found: Vec<_> = available(node, catalog, deleter).collect();
    found.retain(|(id, topic)| topic.description.name.as_str() == name || id.to_string() == name);

    let time_of = |topic: &RestorableTopic| topic.deleted_ms.unwrap_or_else(|| node.clock.unix_ms());
    match found[..] {
        [(id, _)] => Ok(id),
        [] => Err(not_deleted(node, name)),
        _ => Err(ambiguous(node, name, found.iter().map(|(id, topic)| (time_of(topic), *id)).collect())),
    }
}

/// The error for a name or an id that no deleted topic has.
pub(super) fn not_deleted(node: &LocalNode, name: &str) -> Refusal {
    let shown = &name[..name.floor_char_boundary(TOPIC_NAME_BYTES_MAX)];
    ErrorCode::NotFound.refusal(format!(
        "no deleted topic '{shown}' can be restored: that needs the trash or a backup, and an administrator or the user \
         who deleted it, and ends {} after the deletion",
        humantime::format_duration(restorable_time(node))
    ))
}

/// The error for a name that several deleted topics have. `found` has the time of each deletion, and the topic.
pub(super) fn ambiguous(node: &LocalNode, name: &str, mut found: Vec<(i64, TopicId)>) -> Refusal {
    let now_ms = node.clock.unix_ms();
    found.sort_unstable();
    let choices = found.iter().take(20).map(|(deleted_ms, id)| {
        let age_ms = now_ms.saturating_sub(*deleted_ms).max(0).unsigned_abs();
        format!("{id} (deleted {} ago)", humantime::format_duration(Duration::from_secs(age_ms / 1000)))
    });
    let choices = choices.collect::<Vec<_>>().join(", ");
    Refusal::new(
        Reason::InvalidArgument,
        format!("several topics '{name}' were deleted; name one by its id: {choices}"),
    )
}
