//! Which groups do without ticks because their members are in contact. All that a tick does is to look whether a heartbeat or an
//! election is due, six times a second in each replica; neither is while the leader has each member's word, and each member its
//! leader's. A thousand partitions that get a record every few seconds spent most of a core on finding that out.
//!
//! ```text
//!   leader:     all have answered ───── patience ─────▶ ticks ─▶ heartbeat ─▶ all have answered
//!   follower:   leader was heard ────── patience + grace ──────▶ ticks, until it is heard again or an election is due
//! ```
//! Owns that decision, and takes it anew a few times a second; the ticks themselves are the `rest`'s. An election never waits for
//! it: whoever stands has ticks at once (`Pulse::rouse`), and timers go by the time that has passed, not by ticks.
//!
//! Invariant: a leader is in contact only while each other member, learners too, has answered lately. One that gets nothing, or
//! can't answer, needs heartbeats however busy the others are.

use std::{sync::Arc, time::Duration};

use openraft::{Instant as _, async_runtime::watch::WatchReceiver as _};
use parking_lot::Mutex;
use tokio::time::Instant;

use super::{pulse::Pulse, registry::Registry};
use crate::env::clock::deadline_after;

/// How often groups are looked at.
const LOOK_EVERY: Duration = Duration::from_millis(250);
/// A member has answered lately if it did within this part of its leader's lease.
const LEASE_PART: u32 = 3;
/// However long the lease: after 3 s without an answer a replica does not count as in sync, and two heartbeats must fit in before.
const PATIENCE_MAX: Duration = Duration::from_millis(1400);
/// What a follower gives its leader beyond that: for its next look, its first tick, and the way.
const GRACE: Duration = LOOK_EVERY.saturating_mul(3);

/// What a replica knows of its contact with the others, beyond what its core tells.
#[derive(Debug, Default)]
pub(super) struct Contact(Mutex<Times>);

#[derive(Debug, Default)]
struct Times {
    /// When it has last taken a request of a leader.
    heard: Option<Instant>,
    /// Words from before do not count.
    doubted: Option<Instant>,
}

impl Contact {
    /// A leader's request was taken.
    pub(super) fn note_heard(&self) {
        self.0.lock().heard = Some(deadline_after(Duration::ZERO));
    }

    /// What was said so far does not count.
    pub(super) fn doubt(&self) {
        self.0.lock().doubted = Some(deadline_after(Duration::ZERO));
    }

    /// Of a leader, whose other members have last answered so long ago, if ever.
    fn holds_with_all(&self, mut answered: impl Iterator<Item = Option<Duration>>, patience: Duration) -> bool {
        let patience = self.0.lock().since_doubt(patience);
        answered.all(|ago| ago.is_some_and(|ago| ago < patience))
    }

    /// Of any other replica.
    fn holds_with_leader(&self, patience: Duration) -> bool {
        let times = self.0.lock();
        times.heard.is_some_and(|at| at.elapsed() < times.since_doubt(patience + GRACE))
    }
}

impl Times {
    /// How old a word may be.
    fn since_doubt(&self, patience: Duration) -> Duration {
        self.doubted.map_or(patience, |at| at.elapsed().min(patience))
    }
}

/// Looks at all groups for as long as the node lives. A task of its own: a core that needs its ticks back waits for nobody.
pub async fn pace_ticks(registry: Arc<Registry>) {
    let mut looks = tokio::time::interval(LOOK_EVERY);
    looks.set_missed_tick_behavior(tokio::time::MissedTickBehavior::Delay);
    loop {
        looks.tick().await;
        registry.all().iter().filter(|(_, pulse)| !pulse.is_asleep()).for_each(|(_, pulse)| pulse.pace_ticks());
    }
}

impl Pulse {
    fn pace_ticks(&self) {
        let (id, patience) = (self.id(), PATIENCE_MAX.min(self.lease() / LEASE_PART));
        let holds = match &self.raft().data_metrics().borrow_watched().heartbeat {
            // Only a leader has this.
            Some(members) => {
                let others = members.iter().filter(|(member, _)| **member != id);
                let answered = others.map(|(_, heard)| heard.as_ref().map(|at| at.into_inner().elapsed()));
                self.contact().holds_with_all(answered, patience)
            }
            None => self.contact().holds_with_leader(patience),
        };
        // With quick timers it would be noticed too late that contact is lost.
        self.note_contact(holds && patience > LOOK_EVERY);
    }
}

#[cfg(test)]
mod tests {
    use tokio::time::advance;

    use super::*;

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

    #[tokio::test(start_paused = true)]
    async fn a_follower_waits_for_longer_than_its_leader_does() {
        let contact = Contact::default();
        assert!(!contact.holds_with_leader(PATIENCE), "it has heard of nobody");
        contact.note_heard();
        advance(PATIENCE + GRACE - MOMENT).await;
        assert!(contact.holds_with_leader(PATIENCE));
        advance(MOMENT).await;
        assert!(!contact.holds_with_leader(PATIENCE));
    }

    #[tokio::test(start_paused = true)]
    async fn after_a_doubt_only_newer_words_count() {
        let contact = Contact::default();
        let holds =
            |ago| (contact.holds_with_leader(PATIENCE), contact.holds_with_all([Some(ago)].into_iter(), PATIENCE));
        contact.note_heard();
        contact.doubt();
        advance(MOMENT).await;
        assert_eq!(holds(MOMENT), (false, false));
        contact.note_heard();
        assert_eq!(holds(Duration::ZERO), (true, true));
    }
}
