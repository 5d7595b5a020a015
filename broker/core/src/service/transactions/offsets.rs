//! Makes a consumer group a participant, before it stages a transaction's offsets.
//!
//! Staged offsets take effect when the transaction's commit marker reaches the group's shard.

use std::sync::Arc;

use busbar_machine::{
    group::Staging,
    transaction::{Enlist, Participant, Producer, TransactionalId},
};
use busbar_proto::{GroupName, Refusal};

use crate::{cluster::LocalNode, controller::transactions, groups::Shard};

/// The transaction in which offsets are committed.
#[derive(Clone, Debug)]
pub struct InTransaction {
    pub id: TransactionalId,
    pub producer: Producer,
    /// Whether to add the group. Otherwise the client must have added it.
    pub adds: bool,
}

impl InTransaction {
    /// Asks the transaction's coordinator to add or confirm the group. `shard` is the group's. The result has the
    /// number of markers that the shard had applied before the question, so that the shard can detect a marker in
    /// between.
    ///
    /// Offsets that were staged after their transaction's marker would wait for a marker that has passed. `ended` is
    /// the highest serial (a transaction's number) among the shard's markers. The coordinator may confirm a later
    /// transaction without writing to its log.
    pub(crate) async fn enlist(
        self,
        node: &Arc<LocalNode>,
        shard: &Shard,
        group: &GroupName,
    ) -> Result<Staging, Refusal> {
        let Self { id, producer, adds } = self;
        let (asked_at, ended) = {
            let machine = shard.read();
            (machine.markers().count, machine.markers().serial_max)
        };

        let participants = [Participant::Group(group.clone())].into();
        let transaction = transactions::enlist(node, Enlist { id, producer, participants, adds, ended }).await?;

        // The transaction's marker can overtake the offsets here. Tests widen that window.
        if let Some(time) = busbar_planted::stall() {
            tokio::time::sleep(time).await;
        }
        Ok(Staging { transaction, asked_at })
    }
}
