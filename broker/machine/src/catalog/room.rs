//! How full the catalog's tables are, and the commands that free their room. Those need feature level 11.

use std::sync::Arc;

use busbar_proto::{ProducerId, limits};
use serde::{Deserialize, Serialize};

use super::{Applied, Catalog, NODES_MAX, Outcome, PARTITIONS_MAX, QueueTexts, USERS_MAX};
use crate::capacity::Usage;

/// Tells the catalog what is still in use, and what is not. Each may be repeated or late.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case", deny_unknown_fields)]
pub enum SweepCommand {
    /// These named producers have written, so their names do not expire.
    KeepNames {
        /// The producers.
        ids: Vec<ProducerId>,
        /// Now, in milliseconds since the Unix epoch.
        now_ms: i64,
    },
    /// Forgets [`Producers::surplus`](super::Producers::surplus).
    ForgetNames {
        /// A name that was last used before this has expired.
        before_ms: i64,
    },
    /// Removes a queue's settings, unless they have changed.
    ForgetSettings {
        /// The queue.
        group: String,
        /// The settings that the proposer has seen.
        expected: QueueTexts,
    },
}

impl Catalog {
    /// How full its tables are.
    pub fn usage(&self, now_ms: i64) -> Vec<Usage> {
        let mut all = vec![
            Usage { table: "nodes", used: self.nodes.iter().len(), limit: NODES_MAX },
            Usage { table: "topics", used: self.topics.count(), limit: limits::TOPICS_MAX },
            Usage { table: "partitions", used: self.topics.partition_count(), limit: PARTITIONS_MAX },
            Usage { table: "deleted_topics", used: self.deleted_topics.versions.len(), limit: limits::TOPICS_MAX },
            Usage { table: "users", used: self.users.iter().count(), limit: USERS_MAX },
            self.topics.property_usage(),
            self.producers.usage(now_ms),
            self.entity_configs.usage(),
        ];
        all.extend(self.acls.usage());
        all.extend(self.policies.usage());
        all
    }

    pub(super) fn sweep(&mut self, command: SweepCommand) -> Applied {
        let is_changed = match command {
            SweepCommand::KeepNames { ids, now_ms } => self.producers.keep(&ids, now_ms),
            SweepCommand::ForgetNames { before_ms } => self.producers.forget_surplus(before_ms),
            SweepCommand::ForgetSettings { group, expected } => {
                Arc::make_mut(&mut self.entity_configs).forget_queue(&group, &expected)
            }
        };
        Applied::changed_if(is_changed, Outcome::Recorded)
    }
}
