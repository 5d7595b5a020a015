//! The last surveyed backlogs of the groups that this node coordinates, for metrics that must not wait for a peer.
//!
//! Only partitions in which a group has scheduled records are here. The others need no survey, and are always current.

use std::{
    collections::BTreeMap,
    time::{Duration, Instant},
};

use busbar_machine::group::PartitionKey;
use busbar_proto::GroupName;
use parking_lot::Mutex;

use super::unfinished::Backlog;

/// How long a backlog stands in while its partition's leader does not answer.
const AGE_MAX: Duration = Duration::from_secs(15);

type Backlogs = BTreeMap<GroupName, BTreeMap<PartitionKey, (Instant, Backlog)>>;

/// The backlogs of all groups.
#[derive(Default)]
pub struct SurveyedBacklogs(Mutex<Backlogs>);

impl SurveyedBacklogs {
    pub(crate) fn get(&self, group: &GroupName, key: PartitionKey, now: Instant) -> Option<Backlog> {
        let backlogs = self.0.lock();
        let (surveyed_at, backlog) = backlogs.get(group)?.get(&key)?;
        (now.saturating_duration_since(*surveyed_at) < AGE_MAX).then(|| backlog.clone())
    }

    /// Replaces all backlogs by those of a round. `None` stands for a leader that has not answered.
    pub(crate) fn replace(&self, round: Vec<(GroupName, PartitionKey, Option<Backlog>)>, now: Instant) {
        let mut backlogs = self.0.lock();
        let mut earlier = std::mem::take(&mut *backlogs);
        for (group, key, backlog) in round {
            let kept = match backlog {
                Some(backlog) => backlog.has_scheduled_records().then_some((now, backlog)),
                None => earlier.get_mut(&group).and_then(|partitions| partitions.remove(&key)),
            };
            if let Some(kept) = kept {
                backlogs.entry(group).or_default().insert(key, kept);
            }
        }
    }
}
