//! Keeps a delayed request from ending the next transaction, for clients whose transactions share an epoch.
//!
//! A client that abandons a connection repeats its request on a new one, and begins its next transaction there. So a
//! connection may end only a transaction that began before its handshake, or that it has added a participant to.

use std::collections::BTreeMap;

use busbar_machine::transaction::{TransactionRef, TransactionSerial};
use busbar_proto::PartitionId;

/// For each shard, the newest transaction that is known to have begun before a connection's next request was sent.
#[derive(Clone, Debug, Default)]
pub struct SerialsSeen(BTreeMap<PartitionId, TransactionSerial>);

impl SerialsSeen {
    pub fn note(&mut self, transaction: TransactionRef) {
        if transaction.serial > self.of(transaction.shard) {
            self.0.insert(transaction.shard, transaction.serial);
        }
    }

    pub(super) fn of(&self, shard: PartitionId) -> TransactionSerial {
        self.0.get(&shard).copied().unwrap_or_default()
    }
}
