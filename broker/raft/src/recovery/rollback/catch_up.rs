//! Brings one replica back into its group after a rollback. Until then the replica is in doubt.
//!
//! The replica first *surveys* the other voters for their terms and log ends. Each vote that the replica has forgotten
//! is known to the candidate, and each entry that it acknowledged is known to the leader. So the highest term and the
//! longest log bound what was lost. The replica adopts that term, and that log's end becomes its *vote floor*: as with
//! a replica tombstone, candidates with a shorter log are refused.
//!
//! A replica with the longest log has reached its floor at once. So a group whose replicas were all restored elects
//! the best of them.
//!
//! Invariant: a replica that is surveying sends no vote and no acknowledgement. In the time that it has forgotten, the
//! replica may have helped to depose the leader that now asks.

use std::{collections::BTreeSet, sync::Arc, time::Duration};

use busbar_env::clock::timer_now;
use busbar_peer::{self as wire, frame::Body};
use busbar_proto::{GroupId, NodeId};
use busbar_storage::{GroupLog, Position, Vote};
use futures::future::join_all;

use super::{Phase, Rollback, state::LogEnd};
use crate::{
    adapter::convert,
    core_handle::CoreHandle,
    network::{Links, append_stream::Request, link::Lane},
    workarounds,
};

/// How long to wait for a voter's response, or for the log to become durable, in one step.
const STEP_TIMEOUT: Duration = Duration::from_secs(1);
/// How long the node waits for silent voters while leaders reach it. After that it relies on the leader, so that a
/// group with one restored and one failed node can continue.
const SILENT_VOTER_WAIT: Duration = Duration::from_secs(4);

/// One replica's recovery from a rollback.
pub(crate) struct CatchUp {
    group: GroupId,
    core: Arc<CoreHandle>,
    log: GroupLog,
    rollback: Arc<Rollback>,
    /// The group acknowledges from memory, so any power loss can take acknowledged entries.
    is_lazy: bool,
}

/// Returns whether a replica that is about to start is in doubt. An empty log can put the replica in doubt, see
/// `State::record_empty_replica`.
pub(crate) fn prepare(rollback: &Rollback, group: GroupId, log: &GroupLog) -> bool {
    if log.state().last.is_none() && rollback.update(|state| state.record_empty_replica(group)) {
        rollback.must_save.notify_one();
    }
    rollback.phase(group) != Phase::Current
}

impl CatchUp {
    pub(crate) fn new(core: Arc<CoreHandle>, log: GroupLog, rollback: Arc<Rollback>, is_lazy: bool) -> Self {
        Self { group: GroupId::new(log.id().0), core, log, rollback, is_lazy }
    }

    pub(crate) fn phase(&self) -> Phase {
        self.rollback.phase(self.group)
    }

    /// Returns whether the replica may handle a leader's request. Detects a rollback if the leader has an
    /// acknowledgement for an entry that is not here.
    pub(crate) async fn admits(&self, request: &Request) -> bool {
        let leader = convert::vote_to_log(&request.append.vote);
        let acknowledged = request.start.and_then(|start| start.acknowledged).map(position);
        if acknowledged.is_some()
            && self.phase() == Phase::Current
            && Box::pin(self.has_lost(acknowledged, leader.term)).await
        {
            self.record_rollback(NodeId::new(leader.node));
        }

        // The core refuses a leader that it knows to be deposed.
        if self.phase() != Phase::Surveying || leader.term < self.term() {
            return true;
        }

        self.remember_leader(request, leader.term);
        false
    }

    /// Puts all replicas of the node in doubt, unless another task has just done that.
    fn record_rollback(&self, leader: NodeId) {
        let is_recorded = self.rollback.update(|state| {
            if state.phase(self.group) != Phase::Current {
                return false;
            }
            let unknown_counter = 0;
            state.record_rollback(unknown_counter)
        });
        if is_recorded {
            self.rollback.announce(leader, "has an acknowledgement for entries that are not here");
        }
    }

    /// Keeps the leader's term and log end from a refused request, for the survey.
    fn remember_leader(&self, request: &Request, term: u64) {
        // The leader's log reaches at least the newest position that any part of the request names.
        let append = &request.append;
        let last_entry = append.entries.last().map(|entry| entry.log_id);
        let last_in_append = last_entry.max(append.prev_log_id).max(append.leader_commit);
        let last_at_stream_start = request.start.and_then(|start| start.leader_last).map(position);
        let last = last_at_stream_start.max(last_in_append.as_ref().map(convert::position));

        let mut state = self.rollback.state.lock();
        state.first_leader_at.get_or_insert_with(timer_now);
        let known = state.leaders.entry(self.group).or_insert(LogEnd { term, last });
        known.term = known.term.max(term);
        known.last = known.last.max(last);
    }

    fn term(&self) -> u64 {
        self.log.read_vote().map_or(0, |vote| vote.term)
    }

    /// Whether this replica has lost the entry `acknowledged`, for which the leader of `leader_term` has its
    /// acknowledgement.
    async fn has_lost(&self, acknowledged: Option<Position>, leader_term: u64) -> bool {
        if self.is_lazy || self.log.state().last >= acknowledged || self.log.replica_tombstone() >= acknowledged {
            return false;
        }
        // The core is ahead of the log while it installs a checkpoint. A later leader may have truncated the log.
        let asked = self.core.raft().with_raft_state(|state| (state.log_ids.last().copied(), *state.vote_ref()));
        asked.await.is_ok_and(|(last, vote)| {
            last.as_ref().map(convert::position) < acknowledged && convert::vote_to_log(&vote).term <= leader_term
        })
    }

    /// Takes the next step, if it is possible now. `others` are the other nodes that may vote in the group. Returns
    /// the new phase if there is one. Cancel safe.
    pub(crate) async fn advance(&self, others: &BTreeSet<NodeId>, links: &Links) -> Option<Phase> {
        let epoch = self.rollback.epoch();
        let next = match self.phase() {
            Phase::Current => return None,
            Phase::Surveying if self.core.is_leader() && !others.is_empty() => {
                workarounds::step_down(&self.core).await;
                return None;
            }
            Phase::Surveying => Phase::CatchingUp(self.survey(others, links).await?),
            Phase::CatchingUp(floor) => self.has_reached(floor).await.then_some(Phase::Current)?,
        };

        self.rollback.update(|state| state.set_phase(epoch, self.group, next)).then_some(next)
    }

    /// Adopts the group's highest term, and returns the end of the longest log, or `Some(None)` if all logs are empty.
    /// Returns `None` if the survey must be repeated.
    async fn survey(&self, others: &BTreeSet<NodeId>, links: &Links) -> Option<Option<Position>> {
        let responses = join_all(others.iter().map(|voter| self.ask(*voter, links))).await;
        let (leader, has_waited) = {
            let state = self.rollback.state.lock();
            let has_waited = state.first_leader_at.is_some_and(|at| at.elapsed() >= SILENT_VOTER_WAIT);
            (state.leaders.get(&self.group).copied(), has_waited)
        };

        let LogEnd { term, last } = bound(&responses, leader, has_waited)?;
        workarounds::raise_term(&self.core, term).await.then_some(last)
    }

    /// A voter's term and log end. It tells both when it refuses a pre-vote.
    async fn ask(&self, voter: NodeId, links: &Links) -> Option<LogEnd> {
        let probe = workarounds::leader_probe(&self.core.vote(), NodeId::new(self.core.id()));
        let response = links.get(voter, Lane::Control).call(self.group, Body::Vote(probe), STEP_TIMEOUT).await;
        let Ok(Body::VoteReply(reply)) = response else { return None };
        let Vote { term, committed, .. } = convert::vote_to_log(&convert::vote_from_wire(reply.vote).ok()?);
        // A voter that is waiting for its leader to wake omits its log end.
        (reply.last.is_some() || !committed).then(|| LogEnd { term, last: reply.last.map(position) })
    }

    async fn has_reached(&self, floor: Option<Position>) -> bool {
        let state = self.log.state();
        let Some(last) = state.last else { return floor.is_none() };
        let durable = tokio::time::timeout(STEP_TIMEOUT, self.log.wait_durable(last.index));
        Some(last) >= floor && matches!(durable.await, Ok(Ok(())))
    }
}

fn position(id: wire::LogId) -> Position {
    Position { term: id.term, index: id.index }
}

/// The highest term and the longest log of a group, if the responses of the other voters are enough to know them.
fn bound(responses: &[Option<LogEnd>], leader: Option<LogEnd>, has_waited: bool) -> Option<LogEnd> {
    let known = || responses.iter().flatten().chain(&leader);
    let term = known().map(|log| log.term).max().unwrap_or(0);
    let relies_on_leader = has_waited && leader.is_some_and(|leader| leader.term == term);
    let is_enough = responses.iter().all(Option::is_some) || relies_on_leader;
    is_enough.then(|| LogEnd { term, last: known().filter_map(|log| log.last).max() })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_survey_needs_all_voters_or_a_leader_that_none_has_replaced() {
        let log = |term, index| Some(LogEnd { term, last: Some(Position { term: 2, index }) });
        for (responses, leader, has_waited, want, what) in [
            ([log(2, 9), log(3, 5)], None, false, log(3, 9), "all voters respond"),
            ([log(2, 5), None], None, true, None, "the silent voter may have the only copy"),
            ([log(2, 5), None], log(2, 9), false, None, "the silent voter may have replaced the leader"),
            ([log(2, 5), None], log(2, 9), true, log(2, 9), "the voter stays silent"),
            ([log(3, 5), None], log(2, 9), true, None, "the leader is deposed"),
        ] {
            assert_eq!(bound(&responses, leader, has_waited), want, "{what}");
        }
        assert_eq!(bound(&[], None, false), Some(LogEnd { term: 0, last: None }), "the only replica");
    }
}
