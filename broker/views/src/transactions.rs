//! Transactional ids and their transactions.

use busbar_proto::ops::{self, TransactionState};
use serde::Serialize;
use utoipa::ToSchema;

/// A transactional id, with its current or last transaction.
#[derive(Debug, Serialize, ToSchema)]
pub struct TransactionSummary {
    pub id: String,
    /// `empty`, `open`, `committing`, `aborting`, `committed` or `aborted`.
    pub state: &'static str,
    /// In decimal, because it is too large for the numbers of many JSON parsers.
    pub producer_id: String,
    pub producer_epoch: i32,
    pub shard: u32,
    pub timeout_ms: u64,
    /// Null unless a transaction is open or ending.
    #[schema(required)]
    pub age_ms: Option<u64>,
}

/// The same with those of its participants that the caller may see.
#[derive(Debug, Serialize, ToSchema)]
pub struct Transaction {
    #[serde(flatten)]
    pub summary: TransactionSummary,
    pub topics: Vec<TransactionTopic>,
    pub groups: Vec<String>,
}

#[derive(Debug, Serialize, ToSchema)]
pub struct TransactionTopic {
    pub topic: String,
    pub partitions: Vec<u32>,
}

#[derive(Debug, Serialize, ToSchema)]
pub struct AbortedTransaction {
    pub id: String,
    /// False if no transaction was open.
    pub aborted: bool,
}

impl TransactionSummary {
    pub fn of(wire: &ops::TransactionDescription) -> Self {
        Self {
            id: wire.transactional_id.clone(),
            state: match wire.state() {
                TransactionState::Empty => "empty",
                TransactionState::Open => "open",
                TransactionState::Committing => "committing",
                TransactionState::Aborting => "aborting",
                TransactionState::Committed => "committed",
                TransactionState::Aborted => "aborted",
                _ => "unknown",
            },
            producer_id: wire.producer_id.to_string(),
            producer_epoch: wire.producer_epoch,
            shard: wire.shard,
            timeout_ms: wire.timeout_ms,
            age_ms: wire.age_ms,
        }
    }
}

impl From<ops::TransactionDescription> for Transaction {
    fn from(wire: ops::TransactionDescription) -> Self {
        let summary = TransactionSummary::of(&wire);
        let topics = wire.topics.into_iter().map(|it| TransactionTopic { topic: it.topic, partitions: it.partitions });
        Self { summary, topics: topics.collect(), groups: wire.groups }
    }
}
