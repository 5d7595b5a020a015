//! Tells whether a queue has lost records to a trim or retention during a run. The partitions' leaders pass such records,
//! so no worker sees them.
//!
//! The queue's count of dropped records won't do, because it includes those that expired or were given up.

use std::collections::BTreeMap;

use anyhow::Context as _;
use busbar_client::{
    Client, Reason, Staleness,
    internal::queue_state::{Removed, SavedQueue},
};
use busbar_proto::{Offset, TopicId};

/// What a queue has lost so far, by topic and partition, with the topic's name. A rename keeps the id.
pub(super) struct QueueLosses(BTreeMap<(TopicId, u32), (String, Removed)>);

impl QueueLosses {
    pub(super) async fn read(client: &Client, queue: &str) -> anyhow::Result<Self> {
        let partitions = match Staleness::allow(client.admin().describe_group(queue)).await {
            Err(error) if error.reason() == Some(Reason::UnknownGroup) => Vec::new(),
            described => described.context("can't tell whether the queue has lost records")?.partitions,
        };

        let mut losses = BTreeMap::new();
        for partition in partitions {
            let Some(committed) = partition.committed else { continue };
            let id =
                TopicId::from_slice(&partition.topic_id).context("the queue's description has an invalid topic id")?;
            if SavedQueue::is_version_5(&committed.state) {
                let saved = SavedQueue::decode(Offset::new(committed.offset), &committed.state, 0);
                let saved = saved.context("can't decode the queue's state")?;
                losses.insert((id, partition.partition), (partition.topic, saved.removed));
            } else if let Some(loss) = &partition.loss {
                // A large description has only the end of the losses.
                let removed = Removed::of_group(loss);
                losses.insert((id, partition.partition), (partition.topic, removed));
            }
        }
        Ok(Self(losses))
    }

    /// Fails if the queue has lost more since, because a script would take the run for complete.
    pub(super) async fn require_no_more(&self, client: &Client, queue: &str) -> anyhow::Result<()> {
        let none = Removed::default();
        let current = Self::read(client, queue).await?;
        for (key, (topic, now)) in &current.0 {
            let before = self.0.get(key).map_or(&none, |(_, removed)| removed);
            // Either description may have only the end of the losses.
            let known_end = if now.exact.count() == 0 { before.exact.end() } else { Offset::ZERO };
            let has_grown = now.inexact_end > before.inexact_end.max(known_end)
                || now.exact.without(&before.exact).end() > before.inexact_end;
            let partition = key.1;
            anyhow::ensure!(
                !has_grown,
                "a trim or retention removed records of {topic}/{partition} before the queue had finished them; the \
                 queue has gone on behind them, and --skip-removed accepts that"
            );
        }
        Ok(())
    }
}
