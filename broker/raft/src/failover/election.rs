//! Starts elections for the groups whose leader has failed. openraft runs the elections themselves.
//!
//! ```text
//!   at each node heartbeat: a peer is suspected   or   a peer has restarted
//!                                                  │
//!          for each group that it led: revoke the lease here, wait for a delay that depends on
//!          this node's rank, and campaign repeatedly until the group has a leader
//! ```
//! A leader transfer can fail too. openraft's leader accepts no proposals once it has named a target, and waits for it
//! for seconds. If the target does not take over, another voter that was notified of the transfer does. If no voter
//! was notified, or none has the whole log, the leader steps down and campaigns again.
//!
//! A voter's *rank* is its place in the order of the campaigns. A campaign takes one of a limited number of *slots*.
//!
//! The groups' own timers are only a fallback. They are slow because thousands of groups must be cheap. One node's
//! suspicion never elects a leader: a campaign starts with a pre-vote, and each voter refuses it while the leader's
//! lease lasts there, that is, until it suspects the leader too.

use std::{
    collections::{BTreeMap, BTreeSet, btree_map::Entry},
    sync::Arc,
    time::{Duration, Instant},
};

use busbar_env::Clock;
use busbar_macros::boxed;
use busbar_peer::frame::Body;
use busbar_proto::{GroupId, NodeId, backoff::Backoff};
use tokio::sync::mpsc;

use super::{liveness::Liveness, scan_schedule::ScanSchedule, vote_watch::VoteWatch};
use crate::{
    control::RaftControl,
    network::{Links, link::Lane},
    registry::Registry,
    types::RaftVote,
    workarounds,
};

/// The delay between the campaigns of two voters of one group. It is the duration of an undisturbed election.
const RANK_STEP: Duration = Duration::from_millis(60);
/// The first and the longest delay between two campaigns of one voter.
const RETRY_DELAY_MIN: Duration = Duration::from_millis(100);
const RETRY_DELAY_MAX: Duration = Duration::from_millis(1000);
/// The time that a transfer target has to take over. The leader accepts no proposals meanwhile, and openraft can't
/// cancel a transfer.
const TRANSFER_TIMEOUT: Duration = Duration::from_millis(400);
/// The limit of concurrent campaigns. When a node that led thousands of groups fails, they recover in batches. Without
/// the limit, none would recover for a long time.
const CAMPAIGNS_MAX: usize = 64;
/// How long a campaign counts against [`CAMPAIGNS_MAX`], unless it has started an election that needs longer.
const CAMPAIGN_SLOT_TIME: Duration = Duration::from_millis(500);
/// The interval between checks for finished campaigns while other groups wait for a slot.
const POLL_INTERVAL: Duration = Duration::from_millis(10);
/// The limit of events that wait to be handled.
const EVENT_QUEUE_CAPACITY: usize = 16_384;

/// The dependencies of [`Failover`].
pub struct FailoverOptions {
    /// This node.
    pub node: NodeId,
    /// The groups on this node.
    pub registry: Arc<Registry>,
    /// The failure detector.
    pub liveness: Arc<Liveness>,
    /// The links to the peers.
    pub links: Arc<Links>,
    pub clock: Arc<dyn Clock>,
    /// The node heartbeat interval. Peers are checked this often.
    pub heartbeat_interval: Duration,
}

/// An event that the peer server reports to [`Failover`].
#[derive(Debug)]
enum Event {
    Restarted(NodeId),
    TransferStarted(GroupId, RaftVote),
    LeaderProbeNeeded(GroupId),
}

/// Reports events to [`Failover`]. Cheap to clone. Events are dropped when the queue is full, and the groups' own
/// timers then take over.
#[derive(Clone, Debug)]
pub struct FailoverEvents(mpsc::Sender<Event>);

impl FailoverEvents {
    /// Reports that `node` has restarted.
    pub(crate) fn restarted(&self, node: NodeId) {
        let _ = self.0.try_send(Event::Restarted(node));
    }

    /// Reports that the leader of `vote` has started a transfer to another node.
    pub(crate) fn transfer_started(&self, group: GroupId, vote: RaftVote) {
        let _ = self.0.try_send(Event::TransferStarted(group, vote));
    }

    /// Reports that a sleeping group got a vote request although its leader's node is alive.
    pub(crate) fn leader_probe_needed(&self, group: GroupId) {
        let _ = self.0.try_send(Event::LeaderProbeNeeded(group));
    }
}

/// Why a group needs an election.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Cause {
    /// The leader's node is suspected.
    Suspected(NodeId),
    /// The leader's process has restarted, and a new process leads no group.
    Restarted(NodeId),
    /// The leader has started a transfer.
    TransferStarted,
    /// No leader is known.
    Leaderless,
}

impl Cause {
    fn failed_node(self) -> Option<NodeId> {
        match self {
            Self::Suspected(node) | Self::Restarted(node) => Some(node),
            Self::TransferStarted | Self::Leaderless => None,
        }
    }
}

/// An election that this node has scheduled for one group.
struct PendingElection {
    cause: Cause,
    /// This replica's vote when the election was scheduled. It identifies the lost leader and its term.
    vote: RaftVote,
    campaign_at: Instant,
    backoff: Backoff,
    /// When this node last campaigned.
    campaigned_at: Option<Instant>,
    has_revoked_lease: bool,
    votes: VoteWatch,
}

impl PendingElection {
    async fn revoke_lease(&mut self, control: &RaftControl) {
        self.has_revoked_lease = true;
        match self.cause {
            // If the node was only silent for a while and still leads, its next heartbeat renews the lease.
            Cause::Suspected(_) => control.lease.revoke_on_suspicion(self.vote).await,
            Cause::Restarted(_) => control.lease.revoke(self.vote).await,
            Cause::TransferStarted | Cause::Leaderless => {}
        }
    }

    /// Whether the campaign must wait for a slot. A transfer never waits, because its leader has stopped accepting
    /// proposals. Retries leave half of the slots to first attempts, because a group without a quorum retries forever.
    fn must_wait(&self, free_slots: usize) -> bool {
        if self.cause == Cause::TransferStarted {
            return false;
        }
        let is_retry = self.campaigned_at.is_some();
        let reserved_slots = if is_retry { CAMPAIGNS_MAX / 2 } else { 0 };
        free_slots <= reserved_slots
    }

    /// Lets a replica that waits for a slot vote for another voter, which may have one.
    async fn allow_other_candidates(&mut self, control: &RaftControl) {
        // The replica is not woken, because the next timer scan would start its own timers, which campaign without a
        // slot. A restarted leader is the exception: its node is not suspected, and a sleeping replica grants pre-votes
        // only while it suspects its leader.
        if matches!(self.cause, Cause::Restarted(_)) {
            control.sleep.resume();
        }
        self.revoke_lease(control).await;
    }

    /// Makes one attempt to get the group a leader, and schedules the next attempt.
    async fn campaign(&mut self, group: GroupId, control: &RaftControl, now: Instant) {
        control.sleep.resume();
        self.campaigned_at = Some(now);
        let delay = self.backoff.next_delay();
        self.campaign_at = now + delay + jitter(delay);
        tracing::debug!(%group, cause = ?self.cause, vote = %control.core.vote(), "campaigning for leadership");

        if self.cause != Cause::TransferStarted {
            self.revoke_lease(control).await;
            control.campaign().await;
        } else if control.transfer.is_pending() {
            // This replica is the leader, and nobody has taken over. The next scans find the group leaderless.
            workarounds::step_down(&control.core).await;
        } else {
            control.take_over_transfer(self.vote).await;
        }
    }

    /// Whether the group has no new leader and the old one has not returned.
    fn is_needed(&self, control: &RaftControl, liveness: &Liveness, now: Instant) -> bool {
        let no_new_leader = control.core.vote() == self.vote || control.core.last_known_leader().is_none();
        match self.cause {
            Cause::Suspected(node) => no_new_leader && liveness.is_suspect(node, now),
            Cause::Restarted(_) => no_new_leader,
            Cause::TransferStarted => control.core.vote() == self.vote,
            Cause::Leaderless => !control.core.has_leader(),
        }
    }
}

/// The task that detects failed leaders and campaigns for their groups.
pub struct Failover {
    options: FailoverOptions,
    events: mpsc::Receiver<Event>,
    suspects: BTreeSet<NodeId>,
    elections: BTreeMap<GroupId, PendingElection>,
    scans: ScanSchedule,
    /// The groups that had no leader in the last scan.
    leaderless: BTreeSet<GroupId>,
}

impl Failover {
    /// Creates the task, without starting it, and the sender for its events.
    pub fn new(options: FailoverOptions) -> (Self, FailoverEvents) {
        let (sender, events) = mpsc::channel(EVENT_QUEUE_CAPACITY);
        let scans = ScanSchedule::new(options.clock.now(), options.heartbeat_interval);
        let (suspects, elections, leaderless) = Default::default();
        (Self { options, events, suspects, elections, scans, leaderless }, FailoverEvents(sender))
    }

    /// Runs until the node stops.
    #[boxed]
    pub async fn run(mut self) {
        let mut interval = tokio::time::interval(self.options.heartbeat_interval);
        interval.set_missed_tick_behavior(tokio::time::MissedTickBehavior::Delay);
        loop {
            let campaign_at = self.elections.values().map(|election| election.campaign_at).min();
            let delay = campaign_at.map(|at| at.saturating_duration_since(self.options.clock.now()).max(POLL_INTERVAL));
            tokio::select! {
                _ = interval.tick() => {
                    self.detect_failures();
                }
                Some(event) = self.events.recv() => self.on_event(event),
                () = tokio::time::sleep(delay.unwrap_or_default()), if delay.is_some() => {}
            }

            while let Ok(event) = self.events.try_recv() {
                self.on_event(event);
            }
            self.run_due_campaigns().await;
        }
    }

    fn on_event(&mut self, event: Event) {
        match event {
            Event::Restarted(node) => {
                tracing::info!(%node, "a peer has restarted: electing leaders for any groups that it still led");
                self.schedule_for_node(node, Cause::Restarted(node));
            }
            // Only for the current leader: a stale event must not depose a new leader.
            Event::TransferStarted(group, vote) => {
                let control = self.options.registry.get(group);
                if let Some(control) = control.filter(|control| control.core.vote() == vote) {
                    self.schedule(group, &control, Cause::TransferStarted);
                }
            }
            Event::LeaderProbeNeeded(group) => self.probe_leader(group),
        }
    }

    /// Wakes the leader of a group that was woken here. The leader must renew its lease before the next vote request.
    fn probe_leader(&self, group: GroupId) {
        let Some(control) = self.options.registry.get(group) else { return };
        let Some(leader) = control.core.last_known_leader().filter(|leader| *leader != self.options.node) else {
            return;
        };
        let message = workarounds::leader_probe(&control.core.vote(), self.options.node);
        self.options.links.get(leader, Lane::Control).notify(group, 0, Body::Vote(message));
    }

    /// Checks for newly suspected nodes. When a scan is due, also checks for groups without a leader.
    fn detect_failures(&mut self) {
        let now = self.options.clock.now();
        self.options.liveness.record_check(self.options.heartbeat_interval, now);

        let mut peers = self.options.links.peers();
        peers.extend(&self.suspects);
        let is_scan_due = self.scans.is_due(now);
        // With thousands of groups, even building this list is too expensive for every heartbeat.
        let groups = if is_scan_due { self.options.registry.due_in_scan(self.scans.count) } else { Vec::new() };
        if is_scan_due {
            peers.extend(groups.iter().filter_map(|(_, control)| control.core.last_known_leader()));
        }

        let silent = |node: &NodeId| *node != self.options.node && self.options.liveness.is_suspect(*node, now);
        let suspects: BTreeSet<NodeId> = peers.into_iter().filter(silent).collect();
        let new_suspects: Vec<NodeId> = suspects.difference(&self.suspects).copied().collect();
        self.suspects = suspects;

        for node in new_suspects {
            tracing::warn!(%node, "a peer is silent: electing leaders for the groups that it led");
            self.schedule_for_node(node, Cause::Suspected(node));
        }

        if is_scan_due {
            self.scans.pace(groups.len(), now);
            self.scan_groups(&groups, now);
        }
    }

    /// Updates the groups' heartbeat and election switches, and schedules the elections that no event has announced.
    fn scan_groups(&mut self, groups: &[(GroupId, Arc<RaftControl>)], now: Instant) {
        let silence_counts = now >= self.scans.silence_counts_from;
        for (_, control) in groups {
            control.heartbeats.update(&control.sleep, silence_counts);
            control.vote_restriction.update_elections();
        }

        for (group, control) in groups.iter().filter(|(_, control)| control.transfer.is_pending()) {
            if !self.elections.contains_key(group) {
                self.schedule(*group, control, Cause::TransferStarted);
            }
        }

        self.schedule_leaderless(groups);
        self.schedule_led_by_suspects(groups);
    }

    fn schedule_leaderless(&mut self, groups: &[(GroupId, Arc<RaftControl>)]) {
        let leaderless: BTreeSet<GroupId> =
            groups.iter().filter(|(_, control)| !control.core.has_leader()).map(|(group, _)| *group).collect();
        // Wake these groups, or the next scan would skip them.
        for (_, control) in groups.iter().filter(|(group, _)| leaderless.contains(group)) {
            control.sleep.wake();
        }

        // A group must be leaderless in two consecutive scans, so that an election in progress is not disturbed.
        let still_leaderless: BTreeSet<GroupId> = &leaderless & &self.leaderless;
        for (group, control) in groups.iter().filter(|(group, _)| still_leaderless.contains(group)) {
            self.schedule(*group, control, Cause::Leaderless);
        }
        self.leaderless = leaderless;
    }

    /// A group that was started after its leader's node became suspected has no election yet, and gets one here.
    fn schedule_led_by_suspects(&mut self, groups: &[(GroupId, Arc<RaftControl>)]) {
        if self.suspects.is_empty() {
            return;
        }

        let mut unscheduled = Vec::new();
        for (group, control) in groups {
            let Some(leader) = control.core.last_known_leader() else { continue };
            if self.suspects.contains(&leader) && !self.elections.contains_key(group) {
                unscheduled.push((*group, control, leader));
            }
        }
        for (group, control, leader) in unscheduled {
            self.schedule(group, control, Cause::Suspected(leader));
        }
    }

    /// Schedules an election for each group that `node` led.
    fn schedule_for_node(&mut self, node: NodeId, cause: Cause) {
        for (group, control) in self.options.registry.all() {
            if control.core.last_known_leader() == Some(node) {
                self.schedule(group, &control, cause);
            }
        }
    }

    /// Schedules this node's campaign for `group`, after a delay that depends on its [`rank`] among the candidates.
    fn schedule(&mut self, group: GroupId, control: &RaftControl, cause: Cause) {
        let Some((position, candidates)) = control.core.position_among_candidates(cause.failed_node()) else { return };
        let grace = if cause == Cause::TransferStarted { TRANSFER_TIMEOUT } else { Duration::ZERO };
        let now = self.options.clock.now();
        let rank = rank(group, position, candidates);
        let campaign_at = now + grace + RANK_STEP * rank + jitter(RANK_STEP / 4);

        let vote = control.core.vote();
        let election = PendingElection {
            cause,
            vote,
            campaign_at,
            backoff: Backoff::new(RETRY_DELAY_MIN, RETRY_DELAY_MAX),
            campaigned_at: None,
            has_revoked_lease: false,
            votes: VoteWatch::new(vote, self.options.node.get(), rank, now),
        };

        // A leader may repeat its transfer, which must not postpone the election indefinitely.
        let is_repeated =
            |known: &PendingElection| cause == Cause::TransferStarted && known.cause == cause && known.vote == vote;
        match self.elections.entry(group) {
            // The group is still leaderless and already has an election scheduled.
            Entry::Occupied(_) if cause == Cause::Leaderless => {}
            Entry::Occupied(known) if is_repeated(known.get()) => {}
            Entry::Occupied(mut known) => drop(known.insert(election)),
            Entry::Vacant(slot) => drop(slot.insert(election)),
        }
    }

    /// Counts this node's campaigns in progress, and removes the finished ones.
    fn active_campaigns(&mut self, now: Instant) -> usize {
        let FailoverOptions { registry, liveness, .. } = &self.options;
        let mut active = 0;
        let elections = self.elections.len();
        self.elections.retain(|group, election| {
            let Some(campaigned_at) = election.campaigned_at else { return true };
            let control = registry.get(*group).filter(|control| election.is_needed(control, liveness, now));
            let Some(control) = control else { return false };

            let is_voting = election.votes.is_in_progress(control.core.vote(), elections, now);
            let is_recent = now.saturating_duration_since(campaigned_at) < CAMPAIGN_SLOT_TIME;
            if is_voting || is_recent {
                active += 1;
            }
            true
        });
        active
    }

    /// The groups whose campaign is due, each with its due time, earliest first.
    fn due_groups(&self, now: Instant) -> Vec<(Instant, GroupId)> {
        let mut due = Vec::new();
        for (group, election) in &self.elections {
            if election.campaign_at <= now {
                due.push((election.campaign_at, *group));
            }
        }
        due.sort_unstable();
        due
    }

    /// Starts the campaigns that are due, as far as slots are free. A group that gets no slot keeps its due time, so
    /// the longest waiter is next.
    async fn run_due_campaigns(&mut self) {
        let now = self.options.clock.now();
        if !self.elections.values().any(|election| election.campaign_at <= now) {
            return;
        }

        let mut free_slots = CAMPAIGNS_MAX.saturating_sub(self.active_campaigns(now));
        for (_, group) in self.due_groups(now) {
            let election_count = self.elections.len();
            let Some(election) = self.elections.get_mut(&group) else { continue };

            // Without a slot, all there is to do is to revoke the old leader's lease once.
            let must_wait = election.must_wait(free_slots);
            if must_wait && election.has_revoked_lease {
                continue;
            }

            let control = self.options.registry.get(group);
            let liveness = &self.options.liveness;
            let Some(control) = control.filter(|control| election.is_needed(control, liveness, now)) else {
                self.elections.remove(&group);
                continue;
            };

            // A campaign would raise the term, and so end an election in progress.
            let is_transfer = election.cause == Cause::TransferStarted;
            if !is_transfer && election.votes.is_in_progress(control.core.vote(), election_count, now) {
                election.campaign_at = now + RETRY_DELAY_MIN + jitter(RETRY_DELAY_MIN);
                continue;
            }

            if must_wait {
                election.allow_other_candidates(&control).await;
            } else {
                free_slots = free_slots.saturating_sub(1);
                election.campaign(group, &control, now).await;
            }
        }
    }
}

/// How many of a group's candidates campaign before the one at `position`. The first candidate differs between groups.
/// Otherwise one node would get all groups of a failed node.
fn rank(group: GroupId, position: usize, candidates: usize) -> u32 {
    // The ids of one leader's groups are evenly spaced. Fibonacci hashing (Knuth, TAOCP 6.4) spreads them for any
    // spacing.
    let first = (group.get().wrapping_mul(0x9E37_79B9_7F4A_7C15) >> 48) as usize;
    u32::try_from((position + first) % candidates).unwrap_or_default()
}

fn jitter(up_to: Duration) -> Duration {
    up_to.mul_f64(rand::random::<f64>())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_groups_of_a_failed_node_are_spread_over_the_candidates() {
        for (step, candidates) in [(3, 2), (4, 2), (6, 3), (5, 4), (8, 4)] {
            let mut firsts = vec![0; candidates];
            for group in (1..).step_by(step).take(300 * candidates).map(GroupId::new) {
                let ranks: Vec<u32> = (0..candidates).map(|position| rank(group, position, candidates)).collect();
                assert_eq!(
                    ranks.iter().collect::<BTreeSet<_>>().len(),
                    candidates,
                    "ranks must be distinct: {ranks:?}"
                );
                firsts[ranks.iter().position(|rank| *rank == 0).unwrap()] += 1;
            }
            assert!(firsts.iter().all(|count| (250..350).contains(count)), "{firsts:?} at steps of {step}");
        }
    }
}
