//! Decides whether a replica is in contact with its peers, from the age of their last messages.

use std::time::Duration;

use busbar_env::clock::deadline_after;
use parking_lot::Mutex;
use tokio::time::Instant;

/// What a replica knows about contact with its peers, in addition to its core's metrics.
#[derive(Debug, Default)]
pub(crate) struct PeerContact(Mutex<Times>);

#[derive(Debug, Default)]
struct Times {
    /// When the replica last accepted a request from a leader.
    leader_request: Option<Instant>,
    /// Messages from before this time do not count.
    invalidated: Option<Instant>,
}

impl PeerContact {
    /// Records that the replica accepted a request from a leader.
    pub(crate) fn record_leader_request(&self) {
        self.0.lock().leader_request = Some(deadline_after(Duration::ZERO));
    }

    /// Disregards all messages received so far.
    pub(super) fn invalidate(&self) {
        self.0.lock().invalidated = Some(deadline_after(Duration::ZERO));
    }

    /// For a leader: whether every other member has responded within `timeout`. `ages` has the age of each member's
    /// last response, or `None` if it never responded.
    pub(super) fn has_all_members(&self, mut ages: impl Iterator<Item = Option<Duration>>, timeout: Duration) -> bool {
        let max_age = self.0.lock().max_age(timeout);
        ages.all(|age| age.is_some_and(|age| age < max_age))
    }

    /// For any other replica: whether the leader's lease lasts. The election timer starts only after the lease.
    pub(super) fn has_leader(&self, lease: Duration) -> bool {
        let times = self.0.lock();
        times.leader_request.is_some_and(|at| at.elapsed() < times.max_age(lease))
    }
}

impl Times {
    /// The age up to which a message counts.
    fn max_age(&self, timeout: Duration) -> Duration {
        self.invalidated.map_or(timeout, |at| at.elapsed().min(timeout))
    }
}

#[cfg(test)]
mod tests {
    use busbar_storage::Threading;
    use tokio::time::advance;

    use super::*;
    use crate::tests::fixture::{Fixture, follow};

    const TIMEOUT: Duration = Duration::from_secs(1);
    const MOMENT: Duration = Duration::from_millis(1);

    /// A quorum is not enough: a member that gets no entries would receive nothing from its leader.
    #[test]
    fn a_leader_needs_ticks_if_one_member_does_not_respond() {
        let (recent, late) = (Some(TIMEOUT / 2), Some(TIMEOUT));
        let cases: [(&[Option<Duration>], bool); 5] = [
            (&[], true),
            (&[recent, recent], true),
            (&[recent, late], false),
            (&[late, recent], false),
            (&[recent, recent, None], false),
        ];
        for (ages, want) in cases {
            assert_eq!(PeerContact::default().has_all_members(ages.iter().copied(), TIMEOUT), want, "{ages:?}");
        }
    }

    #[tokio::test(start_paused = true)]
    async fn a_follower_needs_no_ticks_while_the_lease_lasts() {
        let contact = PeerContact::default();
        assert!(!contact.has_leader(TIMEOUT), "no request has arrived");
        contact.record_leader_request();
        advance(TIMEOUT - MOMENT).await;
        assert!(contact.has_leader(TIMEOUT));
        advance(MOMENT).await;
        assert!(!contact.has_leader(TIMEOUT));
    }

    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn accepted_entries_count_as_contact_with_the_leader() {
        let fixture = Fixture::new(Threading::Threads);
        let group = fixture.start().await;
        let has_leader = || group.control.ticks.contact().has_leader(Duration::from_secs(3_600));
        assert!(!has_leader());
        follow(&group).await;
        assert!(has_leader());
        fixture.shut_down(group).await;
    }

    #[tokio::test(start_paused = true)]
    async fn only_messages_after_an_invalidation_count() {
        let contact = PeerContact::default();
        let in_contact = |age| (contact.has_leader(TIMEOUT), contact.has_all_members([Some(age)].into_iter(), TIMEOUT));
        contact.record_leader_request();
        contact.invalidate();
        advance(MOMENT).await;
        assert_eq!(in_contact(MOMENT), (false, false));
        contact.record_leader_request();
        assert_eq!(in_contact(Duration::ZERO), (true, true));
    }
}
