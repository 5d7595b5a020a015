//! What becomes of the groups of a node that is lost. Owns the watch over the peers; the elections themselves are
//! openraft's.
//!
//! ```text
//!   every beat: is a peer silent?  ·  a peer's process is a new one
//!                                                     │
//!              each group that it led: its lease is over here, and this node stands, after a pause by its rank,
//!              again and again until somebody leads
//! ```
//! A leader may also name an heir, and take nothing from then on. When the heir does not take over, whoever was told of it
//! does: openraft's leader never takes its word back. When nobody was told, or nobody else has all that it has, the leader
//! itself steps down and stands again.
//!
//! A group's own timers are slow, as thousands of them must cost little, and are a net below this. Nobody is elected on one
//! node's suspicion: standing begins with a pre-vote, which every voter refuses for as long as the leader's lease holds
//! there, that is, as long as it does not suspect the leader itself.

use std::{
    collections::{BTreeMap, BTreeSet, btree_map::Entry},
    sync::Arc,
    time::{Duration, Instant},
};

use busbar_proto::{GroupId, NodeId, backoff::Backoff, peer::frame::Body};
use tokio::sync::mpsc;

use super::liveness::Liveness;
use crate::{
    env::Clock,
    raft::{
        control::RaftControl,
        network::{Links, link::Lane},
        registry::Registry,
        types::RaftVote,
        workarounds,
    },
};

/// Between two voters that stand for one group: the time of an undisturbed election.
const RANK_STEP: Duration = Duration::from_millis(60);
/// Between two attempts of one voter, at first and at most.
const RETRY_DELAY_MIN: Duration = Duration::from_millis(100);
const RETRY_DELAY_MAX: Duration = Duration::from_millis(1000);
/// How often groups without a leader are looked for.
const SCAN_INTERVAL: Duration = Duration::from_millis(250);
/// Time for an heir that was named to take over. Its leader takes nothing meanwhile, and openraft has no way back.
const TRANSFER_TIMEOUT: Duration = Duration::from_millis(400);
/// Groups that are stood for at one time: a node that led thousands of them is followed in some of them after the other,
/// instead of in none for long.
const CAMPAIGNS_MAX: usize = 64;
/// How long an election under way counts as one of those.
const CAMPAIGN_SLOT_TIME: Duration = Duration::from_millis(500);
/// Between two looks for elections that are over, while more groups wait for theirs.
const POLL_INTERVAL: Duration = Duration::from_millis(10);
/// News not looked at yet.
const EVENT_QUEUE_CAPACITY: usize = 16_384;

/// What a [`Failover`] needs.
pub struct FailoverOptions {
    /// This node.
    pub node: NodeId,
    /// The groups.
    pub registry: Arc<Registry>,
    /// Who lives.
    pub liveness: Arc<Liveness>,
    /// The way to the peers.
    pub links: Arc<Links>,
    /// Time.
    pub clock: Arc<dyn Clock>,
    /// How often to look.
    pub beat: Duration,
}

/// What a [`Failover`] is told.
#[derive(Debug)]
enum Event {
    Restarted(NodeId),
    TransferStarted(GroupId, RaftVote),
    LeaderProbeNeeded(GroupId),
}

/// Tells a [`Failover`] what peers say. Cheap to clone. Should too much be queued, the groups' own timers do.
#[derive(Clone, Debug)]
pub struct FailoverEvents(mpsc::Sender<Event>);

impl FailoverEvents {
    /// The node's process is a new one.
    pub(crate) fn restarted(&self, node: NodeId) {
        let _ = self.0.try_send(Event::Restarted(node));
    }

    /// The leader of this vote has named another node as the group's heir.
    pub(crate) fn transfer_started(&self, group: GroupId, vote: RaftVote) {
        let _ = self.0.try_send(Event::TransferStarted(group, vote));
    }

    /// Somebody misses the leader of a group that slept, and its node lives.
    pub(crate) fn leader_probe_needed(&self, group: GroupId) {
        let _ = self.0.try_send(Event::LeaderProbeNeeded(group));
    }
}

/// Why nobody leads a group.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Cause {
    /// Its leader's node is silent.
    Suspected(NodeId),
    /// Its leader's process is a new one, which leads nothing.
    Restarted(NodeId),
    /// Its leader has given it away.
    TransferStarted,
    /// Nobody is known to lead it.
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

/// A group whose leader is lost.
struct PendingElection {
    cause: Cause,
    /// The reign that is over.
    vote: RaftVote,
    campaign_at: Instant,
    backoff: Backoff,
    /// This node stands since then.
    campaigned_at: Option<Instant>,
}

impl PendingElection {
    /// Whether nobody has followed, and the lost leader is not back.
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

/// When groups are looked at.
struct ScanSchedule {
    at: Instant,
    /// Later than this by itself no look is.
    stall_threshold: Duration,
    /// Before that nobody's silence counts: this node has stood still, and what it would have heard was held up with it.
    silence_counts_from: Instant,
    /// How many there were.
    count: u64,
}

impl ScanSchedule {
    fn new(now: Instant, beat: Duration) -> Self {
        Self { at: now + SCAN_INTERVAL, stall_threshold: SCAN_INTERVAL.max(beat), silence_counts_from: now, count: 0 }
    }

    /// Whether it is time; the next time is later.
    fn is_due(&mut self, now: Instant) -> bool {
        if now < self.at {
            return false;
        }
        let late = now.saturating_duration_since(self.at);
        if late > self.stall_threshold {
            self.silence_counts_from = now + late; // as much time as was missed
        }
        self.at = now + SCAN_INTERVAL;
        self.count += 1;
        true
    }
}

/// See the module.
pub struct Failover {
    options: FailoverOptions,
    events: mpsc::Receiver<Event>,
    suspects: BTreeSet<NodeId>,
    elections: BTreeMap<GroupId, PendingElection>,
    scans: ScanSchedule,
    leaderless: BTreeSet<GroupId>,
}

impl Failover {
    /// Ready to run.
    pub fn new(options: FailoverOptions) -> (Self, FailoverEvents) {
        let (sender, events) = mpsc::channel(EVENT_QUEUE_CAPACITY);
        let scans = ScanSchedule::new(options.clock.now(), options.beat);
        let (suspects, elections, leaderless) = Default::default();
        (Self { options, events, suspects, elections, scans, leaderless }, FailoverEvents(sender))
    }

    /// For as long as the node lives.
    pub async fn run(mut self) {
        let mut interval = tokio::time::interval(self.options.beat);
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
            self.run_due_campaigns().await;
        }
    }

    fn on_event(&mut self, event: Event) {
        match event {
            Event::Restarted(node) => {
                tracing::info!(%node, "a peer's process was started anew: its groups are led by others, or elect");
                self.schedule_for_node(node, Cause::Restarted(node));
            }
            // Only of the leader that is followed: an old word must not depose a new leader.
            Event::TransferStarted(group, vote) => {
                let control = self.options.registry.get(group);
                if let Some(control) = control.filter(|control| control.core.vote() == vote) {
                    self.schedule(group, &control, Cause::TransferStarted);
                }
            }
            Event::LeaderProbeNeeded(group) => self.probe_leader(group),
        }
    }

    /// Wakes the leader of a group that was woken here: it has to say that it leads before its lease is asked for.
    fn probe_leader(&self, group: GroupId) {
        let Some(control) = self.options.registry.get(group) else { return };
        let Some(leader) = control.core.last_known_leader().filter(|leader| *leader != self.options.node) else {
            return;
        };
        let message = workarounds::leader_probe(&control.core.vote(), self.options.node);
        self.options.links.get(leader, Lane::Control).notify(group, 0, Body::Vote(message));
    }

    /// Looks for nodes that have fallen silent, and for groups that nobody leads.
    fn detect_failures(&mut self) {
        let now = self.options.clock.now();
        self.options.liveness.record_check(self.options.beat, now);
        let mut peers = self.options.links.peers();
        peers.extend(&self.suspects);
        let scans_groups = self.scans.is_due(now);
        // Of thousands of groups not even the list is made for each beat.
        let groups = if scans_groups { self.options.registry.due_in_scan(self.scans.count) } else { Vec::new() };
        if scans_groups {
            peers.extend(groups.iter().filter_map(|(_, control)| control.core.last_known_leader()));
        }
        let silent = |node: &NodeId| *node != self.options.node && self.options.liveness.is_suspect(*node, now);
        let suspects: BTreeSet<NodeId> = peers.into_iter().filter(silent).collect();
        let new_suspects: Vec<NodeId> = suspects.difference(&self.suspects).copied().collect();
        self.suspects = suspects;
        for node in new_suspects {
            tracing::warn!(%node, "a peer is silent: its groups elect");
            self.schedule_for_node(node, Cause::Suspected(node));
        }
        if scans_groups {
            let silence_counts = now >= self.scans.silence_counts_from;
            for (_, control) in &groups {
                control.heartbeats.update(&control.ticks, silence_counts);
                control.vote_restriction.update_elections();
            }
            // Twice in a row: an election that is under way is left alone.
            for (group, control) in groups.iter().filter(|(_, control)| control.transfer.is_pending()) {
                if !self.elections.contains_key(group) {
                    self.schedule(*group, control, Cause::TransferStarted);
                }
            }
            let leaderless: BTreeSet<GroupId> =
                groups.iter().filter(|(_, control)| !control.core.has_leader()).map(|(group, _)| *group).collect();
            // Or the next look would pass it by.
            groups
                .iter()
                .filter(|(group, _)| leaderless.contains(group))
                .for_each(|(_, control)| _ = control.ticks.wake());
            let still_leaderless: BTreeSet<GroupId> = &leaderless & &self.leaderless;
            for (group, control) in groups.iter().filter(|(group, _)| still_leaderless.contains(group)) {
                self.schedule(*group, control, Cause::Leaderless);
            }
            self.leaderless = leaderless;
            // Opened after their leader's node had fallen silent: nobody has told them.
            let suspected_leader = |group: &GroupId, control: &RaftControl| {
                control
                    .core
                    .last_known_leader()
                    .filter(|leader| self.suspects.contains(leader) && !self.elections.contains_key(group))
            };
            let unscheduled: Vec<_> = groups
                .iter()
                .filter_map(|(group, control)| Some((group, control, suspected_leader(group, control)?)))
                .collect();
            for (group, control, leader) in unscheduled {
                self.schedule(*group, control, Cause::Suspected(leader));
            }
        }
    }

    /// A node leads no more.
    fn schedule_for_node(&mut self, node: NodeId, cause: Cause) {
        for (group, control) in self.options.registry.all() {
            if control.core.last_known_leader() == Some(node) {
                self.schedule(group, &control, cause);
            }
        }
    }

    fn schedule(&mut self, group: GroupId, control: &RaftControl, cause: Cause) {
        let Some((position, candidates)) = control.core.position_among_candidates(cause.failed_node()) else { return };
        let grace = if cause == Cause::TransferStarted { TRANSFER_TIMEOUT } else { Duration::ZERO };
        let delay = grace + RANK_STEP * rank(group, position, candidates) + jitter(RANK_STEP / 4);
        let campaign_at = self.options.clock.now() + delay;
        let vote = control.core.vote();
        let election = PendingElection {
            cause,
            vote,
            campaign_at,
            backoff: Backoff::new(RETRY_DELAY_MIN, RETRY_DELAY_MAX),
            campaigned_at: None,
        };
        // Its leader may say so again and again, which must not put this off for ever.
        let is_repeated =
            |known: &PendingElection| cause == Cause::TransferStarted && known.cause == cause && known.vote == vote;
        match self.elections.entry(group) {
            // Found leaderless again: it is stood for already.
            Entry::Occupied(_) if cause == Cause::Leaderless => {}
            Entry::Occupied(known) if is_repeated(known.get()) => {}
            Entry::Occupied(mut known) => drop(known.insert(election)),
            Entry::Vacant(slot) => drop(slot.insert(election)),
        }
    }

    /// Elections of this node's that are under way; those that are over are forgotten.
    fn active_campaigns(&mut self, now: Instant) -> usize {
        let FailoverOptions { registry, liveness, .. } = &self.options;
        let mut active_campaigns = 0;
        self.elections.retain(|group, election| {
            let Some(campaigned_at) = election.campaigned_at else { return true };
            let is_needed = registry.get(*group).is_some_and(|control| election.is_needed(&control, liveness, now));
            active_campaigns +=
                usize::from(is_needed && now.saturating_duration_since(campaigned_at) < CAMPAIGN_SLOT_TIME);
            is_needed
        });
        active_campaigns
    }

    /// Stands for what is due, as far as there is room.
    async fn run_due_campaigns(&mut self) {
        let now = self.options.clock.now();
        let due = |election: &PendingElection| election.campaign_at <= now;
        if !self.elections.values().any(due) {
            return;
        }
        let mut free_slots = CAMPAIGNS_MAX.saturating_sub(self.active_campaigns(now));
        let mut waiting: Vec<(Instant, GroupId)> = self
            .elections
            .iter()
            .filter(|(_, pending)| due(pending))
            .map(|(group, pending)| (pending.campaign_at, *group))
            .collect();
        waiting.sort_unstable();
        for (_, group) in waiting {
            let Some(election) = self.elections.get_mut(&group) else { continue };
            let is_transfer = election.cause == Cause::TransferStarted;
            let control = self.options.registry.get(group);
            let liveness = &self.options.liveness;
            let Some(control) = control.filter(|control| election.is_needed(control, liveness, now)) else {
                self.elections.remove(&group);
                continue;
            };
            // Then it has its own timers, too.
            control.ticks.resume();
            // Who waits keeps its time, so whoever has waited longest is next. An heir waits for nobody: its leader has
            // stopped for it.
            // Who stands again leaves half of the room to those who have not stood yet: a group without a majority does so for ever.
            let lacks_slot = free_slots == 0 || (election.campaigned_at.is_some() && free_slots <= CAMPAIGNS_MAX / 2);
            if lacks_slot && !is_transfer {
                continue;
            }
            free_slots = free_slots.saturating_sub(1);
            election.campaigned_at = Some(now);
            let delay = election.backoff.next_delay();
            election.campaign_at = now + delay + jitter(delay);
            tracing::debug!(%group, cause = ?election.cause, vote = %control.core.vote(), "standing for election");
            if is_transfer && control.transfer.is_pending() {
                workarounds::step_down(&control.core).await; // found without a leader at the next looks
                continue;
            }
            if is_transfer {
                control.take_over_transfer(election.vote).await;
                continue;
            }
            match election.cause {
                // A node that only was not heard for a while, and leads on, is followed again with its next heartbeat.
                Cause::Suspected(_) => control.lease.revoke_on_suspicion(election.vote).await,
                Cause::Restarted(_) => control.lease.revoke(election.vote).await,
                Cause::TransferStarted | Cause::Leaderless => {}
            }
            control.campaign().await;
        }
    }
}

/// How many of a group's heirs stand before the one at `position`. Which one begins differs from group to group, or one node would get
/// all that another has led.
fn rank(group: GroupId, position: usize, candidates: usize) -> u32 {
    // The groups of one leader have ids at equal steps. Fibonacci hashing (Knuth, TAOCP 6.4) spreads those whatever the step.
    let first = (group.get().wrapping_mul(0x9E37_79B9_7F4A_7C15) >> 48) as usize;
    u32::try_from((position + first) % candidates).unwrap_or_default()
}

fn jitter(up_to: Duration) -> Duration {
    up_to.mul_f64(rand::random::<f64>())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::env::SystemClock;

    #[test]
    fn the_groups_of_a_failed_node_are_spread_over_the_candidates() {
        for (step, candidates) in [(3, 2), (4, 2), (6, 3), (5, 4), (8, 4)] {
            let mut firsts = vec![0; candidates];
            for group in (1..).step_by(step).take(300 * candidates).map(GroupId::new) {
                let ranks: Vec<u32> = (0..candidates).map(|position| rank(group, position, candidates)).collect();
                assert_eq!(ranks.iter().collect::<BTreeSet<_>>().len(), candidates, "no two stand at once: {ranks:?}");
                firsts[ranks.iter().position(|rank| *rank == 0).unwrap()] += 1;
            }
            assert!(firsts.iter().all(|count| (250..350).contains(count)), "{firsts:?} at steps of {step}");
        }
    }

    /// A leader that was taken for one without a majority would not call its followers for seconds, though all are there.
    #[test]
    fn after_a_stall_silence_is_ignored_for_as_long_as_the_stall() {
        let (start, beat) = (SystemClock.now(), Duration::from_millis(100));
        let mut scans = ScanSchedule::new(start, beat);
        let mut counted = Vec::new();
        // It stands still from the second second to the ninth.
        for tick in (0..20).chain(90..180) {
            let now = start + beat * tick;
            if scans.is_due(now) {
                counted.push((tick, now >= scans.silence_counts_from));
            }
        }
        let (before, after): (Vec<_>, Vec<_>) = counted.into_iter().partition(|(tick, _)| *tick < 90);
        assert!(before.len() > 5 && before.iter().all(|(_, silence_counts)| *silence_counts), "{before:?}");
        let again = after.iter().find(|(_, silence_counts)| *silence_counts).map(|(tick, _)| *tick);
        assert!(again.is_some_and(|tick| (155..165).contains(&tick)), "{after:?}");
    }
}
