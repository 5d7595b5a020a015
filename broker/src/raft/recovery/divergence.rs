//! A replica that holds more than its leader, in a group that acknowledges from memory. When a majority loses power, what
//! it acknowledged a moment before can be gone, and its next leader has other entries there. A replica that was spared
//! still has the old ones, as committed. openraft takes what is committed for the same everywhere: such a replica would
//! acknowledge the leader's entries without looking at them, keep its own, and count for a majority that does not exist.
//!
//! So whatever a leader sends is compared with what is committed here. Where they differ, the replica takes nothing more
//! and is opened again ([`super::fatal`]). From then on only what lies in segments counts as committed, and raft replaces
//! the rest.
//!
//! Segments are never cut. A replica that has the old entries there is removed with all that it has, and copied anew; once its
//! leader has agreed on something with a majority, so that the others can do without this one.

use std::sync::atomic::{AtomicBool, Ordering};

use busbar_storage::GroupLog;
use openraft::{async_runtime::watch::WatchReceiver as _, raft::AppendEntriesRequest};

use crate::raft::{
    adapter::convert,
    pulse::Pulse,
    types::{LogId, TypeConfig},
};

/// What is told of such a replica.
pub(crate) const WHY: &str = "its leader has other entries in the place of some that are committed here: a majority of the \
                              replicas has lost what it held in memory. What only this one has is given up";

/// See the module.
pub(crate) struct Overruled {
    /// `None` where nothing that is committed can be lost, and nothing is compared.
    log: Option<GroupLog>,
    found: AtomicBool,
    /// Found in segments.
    is_rooted: AtomicBool,
}

/// An entry that a leader names of those that are committed here.
pub(crate) struct Named {
    id: LogId,
    /// The leader has agreed on something of its own with a majority.
    by_majority: bool,
}

impl Overruled {
    /// Not so far.
    pub(crate) fn new(log: Option<GroupLog>) -> Self {
        Self { log, found: AtomicBool::new(false), is_rooted: AtomicBool::new(false) }
    }
}

impl Pulse {
    /// Whether a leader has other entries than are committed here.
    pub(crate) fn is_overruled(&self) -> bool {
        self.overruled().found.load(Ordering::Acquire)
    }

    /// Whether it has them in segments, too, and the group can do without it.
    pub(crate) fn is_rooted(&self) -> bool {
        self.overruled().is_rooted.load(Ordering::Acquire)
    }

    /// How far the log is committed, if that can be lost elsewhere.
    fn doubtful(&self) -> Option<LogId> {
        self.overruled().log.as_ref()?;
        self.raft().data_metrics().borrow_watched().local_committed
    }

    /// A leader has another entry than this one.
    fn overrule(&self, named: &Named) {
        let Overruled { log, found, is_rooted } = self.overruled();
        let rooted_to = log.as_ref().and_then(GroupLog::read_committed).map(|at| at.index);
        is_rooted.store(named.by_majority && rooted_to >= Some(named.id.index()), Ordering::Release);
        found.store(true, Ordering::Release);
    }

    /// The last entry that a request names of those that are committed here: where that one is the same, all before it are.
    pub(crate) fn named_of_committed(&self, request: &AppendEntriesRequest<TypeConfig>) -> Option<Named> {
        let committed = self.doubtful()?;
        let reign = convert::vote_to_log(&request.vote).term;
        // A leader from before that entry has other ones with good reason: openraft tells it that it leads no more.
        if reign < convert::position(&committed).term {
            return None;
        }
        let named = request.prev_log_id.into_iter().chain(request.entries.iter().map(|entry| entry.log_id));
        let id = named.take_while(|id| id.index() <= committed.index()).last()?;
        let by_majority = request.leader_commit.is_some_and(|at| convert::position(&at).term == reign);
        Some(Named { id, by_majority })
    }

    /// Whether that entry is the one that is committed here.
    pub(crate) async fn agrees_on(&self, named: Option<Named>) -> bool {
        let (Some(named), Some(log)) = (named, &self.overruled().log) else { return true };
        // What is purged, or can't be read, lies so far back that nobody has lost it.
        let own = log.term_of(named.id.index()).await;
        let agrees = own.map_or(true, |term| term == convert::position(&named.id).term);
        if !agrees {
            self.overrule(&named);
        }
        agrees
    }

    /// Whether a leader's checkpoint ends before what is committed here, in another history. To openraft that can't be.
    pub(crate) fn is_overruled_by(&self, checkpoint: &LogId) -> bool {
        let is_other = |committed: LogId| checkpoint.index() <= committed.index() && *checkpoint > committed;
        let overrules = self.doubtful().is_some_and(is_other);
        if overrules {
            self.overrule(&Named { id: *checkpoint, by_majority: true });
        }
        overrules
    }
}
