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

use busbar_proto::{
    GroupId, NodeId,
    peer::{self as wire, frame::Body},
};
use openraft::vote::RaftLeaderId as _;
use tokio::sync::mpsc;

use super::liveness::Liveness;
use crate::{
    env::Clock,
    raft::{
        adapter::convert,
        network::{Links, link::Lane},
        pulse::Pulse,
        registry::Registry,
        types::RaftVote,
    },
};

/// Between two voters that stand for one group: the time of an undisturbed election.
const RANK_STEP: Duration = Duration::from_millis(60);
/// Between two attempts of one voter, at first and at most.
const AGAIN: Duration = Duration::from_millis(100);
const AGAIN_MAX: Duration = Duration::from_millis(1000);
/// How often groups without a leader are looked for.
const LOOK_EVERY: Duration = Duration::from_millis(250);
/// Time for an heir that was named to take over. Its leader takes nothing meanwhile, and openraft has no way back.
const HEIR_PATIENCE: Duration = Duration::from_millis(400);
/// Groups that are stood for at one time: a node that led thousands of them is followed in some of them after the other,
/// instead of in none for long.
const STANDING_MAX: usize = 64;
/// How long an election under way counts as one of those.
const STANDING_FOR: Duration = Duration::from_millis(500);
/// Between two looks for elections that are over, while more groups wait for theirs.
const NEXT_AFTER: Duration = Duration::from_millis(10);
/// News not looked at yet.
const NEWS_QUEUED: usize = 16_384;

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
enum Word {
    Restarted(NodeId),
    GivenAway(GroupId, RaftVote),
    Missed(GroupId),
}

/// Tells a [`Failover`] what peers say. Cheap to clone. Should too much be queued, the groups' own timers do.
#[derive(Clone, Debug)]
pub struct FailoverEvents(mpsc::Sender<Word>);

impl FailoverEvents {
    /// The node's process is a new one.
    pub(crate) fn restarted(&self, node: NodeId) {
        let _ = self.0.try_send(Word::Restarted(node));
    }

    /// The leader of this vote has named another node as the group's heir.
    pub(crate) fn given_away(&self, group: GroupId, vote: RaftVote) {
        let _ = self.0.try_send(Word::GivenAway(group, vote));
    }

    /// Somebody misses the leader of a group that slept, and its node lives.
    pub(crate) fn missed(&self, group: GroupId) {
        let _ = self.0.try_send(Word::Missed(group));
    }
}

/// Why nobody leads a group.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Cause {
    /// Its leader's node is silent.
    Silent(NodeId),
    /// Its leader's process is a new one, which leads nothing.
    Restarted(NodeId),
    /// Its leader has given it away.
    GivenAway,
    /// Nobody is known to lead it.
    Leaderless,
}

impl Cause {
    fn lost(self) -> Option<NodeId> {
        match self {
            Self::Silent(node) | Self::Restarted(node) => Some(node),
            Self::GivenAway | Self::Leaderless => None,
        }
    }
}

/// A group whose leader is lost.
struct Vacancy {
    cause: Cause,
    /// The reign that is over.
    vote: RaftVote,
    stand_at: Instant,
    again: Duration,
    /// This node stands since then.
    stood: Option<Instant>,
}

impl Vacancy {
    /// Whether nobody has followed, and the lost leader is not back.
    fn is_open(&self, pulse: &Pulse, liveness: &Liveness, now: Instant) -> bool {
        let is_over = pulse.vote() == self.vote || pulse.leader().is_none();
        match self.cause {
            Cause::Silent(node) => is_over && liveness.is_suspect(node, now),
            Cause::Restarted(_) => is_over,
            Cause::GivenAway => pulse.vote() == self.vote,
            Cause::Leaderless => !pulse.is_led(),
        }
    }
}

/// When groups are looked at.
struct Looks {
    at: Instant,
    /// Later than this by itself no look is.
    late: Duration,
    /// Before that nobody's silence counts: this node has stood still, and what it would have heard was held up with it.
    counts_from: Instant,
    /// How many there were.
    count: u64,
}

impl Looks {
    fn new(now: Instant, beat: Duration) -> Self {
        Self { at: now + LOOK_EVERY, late: LOOK_EVERY.max(beat), counts_from: now, count: 0 }
    }

    /// Whether it is time; the next time is later.
    fn is_due(&mut self, now: Instant) -> bool {
        if now < self.at {
            return false;
        }
        let late = now.saturating_duration_since(self.at);
        if late > self.late {
            self.counts_from = now + late; // as much time as was missed
        }
        self.at = now + LOOK_EVERY;
        self.count += 1;
        true
    }
}

/// See the module.
pub struct Failover {
    options: FailoverOptions,
    news: mpsc::Receiver<Word>,
    suspects: BTreeSet<NodeId>,
    vacancies: BTreeMap<GroupId, Vacancy>,
    looks: Looks,
    leaderless: BTreeSet<GroupId>,
}

impl Failover {
    /// Ready to run.
    pub fn new(options: FailoverOptions) -> (Self, FailoverEvents) {
        let (tell, news) = mpsc::channel(NEWS_QUEUED);
        let looks = Looks::new(options.clock.now(), options.beat);
        let (suspects, vacancies, leaderless) = Default::default();
        (Self { options, news, suspects, vacancies, looks, leaderless }, FailoverEvents(tell))
    }

    /// For as long as the node lives.
    pub async fn run(mut self) {
        let mut looks = tokio::time::interval(self.options.beat);
        looks.set_missed_tick_behavior(tokio::time::MissedTickBehavior::Delay);
        loop {
            let stand_at = self.vacancies.values().map(|vacancy| vacancy.stand_at).min();
            let pause = stand_at.map(|at| at.saturating_duration_since(self.options.clock.now()).max(NEXT_AFTER));
            tokio::select! {
                _ = looks.tick() => {
                    self.suspect();
                }
                Some(word) = self.news.recv() => self.on_word(word),
                () = tokio::time::sleep(pause.unwrap_or_default()), if pause.is_some() => {}
            }
            self.stand().await;
        }
    }

    fn on_word(&mut self, word: Word) {
        match word {
            Word::Restarted(node) => {
                tracing::info!(%node, "a peer's process was started anew: its groups are led by others, or elect");
                self.vacate(node, Cause::Restarted(node));
            }
            // Only of the leader that is followed: an old word must not depose a new leader.
            Word::GivenAway(group, vote) => {
                let pulse = self.options.registry.pulse(group);
                if let Some(pulse) = pulse.filter(|pulse| pulse.vote() == vote) {
                    self.open(group, &pulse, Cause::GivenAway);
                }
            }
            Word::Missed(group) => self.call(group),
        }
    }

    /// Wakes the leader of a group that was woken here: it has to say that it leads before its lease is asked for.
    fn call(&self, group: GroupId) {
        let Some(pulse) = self.options.registry.pulse(group) else { return };
        let Some(leader) = pulse.leader().filter(|leader| *leader != self.options.node) else { return };
        // A request for its vote that it can't but refuse.
        let vote = RaftVote::new(pulse.vote().leader_id().term(), self.options.node.get());
        let message =
            wire::Vote { vote: Some(convert::vote_to_wire(&vote)), last: None, pre_vote: true, transfer: false };
        self.options.links.get(leader, Lane::Control).notify(group, 0, Body::Vote(message));
    }

    /// Looks for nodes that have fallen silent, and for groups that nobody leads.
    fn suspect(&mut self) {
        let now = self.options.clock.now();
        self.options.liveness.looked(self.options.beat, now);
        let mut peers = self.options.links.peers();
        peers.extend(&self.suspects);
        let looks_at_groups = self.looks.is_due(now);
        // Of thousands of groups not even the list is made for each beat.
        let groups = if looks_at_groups { self.options.registry.due_at(self.looks.count) } else { Vec::new() };
        if looks_at_groups {
            peers.extend(groups.iter().filter_map(|(_, pulse)| pulse.leader()));
        }
        let silent = |node: &NodeId| *node != self.options.node && self.options.liveness.is_suspect(*node, now);
        let suspects: BTreeSet<NodeId> = peers.into_iter().filter(silent).collect();
        let news: Vec<NodeId> = suspects.difference(&self.suspects).copied().collect();
        self.suspects = suspects;
        for node in news {
            tracing::warn!(%node, "a peer is silent: its groups elect");
            self.vacate(node, Cause::Silent(node));
        }
        if looks_at_groups {
            let counts = now >= self.looks.counts_from;
            for (_, pulse) in &groups {
                pulse.pace_heartbeats(counts);
                pulse.heed_pledge();
            }
            // Twice in a row: an election that is under way is left alone.
            for (group, pulse) in groups.iter().filter(|(_, pulse)| pulse.waits_for_heir()) {
                if !self.vacancies.contains_key(group) {
                    self.open(*group, pulse, Cause::GivenAway);
                }
            }
            let leaderless: BTreeSet<GroupId> =
                groups.iter().filter(|(_, pulse)| !pulse.is_led()).map(|(group, _)| *group).collect();
            // Or the next look would pass it by.
            groups.iter().filter(|(group, _)| leaderless.contains(group)).for_each(|(_, pulse)| _ = pulse.wake());
            let lost: BTreeSet<GroupId> = &leaderless & &self.leaderless;
            for (group, pulse) in groups.iter().filter(|(group, _)| lost.contains(group)) {
                self.open(*group, pulse, Cause::Leaderless);
            }
            self.leaderless = leaderless;
            // Opened after their leader's node had fallen silent: nobody has told them.
            let heard_of_none = |group: &GroupId, pulse: &Pulse| {
                pulse.leader().filter(|leader| self.suspects.contains(leader) && !self.vacancies.contains_key(group))
            };
            let late: Vec<_> =
                groups.iter().filter_map(|(group, pulse)| Some((group, pulse, heard_of_none(group, pulse)?))).collect();
            for (group, pulse, leader) in late {
                self.open(*group, pulse, Cause::Silent(leader));
            }
        }
    }

    /// A node leads no more.
    fn vacate(&mut self, node: NodeId, cause: Cause) {
        for (group, pulse) in self.options.registry.all() {
            if pulse.leader() == Some(node) {
                self.open(group, &pulse, cause);
            }
        }
    }

    fn open(&mut self, group: GroupId, pulse: &Pulse, cause: Cause) {
        let Some((place, heirs)) = pulse.place_among_heirs(cause.lost()) else { return };
        let patience = if cause == Cause::GivenAway { HEIR_PATIENCE } else { Duration::ZERO };
        let pause = patience + RANK_STEP * rank(group, place, heirs) + jitter(RANK_STEP / 4);
        let stand_at = self.options.clock.now() + pause;
        let vote = pulse.vote();
        let vacancy = Vacancy { cause, vote, stand_at, again: AGAIN, stood: None };
        // Its leader may say so again and again, which must not put this off for ever.
        let is_told_again = |known: &Vacancy| cause == Cause::GivenAway && known.cause == cause && known.vote == vote;
        match self.vacancies.entry(group) {
            // Found leaderless again: it is stood for already.
            Entry::Occupied(_) if cause == Cause::Leaderless => {}
            Entry::Occupied(known) if is_told_again(known.get()) => {}
            Entry::Occupied(mut known) => drop(known.insert(vacancy)),
            Entry::Vacant(place) => drop(place.insert(vacancy)),
        }
    }

    /// Elections of this node's that are under way; those that are over are forgotten.
    fn standing(&mut self, now: Instant) -> usize {
        let FailoverOptions { registry, liveness, .. } = &self.options;
        let mut standing = 0;
        self.vacancies.retain(|group, vacancy| {
            let Some(stood) = vacancy.stood else { return true };
            let is_open = registry.pulse(*group).is_some_and(|pulse| vacancy.is_open(&pulse, liveness, now));
            standing += usize::from(is_open && now.saturating_duration_since(stood) < STANDING_FOR);
            is_open
        });
        standing
    }

    /// Stands for what is due, as far as there is room.
    async fn stand(&mut self) {
        let now = self.options.clock.now();
        let due = |vacancy: &Vacancy| vacancy.stand_at <= now;
        if !self.vacancies.values().any(due) {
            return;
        }
        let mut room = STANDING_MAX.saturating_sub(self.standing(now));
        let mut waiting: Vec<(Instant, GroupId)> =
            self.vacancies.iter().filter(|(_, v)| due(v)).map(|(group, v)| (v.stand_at, *group)).collect();
        waiting.sort_unstable();
        for (_, group) in waiting {
            let Some(vacancy) = self.vacancies.get_mut(&group) else { continue };
            let is_given = vacancy.cause == Cause::GivenAway;
            let pulse = self.options.registry.pulse(group);
            let liveness = &self.options.liveness;
            let Some(pulse) = pulse.filter(|pulse| vacancy.is_open(pulse, liveness, now)) else {
                self.vacancies.remove(&group);
                continue;
            };
            // Then it has its own timers, too.
            pulse.rouse();
            // Who waits keeps its time, so whoever has waited longest is next. An heir waits for nobody: its leader has
            // stopped for it.
            // Who stands again leaves half of the room to those who have not stood yet: a group without a majority does so for ever.
            let is_short = room == 0 || (vacancy.stood.is_some() && room <= STANDING_MAX / 2);
            if is_short && !is_given {
                continue;
            }
            room = room.saturating_sub(1);
            vacancy.stood = Some(now);
            vacancy.stand_at = now + vacancy.again + jitter(vacancy.again);
            vacancy.again = (vacancy.again * 2).min(AGAIN_MAX);
            tracing::debug!(%group, cause = ?vacancy.cause, vote = %pulse.vote(), "standing for election");
            if is_given && pulse.waits_for_heir() {
                pulse.step_down().await; // found without a leader at the next looks
                continue;
            }
            if is_given {
                pulse.inherit(vacancy.vote).await;
                continue;
            }
            match vacancy.cause {
                // A node that only was not heard for a while, and leads on, is followed again with its next heartbeat.
                Cause::Silent(_) => pulse.doubt(vacancy.vote).await,
                Cause::Restarted(_) => pulse.drop_lease(vacancy.vote).await,
                Cause::GivenAway | Cause::Leaderless => {}
            }
            pulse.stand().await;
        }
    }
}

/// How many of a group's heirs stand before the one at `place`. Which one begins differs from group to group, or one node would get
/// all that another has led.
fn rank(group: GroupId, place: usize, heirs: usize) -> u32 {
    // The groups of one leader have ids at equal steps. Fibonacci hashing (Knuth, TAOCP 6.4) spreads those whatever the step.
    let first = (group.get().wrapping_mul(0x9E37_79B9_7F4A_7C15) >> 48) as usize;
    u32::try_from((place + first) % heirs).unwrap_or_default()
}

fn jitter(up_to: Duration) -> Duration {
    up_to.mul_f64(rand::random::<f64>())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::env::SystemClock;

    #[test]
    fn the_groups_of_a_lost_node_are_shared_among_its_heirs() {
        for (step, heirs) in [(3, 2), (4, 2), (6, 3), (5, 4), (8, 4)] {
            let mut firsts = vec![0; heirs];
            for group in (1..).step_by(step).take(300 * heirs).map(GroupId::new) {
                let ranks: Vec<u32> = (0..heirs).map(|place| rank(group, place, heirs)).collect();
                assert_eq!(ranks.iter().collect::<BTreeSet<_>>().len(), heirs, "no two stand at once: {ranks:?}");
                firsts[ranks.iter().position(|rank| *rank == 0).unwrap()] += 1;
            }
            assert!(firsts.iter().all(|count| (250..350).contains(count)), "{firsts:?} at steps of {step}");
        }
    }

    /// A leader that was taken for one without a majority would not call its followers for seconds, though all are there.
    #[test]
    fn after_a_standstill_silence_does_not_count_for_as_long() {
        let (began, beat) = (SystemClock.now(), Duration::from_millis(100));
        let mut looks = Looks::new(began, beat);
        let mut counted = Vec::new();
        // It stands still from the second second to the ninth.
        for tick in (0..20).chain(90..180) {
            let now = began + beat * tick;
            if looks.is_due(now) {
                counted.push((tick, now >= looks.counts_from));
            }
        }
        let (before, after): (Vec<_>, Vec<_>) = counted.into_iter().partition(|(tick, _)| *tick < 90);
        assert!(before.len() > 5 && before.iter().all(|(_, counts)| *counts), "{before:?}");
        let again = after.iter().find(|(_, counts)| *counts).map(|(tick, _)| *tick);
        assert!(again.is_some_and(|tick| (155..165).contains(&tick)), "{after:?}");
    }
}
