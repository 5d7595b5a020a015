//! Which groups do without ticks because their members are in contact. All that a tick does is to look whether a heartbeat or an
//! election is due, six times a second in each replica; neither is while the leader has each member's word, and each member its
//! leader's. A thousand partitions that get a record every few seconds spent most of a core on finding that out.
//!
//! ```text
//!   leader:     all have answered ───── patience ─────▶ ticks ─▶ heartbeat ─▶ all have answered
//!   follower:   leader was heard ────── its lease ──────▶ ticks, until it is heard again or an election is due
//! ```
//! Owns that decision, and takes it anew a few times a second; the ticks themselves are the `rest`'s. An election never waits for
//! it: whoever stands has ticks at once (`Pulse::rouse`), and timers go by the time that has passed, not by ticks.
//!
//! Invariant: a leader is in contact only while each other member, learners too, has answered lately. One that gets nothing, or
//! can't answer, needs heartbeats however busy the others are; but not while its whole node is out of reach, and in a crowd only now
//! and then.

use std::{sync::Arc, time::Duration};

use busbar_proto::NodeId;
use openraft::{Instant as _, async_runtime::watch::WatchReceiver as _};
use parking_lot::Mutex;
use tokio::time::Instant;

use crate::{
    env::clock::deadline_after,
    raft::{
        pulse::Pulse,
        registry::{CROWD, Registry},
    },
};

/// How often groups are looked at.
const LOOK_EVERY: Duration = Duration::from_millis(250);
/// However long the lease: after 3 s without an answer a replica does not count as in sync, and two heartbeats must fit in before.
const PATIENCE_MAX: Duration = Duration::from_millis(1400);
/// In a [`CROWD`] one has to do. Most quiet groups are asleep by then, and need none.
const PATIENCE_MAX_IN_CROWD: Duration = Duration::from_secs(2);
/// There a member that has not answered for so long is called in one of so many looks only, and the others with it.
const CALLED_IN_VAIN_AFTER: Duration = Duration::from_secs(3);
const CALLS_EVERY: u64 = 8;

/// What a replica knows of its contact with the others, beyond what its core tells.
#[derive(Debug, Default)]
pub(crate) struct Contact(Mutex<Times>);

#[derive(Debug, Default)]
struct Times {
    /// When it has last taken a request of a leader.
    heard: Option<Instant>,
    /// Words from before do not count.
    doubted: Option<Instant>,
}

impl Contact {
    /// A leader's request was taken.
    pub(crate) fn record_activity(&self) {
        self.0.lock().heard = Some(deadline_after(Duration::ZERO));
    }

    /// What was said so far does not count.
    pub(crate) fn doubt(&self) {
        self.0.lock().doubted = Some(deadline_after(Duration::ZERO));
    }

    /// Of a leader, whose other members have last answered so long ago, if ever.
    fn holds_with_all(&self, mut answered: impl Iterator<Item = Option<Duration>>, patience: Duration) -> bool {
        let patience = self.0.lock().since_doubt(patience);
        answered.all(|ago| ago.is_some_and(|ago| ago < patience))
    }

    /// Of any other replica: its own timer begins only when the lease has ended.
    fn holds_with_leader(&self, lease: Duration) -> bool {
        let times = self.0.lock();
        times.heard.is_some_and(|at| at.elapsed() < times.since_doubt(lease))
    }
}

impl Times {
    /// How old a word may be.
    fn since_doubt(&self, patience: Duration) -> Duration {
        self.doubted.map_or(patience, |at| at.elapsed().min(patience))
    }
}

/// Looks at the groups that are awake for as long as the node lives. A task of its own: a core that needs its ticks back waits for
/// nobody. `is_away`: whether a node is known to be out of reach.
pub async fn suppress_ticks(registry: Arc<Registry>, is_away: impl Fn(NodeId) -> bool) {
    let mut looks = tokio::time::interval(LOOK_EVERY);
    looks.set_missed_tick_behavior(tokio::time::MissedTickBehavior::Delay);
    for look in 0.. {
        looks.tick().await;
        let awake = registry.awake();
        for (group, pulse) in &awake {
            let has_turn = group.get() % CALLS_EVERY == look % CALLS_EVERY;
            pulse.suppress_ticks(
                if awake.len() > CROWD { Company::FairAdmission { has_turn } } else { Company::Few },
                &is_away,
            );
        }
    }
}

/// Among how many a group is awake on this node.
#[derive(Clone, Copy, Debug)]
enum Company {
    Few,
    /// `has_turn`: it may call in this look whoever has not answered for long.
    FairAdmission {
        has_turn: bool,
    },
}

impl Company {
    /// How lately a member must have answered its leader.
    fn patience(self, lease: Duration) -> Duration {
        match self {
            Self::Few => PATIENCE_MAX.min(lease / 3),
            Self::FairAdmission { .. } => PATIENCE_MAX_IN_CROWD.min(lease / 2),
        }
    }

    /// Whether a leader does without ticks for now, though a member has not answered for so long, if ever. Heartbeats that take
    /// longer than their interval count as lost: were all called again at once, none would ever be answered in time.
    fn waits_for_turn(self, unheard: Option<Duration>) -> bool {
        matches!(self, Self::FairAdmission { has_turn: false }) && unheard.is_none_or(|ago| ago > CALLED_IN_VAIN_AFTER)
    }
}

impl Pulse {
    fn suppress_ticks(&self, company: Company, is_away: impl Fn(NodeId) -> bool) {
        let (id, patience) = (self.id(), company.patience(self.lease()));
        let holds = match &self.raft().data_metrics().borrow_watched().heartbeat {
            // Only a leader has this.
            Some(members) => {
                let others = members.iter().filter(|(member, _)| **member != id && !is_away(NodeId::new(**member)));
                let mut answered = others.map(|(_, heard)| heard.as_ref().map(|at| at.into_inner().elapsed()));
                self.contact().holds_with_all(answered.clone(), patience)
                    || answered.any(|ago| company.waits_for_turn(ago))
            }
            None => self.contact().holds_with_leader(self.lease()),
        };
        // With quick timers it would be noticed too late that contact is lost.
        self.note_contact(holds && patience > LOOK_EVERY);
    }
}

#[cfg(test)]
mod tests {
    use busbar_storage::Threading;
    use tokio::time::advance;

    use super::*;
    use crate::raft::ending_tests::{World, follow};

    const PATIENCE: Duration = Duration::from_secs(1);
    const MOMENT: Duration = Duration::from_millis(1);

    /// A majority does not do: whoever gets no entries would hear of nobody.
    #[test]
    fn a_leader_needs_its_ticks_for_one_member_that_does_not_answer() {
        let (lately, late) = (Some(PATIENCE / 2), Some(PATIENCE));
        let cases: [(&[Option<Duration>], bool); 5] = [
            (&[], true),
            (&[lately, lately], true),
            (&[lately, late], false),
            (&[late, lately], false),
            (&[lately, lately, None], false),
        ];
        for (answered, want) in cases {
            assert_eq!(Contact::default().holds_with_all(answered.iter().copied(), PATIENCE), want, "{answered:?}");
        }
    }

    #[test]
    fn only_in_a_crowd_and_after_calls_in_vain_does_a_leader_wait_for_its_turn() {
        let (called_once, in_vain) = (Some(PATIENCE_MAX_IN_CROWD + LOOK_EVERY * 2), Some(CALLED_IN_VAIN_AFTER * 2));
        let (waiting, next) = (Company::FairAdmission { has_turn: false }, Company::FairAdmission { has_turn: true });
        assert!(waiting.waits_for_turn(in_vain) && waiting.waits_for_turn(None));
        assert!(!waiting.waits_for_turn(called_once));
        assert!(!next.waits_for_turn(in_vain) && !Company::Few.waits_for_turn(in_vain));
    }

    #[tokio::test(start_paused = true)]
    async fn a_follower_needs_no_ticks_while_the_lease_holds() {
        let contact = Contact::default();
        assert!(!contact.holds_with_leader(PATIENCE), "it has heard of nobody");
        contact.record_activity();
        advance(PATIENCE - MOMENT).await;
        assert!(contact.holds_with_leader(PATIENCE));
        advance(MOMENT).await;
        assert!(!contact.holds_with_leader(PATIENCE));
    }

    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn entries_that_a_follower_takes_are_its_leaders_word() {
        let world = World::new(Threading::Threads);
        let group = world.start().await;
        let has_heard = || group.pulse.contact().holds_with_leader(Duration::from_secs(3_600));
        assert!(!has_heard());
        follow(&group).await;
        assert!(has_heard());
        world.end(group).await;
    }

    #[tokio::test(start_paused = true)]
    async fn after_a_doubt_only_newer_words_count() {
        let contact = Contact::default();
        let holds =
            |ago| (contact.holds_with_leader(PATIENCE), contact.holds_with_all([Some(ago)].into_iter(), PATIENCE));
        contact.record_activity();
        contact.doubt();
        advance(MOMENT).await;
        assert_eq!(holds(MOMENT), (false, false));
        contact.record_activity();
        assert_eq!(holds(Duration::ZERO), (true, true));
    }
}
