//! Reports between two nodes, with losses and restarts.

use busbar_peer::leaders::Led;
use busbar_proto::PartitionId;

use super::*;
use crate::{
    cluster::leaders::{Leaders, REPORT_TIMEOUT},
    env::{Clock as _, SystemClock},
};

struct TestNode {
    id: NodeId,
    peer: Recipient,
    outbox: Outbox,
    leaders: Leaders,
    now: Instant,
}

impl TestNode {
    /// Node 1 or 2.
    fn new(id: u64, boot: u64) -> Self {
        let peer = Recipient { node: NodeId::new(3 - id), connection: 1, needs_bounds: false };
        let outbox = Outbox::new(boot);
        let leaders = Leaders::default();
        Self { id: NodeId::new(id), peer, outbox, leaders, now: SystemClock.now() }
    }

    fn lead(&mut self, groups: &[u64], high_watermark: u64) {
        for &group in groups {
            self.outbox.set(Led { group, term: 1, high_watermark, ..Led::default() });
        }
        self.outbox.keep_only(&groups.iter().copied().map(GroupId::new).collect::<Vec<_>>());
    }

    fn flush(&mut self, is_periodic: bool) -> Option<LeaderReport> {
        let round = Round { header: LeaderReport::default(), is_periodic, now: self.now };
        self.outbox.flush(&round, &[self.peer], &self.leaders).pop().map(|(_, report)| report)
    }

    /// Returns how many groups the report names, if there is one.
    fn send(&mut self, to: &Self, is_periodic: bool) -> Option<usize> {
        let report = self.flush(is_periodic)?;
        let named = report.led.len() + report.dropped.len();
        to.leaders.receive(self.id, to.now, report);
        Some(named)
    }

    fn led_by_peer(&self) -> Vec<u64> {
        let led: Vec<u64> = (0..10).filter(|group| self.leaders.leader(GroupId::new(*group)).is_some()).collect();
        assert!(self.leaders.led_by(self.peer.node).iter().map(|group| group.get()).eq(led.iter().copied()));
        led
    }
}

/// Two nodes that have confirmed each other's lists. The first leads the groups 1 to 3.
fn pair() -> (TestNode, TestNode) {
    let mut one = TestNode::new(1, u64::MAX);
    let mut two = TestNode::new(2, 200);
    one.lead(&[1, 2, 3], 0);
    assert_eq!([one.send(&two, true), two.send(&one, true), one.send(&two, true)], [Some(3), Some(0), Some(0)]);
    (one, two)
}

#[test]
fn only_changes_are_sent_and_bounds_only_to_coordinators() {
    let (mut one, mut two) = pair();
    one.lead(&[1, 2, 3], 7);
    assert_eq!(one.send(&two, false), None);
    one.lead(&[2, 3, 4], 7);
    assert_eq!((one.send(&two, false), two.led_by_peer()), (Some(2), vec![2, 3, 4]));
    assert!(two.leaders.has_list_of(one.id), "a round without a report is no gap");
    one.peer.needs_bounds = true;
    for end in [7, 8] {
        one.lead(&[2, 3, 4], end);
        assert_eq!(one.send(&two, false), Some(3));
        assert_eq!(
            two.leaders.bounds(GroupId::new(2), PartitionId::new(0)).map(|it| it.high_watermark.get()),
            Some(end)
        );
        two.send(&one, true);
    }
}

#[test]
fn a_lost_or_late_report_is_followed_by_a_whole_one() {
    let (mut one, mut two) = pair();
    one.lead(&[2, 3, 4], 0);
    let lost = one.flush(false).unwrap();
    for is_late in [false, true] {
        if is_late {
            two.leaders.receive(one.id, two.now, lost.clone());
        }
        one.lead(&[2, 3, 5], 0);
        one.send(&two, true);
        assert_eq!(two.send(&one, false), Some(0), "it asks at once");
        assert!(one.flush(false).is_some(), "the first whole report is lost too");
        assert_eq!((one.send(&two, false), two.led_by_peer()), (Some(3), vec![2, 3, 5]));
        two.send(&one, false);
        assert_eq!(one.send(&two, false), None);
    }
}

#[test]
fn a_restarted_node_replaces_its_list_even_if_its_first_report_is_lost() {
    let (_, mut two) = pair();
    let mut one = TestNode::new(1, 100);
    one.lead(&[3], 0);
    one.flush(true);
    for _ in 0..2 {
        two.send(&one, true);
        one.send(&two, true);
    }
    assert_eq!(two.led_by_peer(), [3]);
}

#[test]
fn a_new_connection_carries_whole_reports_until_the_list_is_confirmed() {
    let (mut one, mut two) = pair();
    one.peer.connection += 1;
    assert_eq!([one.send(&two, true), one.send(&two, true)], [Some(3); 2]);
    two.send(&one, true);
    assert_eq!(one.send(&two, true), Some(0));
}

#[test]
fn a_silent_node_leads_again_with_its_next_report() {
    let (mut one, mut two) = pair();
    two.now += REPORT_TIMEOUT * 2;
    two.leaders.expire(two.now);
    assert!(two.led_by_peer().is_empty());
    assert_eq!((one.send(&two, true), two.led_by_peer()), (Some(0), vec![1, 2, 3]));
    one.now = two.now;
    assert_eq!(one.send(&two, true), Some(3), "a node that is not heard can't ask for a whole report");
}
