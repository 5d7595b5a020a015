//! Whether a group's raft core ticks. A group in which nothing happens sleeps: no ticks, no heartbeats, no elections; its
//! members' nodes are watched instead ([`super::failover::liveness`]). Owns falling asleep and waking of one replica. Nor does one tick
//! whose members are in contact, see [`super::hibernation::tick_suppression`].
//!
//! ```text
//!  awake --- leader: quiet, all members have everything --> asks the followers to sleep --> all do --> asleep
//!    ^                                                                                             |
//!    '-- a proposal, an entry, a vote, a change of members, a member's new process, a lost leader --'
//! ```
//! Invariants: a leader sleeps only when every member has its whole log, has it applied, and sleeps. A replica that was
//! woken for nothing does no harm: it asks for votes in vain, and that wakes its leader. One that sleeps while its leader
//! is awake does none either: it takes entries and heartbeats as always, and its leader's node is watched.

use std::{
    sync::atomic::{AtomicU64, Ordering},
    time::Duration,
};

use busbar_proto::NodeId;
use busbar_storage::Position;
use openraft::{
    Instant as _,
    async_runtime::watch::WatchReceiver as _,
    raft::{TransferLeaderRequest, VoteRequest},
    vote::RaftLeaderId as _,
};
use parking_lot::Mutex;
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;

use super::{
    adapter::convert,
    follower_reads::Audience,
    group::RaftHandle,
    hibernation::{state::Rest, tick_suppression::Contact},
    recovery::divergence::Overruled,
    types::{LogId, RaftVote, TypeConfig},
};
use crate::env::clock::deadline_after;

/// Longest wait of a named heir for what it lacks: its leader sends on, and takes nothing new.
const CATCHING_UP_MAX: Duration = Duration::from_millis(300);
/// Longest wait of a proposal for a majority's word after its group has slept.
const WAKING_MAX: Duration = Duration::from_millis(1000);
/// How long the leader of a group that slept may take to say that it leads, once it is called.
const CALLED_BACK_WITHIN: Duration = Duration::from_millis(500);
/// How long a leader without a majority lets its followers be, and then calls them, in leases.
const QUIET_LEASES: u32 = 3;

/// A replica's pulse. See the module.
pub(crate) struct Pulse {
    raft: RaftHandle,
    /// Cancelled once the core has ended: what it has told last holds no more.
    ended: CancellationToken,
    /// Cancelled right before the core is stopped.
    stopping: CancellationToken,
    rest: Rest,
    /// End of the log when it fell asleep.
    slept_at: AtomicU64,
    /// The reign in which this replica has named an heir.
    given_away: Mutex<Option<RaftVote>>,
    /// The reign whose leader was silent, and when its lease was dropped for that.
    doubted: Mutex<Option<(RaftVote, Instant)>>,
    /// When the leader was called.
    called: Mutex<Option<Instant>>,
    /// This replica's own reign, and since when it is known of.
    reign: Mutex<Option<(RaftVote, Instant)>>,
    overruled: Overruled,
    /// See [`super::recovery::replica_tombstone`].
    replica_tombstone: Option<Position>,
    audience: Audience,
    contact: Contact,
}

/// A leader's state when it may sleep: what its followers must have, too.
#[derive(Clone, Debug, PartialEq)]
pub(crate) struct Quiet {
    pub(crate) vote: RaftVote,
    pub(crate) last: LogId,
    pub(crate) followers: Vec<NodeId>,
}

impl Pulse {
    pub(crate) fn new(
        raft: RaftHandle,
        ended: CancellationToken,
        overruled: Overruled,
        replica_tombstone: Option<Position>,
    ) -> Self {
        let (given_away, doubted, called, reign, audience, contact) = Default::default();
        let (stopping, rest, slept_at) = (CancellationToken::new(), Rest::new(), AtomicU64::new(0));
        Self {
            raft,
            ended,
            stopping,
            rest,
            slept_at,
            given_away,
            doubted,
            called,
            reign,
            overruled,
            replica_tombstone,
            audience,
            contact,
        }
    }

    pub(crate) fn raft(&self) -> &RaftHandle {
        &self.raft
    }

    pub(super) fn overruled(&self) -> &Overruled {
        &self.overruled
    }

    pub(super) fn audience(&self) -> &Audience {
        &self.audience
    }

    /// Cancelled right before the core is stopped: whoever feeds it leaves it then. openraft takes what comes later for an
    /// error that a person must look at.
    pub(crate) fn stopping(&self) -> &CancellationToken {
        &self.stopping
    }

    pub(crate) fn is_asleep(&self) -> bool {
        self.rest.is_asleep()
    }

    /// It ticks again, if it did not. Whether it had slept.
    pub(crate) fn wake(&self) -> bool {
        self.rest.wake(|on| self.raft.runtime_config().tick(on))
    }

    /// Its leader is called: somebody asked for votes while the group slept.
    pub(crate) fn note_called(&self) {
        *self.called.lock() = Some(deadline_after(Duration::ZERO));
    }

    /// Whether that was so lately that its leader may not have been able to answer.
    pub(crate) fn awaits_leader(&self) -> bool {
        self.called.lock().is_some_and(|at| at.elapsed() < CALLED_BACK_WITHIN)
    }

    /// It ticks until the others are heard anew: there is to be an election, or a member knows of no leader.
    pub(crate) fn rouse(&self) {
        self.contact.doubt();
        self.note_contact(false);
        self.wake();
    }

    /// Whether it has heard enough of the others to do without ticks.
    pub(super) fn note_contact(&self, is_in_contact: bool) {
        self.rest.note_contact(is_in_contact, |on| self.raft.runtime_config().tick(on));
    }

    pub(super) fn contact(&self) -> &Contact {
        &self.contact
    }

    /// As [`Pulse::wake`]; a leader tells its followers at once that it lives.
    pub(crate) async fn wake_and_tell(&self) -> bool {
        let slept = self.wake();
        if slept && self.leads() {
            // An error means that the group has stopped.
            let _ = self.raft.trigger().heartbeat().await;
        }
        slept
    }

    /// A peer's process is a new one: a leader calls its members until each has answered; others sleep on.
    pub(crate) async fn wake_if_leading(&self, peer: NodeId) {
        if self.leads() {
            // An error means that the group has stopped.
            let _ = self.raft.trigger().reset_backoff([peer.get()]).await;
            self.wake_and_tell().await;
            self.rouse();
        }
    }

    /// Before a proposal: once this returns a leader has its majority's word again, or has waited for long enough.
    pub(crate) async fn wake_to_write(&self) {
        if self.rest.is_confirmed() {
            return;
        }
        self.wake_and_tell().await;
        let Some(woken) = self.rest.woken() else { return };
        if self.is_alone() {
            self.rest.confirm();
            return;
        }
        let mut metrics = self.raft.data_metrics();
        // Those who answered right before it fell asleep are not asked again: that word still holds.
        let lately = Duration::from_millis(self.raft.config().heartbeat_min_interval.unwrap_or_default());
        let confirmed = async {
            loop {
                // It is the time at which the answered heartbeat was sent.
                let acked = metrics.borrow_watched().last_quorum_acked.map(|at| at.into_inner().elapsed());
                if acked.is_some_and(|ago| ago <= woken.elapsed() + lately) || metrics.changed().await.is_err() {
                    return;
                }
            }
        };
        let _ = tokio::time::timeout(WAKING_MAX, confirmed).await;
        // Also without their word: then the proposal is refused, and says why.
        self.rest.confirm();
    }

    fn leads(&self) -> bool {
        !self.ended.is_cancelled() && self.raft.server_metrics().borrow_watched().state.is_leader()
    }

    /// The leader's state, if this is an awake leader whose members all have everything that it has.
    pub(crate) fn quiet(&self) -> Option<Quiet> {
        if self.is_asleep() || !self.leads() {
            return None;
        }
        let metrics = self.raft.metrics().borrow_watched().clone();
        let last = metrics.last_applied?;
        let is_whole = metrics.last_log_index == Some(last.index()) && metrics.cluster_committed == Some(last);
        let progress = metrics.replication.unwrap_or_default();
        let have_all = progress.values().all(|matched| *matched == Some(last));
        let membership = metrics.membership_config.membership();
        let members = membership.voter_ids().chain(membership.learner_ids());
        let settled = membership.get_joint_config().len() == 1;
        let followers = members.filter(|node| *node != metrics.id).map(NodeId::new).collect();
        (is_whole && have_all && settled).then_some(Quiet { vote: metrics.vote, last, followers })
    }

    /// A follower is asked to sleep. Whether it does: only when it has all that the leader has.
    pub(crate) fn sleep_beside(&self, vote: &RaftVote, last: &LogId) -> bool {
        let metrics = self.raft.metrics().borrow_watched().clone();
        let has_all = metrics.last_log_index == Some(last.index()) && metrics.last_applied == Some(*last);
        let follows = metrics.vote == *vote && !metrics.state.is_leader() && metrics.current_leader.is_some();
        let sleeps = has_all && follows && !self.ended.is_cancelled();
        if sleeps {
            self.sleep(last);
        }
        sleeps
    }

    /// Stops ticking, unless the log has grown meanwhile.
    pub(crate) fn sleep(&self, last: &LogId) {
        self.slept_at.store(last.index(), Ordering::Release);
        // It may be woken before `pace_heartbeats` has seen it asleep.
        self.raft.runtime_config().heartbeat(true);
        self.rest.fall_asleep(|on| self.raft.runtime_config().tick(on));
        self.wake_if_grown();
    }

    /// What was under way when it fell asleep has come: it is not quiet.
    pub(crate) fn wake_if_grown(&self) -> bool {
        let end = self.raft.data_metrics().borrow_watched().last_log.map(|last| last.index());
        let grown = self.is_asleep() && end != Some(self.slept_at.load(Ordering::Acquire));
        grown && self.wake()
    }

    /// Whether this node is that one.
    pub(crate) fn is_node(&self, node: NodeId) -> bool {
        self.id() == node.get()
    }

    pub(super) fn id(&self) -> u64 {
        self.raft.server_metrics().borrow_watched().id
    }

    /// Whether it is the only voter: then nobody's word is missing.
    fn is_alone(&self) -> bool {
        self.raft.server_metrics().borrow_watched().membership_config.voter_ids().count() == 1
    }

    /// The vote that this replica has given last.
    pub(crate) fn vote(&self) -> RaftVote {
        self.raft.server_metrics().borrow_watched().vote
    }

    /// Whether it had a log here before, and began without one.
    pub(crate) fn has_replica_tombstone(&self) -> bool {
        self.replica_tombstone.is_some()
    }

    /// What this replica stands for beyond its log, and who asks for its vote with a log up to `last` does not have.
    pub(crate) fn pledge_against(&self, last: Option<&LogId>) -> Option<Position> {
        self.replica_tombstone
            .filter(|replica_tombstone| last.map(convert::position) < Some(*replica_tombstone) && self.is_bound())
    }

    /// Whether its log is not as long yet as the one that was removed.
    fn is_bound(&self) -> bool {
        let own = self.raft.data_metrics().borrow_watched().last_log;
        own.as_ref().map(convert::position) < self.replica_tombstone
    }

    /// Once its log is as long again, it may stand for election by itself. openraft would let it do so before, and at once where
    /// what it has been fed so far names no other voter.
    pub(crate) fn heed_pledge(&self) {
        if self.has_replica_tombstone() {
            self.raft.runtime_config().elect(!self.is_bound());
        }
    }

    /// Who leads as far as this replica knows, or led when it last heard.
    pub(crate) fn leader(&self) -> Option<NodeId> {
        let metrics = self.raft.server_metrics();
        let vote = metrics.borrow_watched().vote;
        vote.is_committed().then(|| NodeId::new(*vote.leader_id().node_id()))
    }

    /// Whether somebody leads now as far as this replica knows.
    pub(crate) fn is_led(&self) -> bool {
        self.raft.server_metrics().borrow_watched().current_leader.is_some()
    }

    /// This node's place among the voters that may follow `lost`, and how many they are; `None` when it is none of them.
    pub(crate) fn place_among_heirs(&self, lost: Option<NodeId>) -> Option<(usize, usize)> {
        let metrics = self.raft.server_metrics();
        let (id, membership) = {
            let metrics = metrics.borrow_watched();
            (metrics.id, metrics.membership_config.clone())
        };
        let heirs: Vec<u64> = membership.voter_ids().filter(|voter| lost != Some(NodeId::new(*voter))).collect();
        heirs.iter().position(|heir| *heir == id).map(|place| (place, heirs.len()))
    }

    /// The leader of this vote is lost: its lease does not hold votes up any more. Nothing happens when another leads.
    pub(crate) async fn drop_lease(&self, vote: RaftVote) {
        self.forget_doubt();
        self.called.lock().take();
        let id = self.id();
        // As if its leader had named an heir other than this node: all that does here is to end the lease.
        let heir = if *vote.leader_id().node_id() == id { id.wrapping_add(1) } else { *vote.leader_id().node_id() };
        let _ = self.raft.handle_transfer_leader(TransferLeaderRequest::new(vote, heir, None)).await;
    }

    /// The same for a leader that is only silent: it may be back, see [`Pulse::is_led_again`].
    pub(crate) async fn doubt(&self, vote: RaftVote) {
        self.drop_lease(vote).await;
        *self.doubted.lock() = Some((vote, deadline_after(Duration::ZERO)));
    }

    /// Its leader leads no more, however lately it was heard.
    pub(crate) fn forget_doubt(&self) {
        *self.doubted.lock() = None;
    }

    /// Whether a leader that was doubted has been heard in this group since, and so lately that its lease would hold.
    /// openraft does not renew a lease that was dropped: for the rest of the reign, one other voter's doubt would do to
    /// depose the leader.
    pub(crate) async fn is_led_again(&self) -> bool {
        let Some((vote, since)) = *self.doubted.lock() else { return false };
        if self.vote() != vote {
            return false;
        }
        let heard = self.raft.with_raft_state(|state| state.vote_last_modified()).await.ok().flatten();
        heard.is_some_and(|heard| heard.elapsed() < since.elapsed().min(self.lease()))
    }

    /// How long a leader's word holds.
    pub(super) fn lease(&self) -> Duration {
        Duration::from_millis(self.raft.config().election_timeout_max)
    }

    /// A leader that has no majority lets its followers be every now and then: as long as one of them hears of it, that
    /// one helps nobody else to be elected. openraft can do so by itself, but takes the time in which a group slept for
    /// silence, and would hold back the first heartbeats after it. `counts`: whether anybody's silence means something now.
    pub(crate) fn pace_heartbeats(&self, counts: bool) {
        let may_be_heard = !counts || self.is_asleep() || !self.leads() || self.is_alone();
        let calls = may_be_heard || !is_quiet_time(self.unheard(), self.lease());
        self.raft.runtime_config().heartbeat(calls);
    }

    /// How long this leader has been awake without a majority's word.
    fn unheard(&self) -> Duration {
        let vote = self.vote();
        let began = {
            let mut reign = self.reign.lock();
            let known = reign.filter(|(known, _)| *known == vote);
            let (_, began) = *reign.insert(known.unwrap_or_else(|| (vote, deadline_after(Duration::ZERO))));
            began.elapsed()
        };
        let acked = self.raft.data_metrics().borrow_watched().last_quorum_acked.map(|at| at.into_inner().elapsed());
        let woken = self.rest.woken().map(|at| at.elapsed());
        began.min(acked.unwrap_or(began)).min(woken.unwrap_or(began))
    }

    /// Waits until this replica's log reaches as far as that, for a moment at most.
    pub(crate) async fn catch_up(&self, last: Option<&LogId>) {
        let mut metrics = self.raft.data_metrics();
        let reached = async {
            while metrics.borrow_watched().last_log.as_ref() < last {
                if metrics.changed().await.is_err() {
                    return;
                }
            }
        };
        let _ = tokio::time::timeout(CATCHING_UP_MAX, reached).await;
    }

    /// Takes over from a leader that has given up in favour of another: with its word, its lease is no obstacle. Voters
    /// still refuse whoever has less than they do. Nothing happens when another leads by now.
    pub(crate) async fn inherit(&self, vote: RaftVote) {
        if self.is_bound() {
            return;
        }
        let _ = self.raft.handle_transfer_leader(TransferLeaderRequest::new(vote, self.id(), None)).await;
    }

    /// Notes that this leader names an heir.
    pub(crate) fn note_given_away(&self) {
        *self.given_away.lock() = Some(self.vote());
    }

    /// Whether this leader has named an heir, and nobody has followed it yet.
    pub(crate) fn waits_for_heir(&self) -> bool {
        self.leads() && *self.given_away.lock() == Some(self.vote())
    }

    /// Ends the reign of a leader whose heir has not come. openraft's leader takes nothing after it has named one, sends
    /// nothing either, and has no way back; it may be the only one with the whole log, so that nobody else can win. So it
    /// votes for somebody in the next term, who has not asked for it: then it leads no more, and can stand like any other.
    /// A vote that nobody uses does no harm.
    pub(crate) async fn step_down(&self) {
        let vote = self.vote();
        let nobody = RaftVote::new(vote.leader_id().term() + 1, self.id().wrapping_add(1));
        let last_log_id = self.raft.data_metrics().borrow_watched().last_log;
        let request = VoteRequest::<TypeConfig> { vote: nobody, last_log_id, leadership_transfer: true };
        // Refused when the log has grown meanwhile, or another leads by now: then the next look decides anew.
        let _ = tokio::time::timeout(CATCHING_UP_MAX, self.raft.vote(request)).await;
    }

    /// Stands for election, unless a majority knows a leader that lives, or this replica had more than it has now.
    pub(crate) async fn stand(&self) {
        if !self.is_bound() {
            let _ = self.raft.trigger().elect(true).await;
        }
    }
}

/// Whether a leader that has been without a majority's word for so long lets its followers be.
fn is_quiet_time(unheard: Duration, lease: Duration) -> bool {
    let period_ms = (lease * QUIET_LEASES).as_millis().max(1);
    unheard.checked_sub(lease).is_some_and(|past| (past.as_millis() / period_ms).is_multiple_of(2))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn followers_of_a_leader_without_a_majority_get_time_for_an_election() {
        let lease = Duration::from_millis(100);
        for (unheard_ms, want) in [(99, false), (100, true), (399, true), (400, false), (699, false), (700, true)] {
            assert_eq!(is_quiet_time(Duration::from_millis(unheard_ms), lease), want, "{unheard_ms} ms");
        }
    }
}
