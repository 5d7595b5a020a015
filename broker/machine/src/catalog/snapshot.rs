//! The catalog's encoding: JSON in a versioned envelope.
//!
//! ```text
//! {"version":1,"body":{...}}
//! ```
//! Invariant: a decoded catalog satisfies every catalog invariant and encodes to the same bytes.

use std::collections::{BTreeMap, BTreeSet, VecDeque};

use busbar_proto::{GroupId, NodeId, PartitionId, ProducerId, TopicId, TopicName};
use bytes::Bytes;
use serde::{Deserialize, Serialize, de::DeserializeOwned};

use super::{
    Acls, Catalog, Changes, FeatureLevel, Identity, NamedProducer, Node, PARTITIONS_MAX, Partition, Properties,
    Rebalance, Topic, TopicConfig, TopicKind, acls::ProducerOwners, claims::NamedProducers, properties,
    topics::DELETED_TOPICS_KEPT,
};
use crate::codec::DecodeError;

const WHAT: &str = "a catalog snapshot";
const VERSION: u32 = 1;

#[derive(Serialize)]
struct Written<'a, T> {
    version: u32,
    body: &'a T,
}

#[derive(Deserialize)]
struct Version {
    version: u32,
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct Read<T> {
    #[serde(rename = "version")]
    _version: u32,
    body: T,
}

/// Encodes `body` in the envelope.
pub(super) fn to_json<T: Serialize>(body: &T) -> Bytes {
    match serde_json::to_vec(&Written { version: VERSION, body }) {
        Ok(bytes) => bytes.into(),
        Err(error) => unreachable!("the catalog's types have no map with keys that aren't text: {error}"),
    }
}

/// Decodes the body of an envelope with a known version.
pub(super) fn from_json<T: DeserializeOwned>(what: &'static str, bytes: &[u8]) -> Result<T, DecodeError> {
    let invalid = |error: serde_json::Error| DecodeError::Invalid { what, field: "JSON", found: error.to_string() };
    let Version { version } = serde_json::from_slice(bytes).map_err(invalid)?;
    if version != VERSION {
        return Err(DecodeError::UnknownVersion { what, found: version, known: VERSION });
    }
    serde_json::from_slice::<Read<T>>(bytes).map(|read| read.body).map_err(invalid)
}

#[derive(Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
struct Snapshot {
    cluster: Option<Identity>,
    changes: u64,
    #[serde(default, skip_serializing_if = "FeatureLevel::is_first")]
    feature_level: FeatureLevel,
    next_node_id: NodeId,
    next_group_id: GroupId,
    next_producer_id: ProducerId,
    nodes: Vec<Node>,
    removed_nodes: Vec<NodeId>,
    topics: Vec<TopicEntry>,
    #[serde(default, skip_serializing_if = "VecDeque::is_empty")]
    deleted_topics: VecDeque<TopicId>,
    partitions: Vec<Partition>,
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    named_producers: Vec<NamedProducer>,
    #[serde(default, skip_serializing_if = "super::Users::is_unused")]
    users: super::Users,
    #[serde(default, skip_serializing_if = "ProducerOwners::is_empty")]
    producer_owners: ProducerOwners,
    #[serde(default, skip_serializing_if = "Acls::is_unused")]
    acls: Acls,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    rebalance: Option<Rebalance>,
    #[serde(default, skip_serializing_if = "super::Policies::is_unused")]
    policies: super::Policies,
}

#[derive(Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
struct TopicEntry {
    id: TopicId,
    name: TopicName,
    #[serde(default, skip_serializing_if = "TopicKind::is_records")]
    kind: TopicKind,
    config: TopicConfig,
    #[serde(default, skip_serializing_if = "Properties::is_empty")]
    properties: Properties,
    #[serde(default, skip_serializing_if = "Changes::is_none")]
    changes: Changes,
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    earlier_counts: Vec<u32>,
}

impl Catalog {
    /// Encodes the whole state as a snapshot.
    pub fn encode(&self) -> Bytes {
        let topics = self.topics.values();
        to_json(&Snapshot {
            cluster: self.cluster.clone(),
            changes: self.version,
            feature_level: self.feature_level,
            next_node_id: self.next_node_id,
            next_group_id: self.next_group_id,
            next_producer_id: self.next_producer_id,
            nodes: self.nodes.values().cloned().collect(),
            removed_nodes: self.removed_nodes.iter().copied().collect(),
            topics: topics
                .map(|topic| TopicEntry {
                    id: topic.id,
                    name: topic.name.clone(),
                    kind: topic.kind,
                    config: topic.config,
                    properties: topic.properties.clone(),
                    changes: topic.changes.clone(),
                    earlier_counts: topic.earlier_counts.clone(),
                })
                .collect(),
            deleted_topics: self.deleted_topics.clone(),
            partitions: self.partitions.values().cloned().collect(),
            named_producers: self.producers.iter().cloned().collect(),
            users: self.users.clone(),
            producer_owners: self.producer_owners.clone(),
            acls: Acls::clone(&self.acls),
            rebalance: self.rebalance.clone(),
            policies: self.policies.clone(),
        })
    }

    /// Decodes a snapshot.
    ///
    /// # Errors
    /// The bytes are invalid, have an unknown version, or violate an invariant.
    pub fn decode(bytes: &[u8]) -> Result<Self, DecodeError> {
        let snapshot: Snapshot = from_json(WHAT, bytes)?;
        let mut catalog = Self {
            cluster: snapshot.cluster,
            version: snapshot.changes,
            feature_level: snapshot.feature_level,
            next_node_id: snapshot.next_node_id,
            next_group_id: snapshot.next_group_id,
            next_producer_id: snapshot.next_producer_id,
            nodes: BTreeMap::new(),
            removed_nodes: BTreeSet::new(),
            topics: BTreeMap::new(),
            topic_ids: BTreeMap::new(),
            deleted_topics: snapshot.deleted_topics,
            partitions: BTreeMap::new(),
            producers: NamedProducers::default(),
            users: snapshot.users,
            producer_owners: snapshot.producer_owners,
            acls: snapshot.acls.into(),
            rebalance: snapshot.rebalance,
            policies: snapshot.policies,
        };
        ensure(catalog.users.is_valid(), "users at revision", catalog.users.revision())?;
        for node in snapshot.nodes {
            catalog.restore_node(node)?;
        }
        for node in snapshot.removed_nodes {
            let is_new = !catalog.nodes.contains_key(&node) && catalog.removed_nodes.insert(node);
            ensure(is_new && node < catalog.next_node_id, "removed node", node)?;
        }
        for TopicEntry { id, name, kind, config, properties, changes, earlier_counts } in snapshot.topics {
            ensure(catalog.topic_ids.insert(name.clone(), id).is_none(), "topic name", &name)?;
            ensure(config.replicas > 0 && config.validate().is_ok(), "configuration of topic", &name)?;
            ensure(properties::are_valid(&properties), "properties of topic", &name)?;
            ensure(changes.is_valid(), "changes of topic", &name)?;
            let topic = Topic { id, name, kind, config, properties, changes, partitions: Vec::new(), earlier_counts };
            ensure(catalog.topics.insert(id, topic).is_none(), "topic id", id)?;
        }
        let deleted = &catalog.deleted_topics;
        let are_gone = deleted.iter().all(|id| !catalog.topics.contains_key(id));
        ensure(are_gone && deleted.len() <= DELETED_TOPICS_KEPT, "deleted topics", deleted.len())?;
        catalog.restore_partitions(snapshot.partitions)?;
        for producer in snapshot.named_producers {
            let (name, next_id) = (producer.name.clone(), catalog.next_producer_id);
            ensure(catalog.producers.restore(producer, next_id), "named producer", name)?;
        }
        for topic in catalog.topics.values() {
            ensure(!topic.partitions.is_empty(), "topic without partitions", &topic.name)?;
            ensure(topic.has_valid_counts(), "earlier partition counts of topic", &topic.name)?;
        }
        Ok(catalog)
    }

    fn restore_node(&mut self, node: Node) -> Result<(), DecodeError> {
        let id = node.id;
        ensure(id > NodeId::new(0) && id < self.next_node_id, "node id", id)?;
        ensure(self.nodes.insert(id, node).is_none(), "node id", id)
    }

    /// Each partition of a topic must be in exactly one set, and a topic's groups ascend with their first partitions.
    fn restore_partitions(&mut self, sets: Vec<Partition>) -> Result<(), DecodeError> {
        let mut members: BTreeMap<TopicId, Vec<(PartitionId, GroupId)>> = BTreeMap::new();
        let mut total = 0;
        for set in sets {
            self.check_set(&set)?;
            total += set.members().len();
            ensure(total <= PARTITIONS_MAX, "number of partitions", total)?;
            let group = set.group;
            members.entry(set.topic).or_default().extend(set.members().map(|member| (member, group)));
            ensure(self.partitions.insert(group, set).is_none(), "group id", group)?;
        }
        for topic in self.topics.values_mut() {
            let mut members = members.remove(&topic.id).unwrap_or_default();
            members.sort_unstable();
            let mut newest = GroupId::CATALOG;
            for (number, (member, group)) in (0..).zip(members) {
                let is_first = self.partitions.get(&group).is_some_and(|set| set.partition == member);
                ensure(member.get() == number && is_first == (group > newest), "partition number of group", group)?;
                newest = newest.max(group);
                topic.partitions.push(group);
            }
        }
        Ok(())
    }

    fn check_set(&self, partition: &Partition) -> Result<(), DecodeError> {
        let group = partition.group;
        ensure(group > GroupId::CATALOG && group < self.next_group_id, "group id", group)?;
        for replicas in [Some(&partition.replicas), partition.moving_to.as_ref()].into_iter().flatten() {
            let distinct: BTreeSet<_> = replicas.iter().collect();
            let are_known = replicas.iter().all(|node| self.nodes.contains_key(node));
            ensure(!replicas.is_empty() && distinct.len() == replicas.len() && are_known, "replicas of group", group)?;
        }
        let are_known = partition.abandoned.iter().all(|node| self.nodes.contains_key(node));
        let is_moving = partition.moving_to.is_some() || partition.abandoned.is_empty();
        ensure(are_known && is_moving, "abandoned replicas of group", group)?;
        let is_turned = partition.moving_to.is_some() && partition.move_id > 1;
        ensure(is_turned || !partition.first_move_turned, "first move of group", group)?;
        let Some(topic) = self.topics.get(&partition.topic) else { return ensure(false, "topic of group", group) };
        let may_share = topic.kind == TopicKind::Records && !topic.config.cleanup.compacts();
        let is_valid = partition.shared.is_none_or(|sharing| may_share && sharing.is_valid(partition.partition));
        ensure(is_valid, "shared partitions of group", group)
    }
}

fn ensure(holds: bool, field: &'static str, found: impl ToString) -> Result<(), DecodeError> {
    match holds {
        true => Ok(()),
        false => Err(DecodeError::Invalid { what: WHAT, field, found: found.to_string() }),
    }
}
