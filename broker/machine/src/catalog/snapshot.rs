//! The catalog's encoding: JSON in a versioned envelope.
//!
//! ```text
//! {"version":1,"body":{...}}
//! ```
//! Invariant: a decoded catalog satisfies every catalog invariant and encodes to the same bytes.

use std::collections::{BTreeMap, VecDeque};

use busbar_proto::{GroupId, NodeId, ProducerId, TopicId};
use bytes::Bytes;
use serde::{Deserialize, Serialize, de::DeserializeOwned};

use super::{
    Acls, BucketState, Catalog, Companions, DeletedTopics, EntityConfigs, Erasures, FeatureLevel, Identity, Lineages,
    NamedProducer, Node, Nodes, Owners, Ownership, PlacedSet, Placement, Policies, Producers, Rebalance,
    RestorableTopic, Restores, Topic, Topics, Trashed, Users,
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
    topics: Vec<Topic>,
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    trash: Vec<Trashed>,
    #[serde(default, skip_serializing_if = "VecDeque::is_empty")]
    deleted_topics: VecDeque<TopicId>,
    partitions: Vec<PlacedSet>,
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    named_producers: Vec<NamedProducer>,
    #[serde(default, skip_serializing_if = "Users::is_unused")]
    users: Users,
    #[serde(default, skip_serializing_if = "Owners::is_empty")]
    producer_owners: Owners,
    #[serde(default, skip_serializing_if = "Acls::is_unused")]
    acls: Acls,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    rebalance: Option<Rebalance>,
    #[serde(default, skip_serializing_if = "Policies::is_unused")]
    policies: Policies,
    #[serde(default, skip_serializing_if = "EntityConfigs::is_unused")]
    entity_configs: EntityConfigs,
    #[serde(default, skip_serializing_if = "Restores::is_unused")]
    restores: Restores,
    #[serde(default, skip_serializing_if = "Companions::is_unused")]
    companions: Companions,
    #[serde(default, skip_serializing_if = "Ownership::is_unused")]
    ownership: Ownership,
    #[serde(default, skip_serializing_if = "Lineages::is_empty")]
    lineages: Lineages,
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    deleted_remote_topics: BTreeMap<TopicId, u64>,
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    restorable_topics: BTreeMap<TopicId, RestorableTopic>,
    #[serde(default, skip_serializing_if = "BucketState::is_unused")]
    bucket: BucketState,
    #[serde(default, skip_serializing_if = "Erasures::is_unused")]
    erasures: Erasures,
}

impl Catalog {
    /// Encodes the whole state as a snapshot.
    pub fn encode(&self) -> Bytes {
        self.encode_with(self.bucket.clone())
    }

    /// Encodes the state for a backup. That lacks the [`BucketState`], which each backup changes.
    pub fn encode_backup(&self) -> Bytes {
        self.encode_with(BucketState::default())
    }

    fn encode_with(&self, bucket: BucketState) -> Bytes {
        let (next_node_id, nodes, removed_nodes) = self.nodes.stored();
        let (topics, deleted_topics) = self.topics.stored();
        let (next_group_id, partitions, rebalance) = self.placement.stored();
        let (next_producer_id, named_producers, producer_owners) = self.producers.stored();
        to_json(&Snapshot {
            cluster: self.cluster.clone(),
            changes: self.version,
            feature_level: self.feature_level,
            next_node_id,
            next_group_id,
            next_producer_id,
            nodes,
            removed_nodes,
            topics,
            trash: self.topics.trash().values().cloned().collect(),
            deleted_topics,
            partitions,
            named_producers,
            users: self.users.clone(),
            producer_owners,
            acls: Acls::clone(&self.acls),
            rebalance,
            policies: self.policies.clone(),
            entity_configs: EntityConfigs::clone(&self.entity_configs),
            restores: self.restores.clone(),
            companions: self.topics.companions.clone(),
            ownership: self.topics.stored_ownership(),
            lineages: self.lineages.clone(),
            deleted_remote_topics: self.deleted_topics.versions.clone(),
            restorable_topics: self.deleted_topics.restorable.clone(),
            bucket,
            erasures: self.erasures.clone(),
        })
    }

    /// Decodes a snapshot.
    ///
    /// # Errors
    /// The bytes are invalid, have an unknown version, or violate an invariant.
    pub fn decode(bytes: &[u8]) -> Result<Self, DecodeError> {
        let stored: Snapshot = from_json(WHAT, bytes)?;
        ensure(stored.users.is_valid(), "users at revision", stored.users.revision())?;
        ensure(stored.entity_configs.is_valid(), "entity configs", "out of order, or empty")?;
        ensure(stored.erasures.is_valid(), "erasures at version", stored.erasures.version())?;

        let nodes = Nodes::restore(stored.next_node_id, stored.nodes, stored.removed_nodes)?;
        let mut topics = Topics::restore(stored.topics, stored.trash, stored.deleted_topics)?;
        topics.companions = stored.companions;
        if stored.feature_level >= FeatureLevel::V15 {
            topics.store_ownership(stored.ownership);
        }
        stored.partitions.iter().try_for_each(|set| set.check_restored(&nodes, &topics, stored.feature_level))?;

        let placement = Placement::restore(stored.next_group_id, stored.partitions, stored.rebalance)?;
        topics.restore_partitions(placement.sets())?;
        ensure(stored.restores.is_valid(&topics), "restores", "they contradict the topics")?;

        let are_gone = stored.deleted_remote_topics.keys().all(|id| topics.by_id(*id).is_none());
        ensure(are_gone, "deleted topics", "one exists")?;
        Ok(Self {
            cluster: stored.cluster,
            version: stored.changes,
            feature_level: stored.feature_level,
            nodes,
            topics,
            placement,
            producers: Producers::restore(stored.next_producer_id, stored.named_producers, stored.producer_owners)?,
            users: stored.users,
            acls: stored.acls.into(),
            policies: stored.policies,
            entity_configs: stored.entity_configs.into(),
            restores: stored.restores,
            lineages: stored.lineages,
            deleted_topics: DeletedTopics {
                versions: stored.deleted_remote_topics,
                restorable: stored.restorable_topics,
            },
            bucket: stored.bucket,
            erasures: stored.erasures,
        })
    }
}

/// Checks an invariant of a snapshot.
pub(super) fn ensure(holds: bool, field: &'static str, found: impl ToString) -> Result<(), DecodeError> {
    if holds { Ok(()) } else { Err(DecodeError::Invalid { what: WHAT, field, found: found.to_string() }) }
}
