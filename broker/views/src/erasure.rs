//! The erasure of given records, and its receipt. No document has a key.

use busbar_client::{Admin, ClientError, Erase, TopicId};
use busbar_proto::ops;
use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

use crate::{some_unless_empty, some_unless_zero};

/// An erasure that has begun, or its preview.
#[derive(Debug, Serialize, ToSchema)]
pub struct ErasureStart {
    /// The number of its receipt; null in a dry run.
    #[schema(required)]
    pub id: Option<u64>,
    /// The named topic, and those that it owns.
    pub topics: Vec<ErasedTopic>,
    pub notes: Vec<ErasureNote>,
    /// The nodes that have not confirmed that they hide the records.
    pub unconfirmed_nodes: Vec<u64>,
}

#[derive(Debug, Serialize, ToSchema)]
pub struct ErasedTopic {
    pub name: String,
    /// What an owned topic holds, such as dead letters; null for the named topic.
    #[schema(required)]
    pub role: Option<String>,
    pub in_trash: bool,
    pub partitions: u32,
    /// For keys, null unless a preview has counted them in a key index or with a short read.
    #[schema(required)]
    pub records: Option<u64>,
    /// The tombstones that keep older values from coming back.
    pub tombstones: u64,
    /// Whether the older records of an erased record's key are erased too.
    pub erases_superseded: bool,
}

/// How far an erasure has come.
#[derive(Debug, Serialize, ToSchema)]
pub struct ErasureSummary {
    pub id: u64,
    pub topic: String,
    /// `removing`, `verifying` or `closed`.
    pub stage: String,
    /// Whether the erasure is closed, and no copy may remain in the cluster or its bucket.
    pub complete: bool,
    /// Whether the erasure can't close until someone acts on a note.
    pub needs_operator: bool,
    pub requested_ms: i64,
    #[schema(required)]
    pub closed_ms: Option<i64>,
    /// The most records that one node has removed.
    pub records: u64,
}

/// The proof of an erasure, or what is missing for it.
#[derive(Debug, Serialize, ToSchema)]
pub struct ErasureReceipt {
    #[serde(flatten)]
    pub summary: ErasureSummary,
    /// The searches for the records after their removal.
    pub scans: Vec<ErasureScan>,
    pub notes: Vec<ErasureNote>,
}

/// The search of one topic on one node, or in the bucket.
#[derive(Debug, Serialize, ToSchema)]
pub struct ErasureScan {
    /// Null for the bucket.
    #[schema(required)]
    pub node: Option<u64>,
    pub topic: String,
    pub partitions: u32,
    pub at_ms: i64,
    pub bytes: u64,
    pub matches: u64,
}

#[derive(Debug, Serialize, ToSchema)]
pub struct ErasureNote {
    /// `preview`, `waiting`, `remainder`, `other_topic`, `stays` or `out_of_reach`.
    pub kind: String,
    pub message: String,
    /// Whether this keeps the erasure from being complete.
    pub may_remain: bool,
    /// When what the note names is gone, if that is known.
    #[schema(required)]
    pub until_ms: Option<i64>,
    #[schema(required)]
    pub topic: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    #[schema(nullable = false)]
    pub range: Option<ErasedRange>,
}

/// Offsets of one partition.
#[derive(Debug, Deserialize, Serialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct ErasedRange {
    #[schema(maximum = 9_999)]
    pub partition: u32,
    pub start: u64,
    /// The offset after the last one.
    pub end: u64,
}

/// Begins an erasure, unless `records` asks for a dry run.
///
/// # Errors
/// As [`Admin::erase`].
pub async fn start(admin: &Admin, topic: TopicId, records: Erase) -> Result<ErasureStart, ClientError> {
    // The list comes first, because its failure must not hide the id of an erasure that has begun.
    let deleted = admin.restores().list_deleted().await?;
    let response = admin.erase_by_id(topic, records).await?;

    let mut notes: Vec<ErasureNote> = response.notes.into_iter().map(ErasureNote::from).collect();
    if let Some(named) = response.topics.first() {
        notes.extend(namesakes(&named.name, topic, &deleted));
    }
    Ok(ErasureStart {
        id: some_unless_zero(response.id),
        topics: response.topics.into_iter().map(ErasedTopic::from).collect(),
        notes,
        unconfirmed_nodes: response.unconfirmed_nodes,
    })
}

/// A note on each other deleted topic of this name, which a user would take to be covered.
fn namesakes(name: &str, id: TopicId, deleted: &[ops::DeletedTopic]) -> Vec<ErasureNote> {
    let id = id.to_string();
    let others = deleted.iter().filter(|other| other.name == name && other.id != id);
    let note = |other: &ops::DeletedTopic| ErasureNote {
        kind: "other_topic".to_owned(),
        message: format!("a deleted topic was also named {name}; to erase there, name it by its id {}", other.id),
        may_remain: false,
        until_ms: Some(other.expires_at_ms),
        topic: Some(other.name.clone()),
        range: None,
    };
    others.map(note).collect()
}

impl From<ops::ErasedTopic> for ErasedTopic {
    fn from(topic: ops::ErasedTopic) -> Self {
        Self {
            name: topic.name,
            role: some_unless_empty(topic.role),
            in_trash: topic.is_in_trash,
            partitions: topic.partitions,
            records: topic.records,
            tombstones: topic.tombstones,
            erases_superseded: topic.erases_superseded,
        }
    }
}

impl From<&ops::ErasureReceipt> for ErasureSummary {
    fn from(receipt: &ops::ErasureReceipt) -> Self {
        Self {
            id: receipt.id,
            topic: receipt.topic.clone(),
            stage: receipt.stage.clone(),
            complete: receipt.is_complete,
            needs_operator: receipt.needs_operator,
            requested_ms: receipt.requested_ms,
            closed_ms: receipt.closed_ms,
            records: receipt.records,
        }
    }
}

impl From<ops::ErasureReceipt> for ErasureReceipt {
    fn from(receipt: ops::ErasureReceipt) -> Self {
        Self {
            summary: ErasureSummary::from(&receipt),
            scans: receipt.scans.into_iter().map(ErasureScan::from).collect(),
            notes: receipt.notes.into_iter().map(ErasureNote::from).collect(),
        }
    }
}

impl From<ops::ErasureScan> for ErasureScan {
    fn from(scan: ops::ErasureScan) -> Self {
        Self {
            node: scan.node,
            topic: scan.topic,
            partitions: scan.partitions,
            at_ms: scan.at_ms,
            bytes: scan.bytes,
            matches: scan.matches,
        }
    }
}

impl From<ops::ErasureNote> for ErasureNote {
    fn from(note: ops::ErasureNote) -> Self {
        Self {
            kind: note.kind,
            message: note.message,
            may_remain: note.may_remain,
            until_ms: note.until_ms,
            topic: some_unless_empty(note.topic),
            range: note.range.map(|it| ErasedRange { partition: it.partition, start: it.start, end: it.end }),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_another_deleted_topic_of_the_name_gets_a_note() {
        let id = |byte| TopicId::from_bytes([byte; 16]);
        let deleted = [("orders", 1), ("orders", 2), ("other", 3)].map(|(name, byte)| {
            let mut topic = ops::DeletedTopic::default();
            topic.name = name.to_owned();
            topic.id = id(byte).to_string();
            topic
        });

        let notes = namesakes("orders", id(1), &deleted);

        assert_eq!(notes.len(), 1, "{notes:?}");
        assert!(notes[0].message.ends_with(&id(2).to_string()), "{notes:?}");
    }
}
