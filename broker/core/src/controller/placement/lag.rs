//! What a leader may conclude from a follower's replication lag.

use std::collections::BTreeMap;

use busbar_proto::{GroupId, LogIndex};

use crate::{cluster::leaders::REPORT_TIMEOUT, raft::Lag};

/// A replica may become the leader only if it is at most this many entries behind.
const LAG_MAX: u64 = 64;

/// Whether the replica has responded recently. A live node is not enough: it may have thousands of other replicas to
/// open first, or fail to open this one.
pub(crate) fn is_responsive(lag: &Lag) -> bool {
    lag.since_response.is_some_and(|since_response| since_response <= REPORT_TIMEOUT)
}

/// Whether a replica is caught up enough to lead.
pub(crate) fn can_lead(lag: &Lag) -> bool {
    lag.matched.is_some() && lag.entries <= LAG_MAX && is_responsive(lag)
}

/// Whether a replica may become a voter: it has the log up to `end` and responds.
pub(crate) fn can_vote(lag: &Lag, end: Option<LogIndex>) -> bool {
    lag.matched >= end && is_responsive(lag)
}

/// The log index that each group's preferred replica must reach before it leads.
///
/// A small lag is not enough. After a restart, the leader searches the replica's log for several round trips before it
/// sends the missing entries, and a transfer would pause publishes for that time too.
#[derive(Default)]
pub(super) struct CatchUps(BTreeMap<GroupId, u64>);

impl CatchUps {
    /// Whether the replica has all entries that the log had at the first check. A success ends the group's catch-up.
    pub(super) fn check(&mut self, group: GroupId, lag: &Lag) -> bool {
        let matched = lag.matched.map_or(0, |index| index.get());
        let goal = *self.0.entry(group).or_insert(matched + lag.entries);

        let has_caught_up = lag.entries == 0 || matched >= goal;
        if has_caught_up {
            self.0.remove(&group);
        }
        has_caught_up
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use busbar_proto::NodeId;

    use super::*;

    #[test]
    fn a_replica_catches_up_with_the_log_end_of_the_first_check() {
        let mut catch_ups = CatchUps::default();
        for (index, entries, expected) in [(10, 5, false), (14, 3, false), (15, 4, true), (19, 1, false), (19, 0, true)]
        {
            let lag = Lag { node: NodeId::new(4), matched: Some(LogIndex::new(index)), entries, since_response: None };
            assert_eq!(catch_ups.check(GroupId::new(7), &lag), expected, "at {index}, {entries} behind");
        }
    }

    /// openraft treats a learner that is less than 5,000 entries behind as caught up. In a shorter log that is any
    /// learner.
    #[test]
    fn an_empty_or_unresponsive_replica_neither_votes_nor_leads() {
        let end = Some(LogIndex::new(20));
        for (matched, entries, since_response_ms, votes, leads, what) in [
            (Some(20), 0, Some(100), true, true, "has everything"),
            (Some(22), 3, Some(100), true, true, "lacks only newer entries"),
            (Some(19), 1, Some(100), false, true, "is a moment behind"),
            (Some(20), 900, Some(100), true, false, "lags behind a burst"),
            (Some(20), 0, Some(60_000), false, false, "is lost"),
            (None, 21, Some(100), false, false, "is new, and the whole log is shorter than the allowed lag"),
            (None, 21, None, false, false, "is not open yet, on a live node"),
        ] {
            let since_response = since_response_ms.map(Duration::from_millis);
            let lag = Lag { node: NodeId::new(4), matched: matched.map(LogIndex::new), entries, since_response };
            assert_eq!((can_vote(&lag, end), can_lead(&lag)), (votes, leads), "a replica that {what}");
        }
    }
}
