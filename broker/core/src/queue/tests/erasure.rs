//! Jobs whose records are erased.

use busbar_machine::group::queue::Totals;

use super::*;

impl Fixture {
    /// Hides records, and does what the leader's task does then.
    fn erase(&mut self, offsets: &[u64]) {
        for offset in offsets {
            self.log[*offset as usize].is_compacted = true;
        }
        let present = (0..).map(Offset::new).zip(&self.log).filter(|(_, logged)| !logged.is_compacted);
        let records = present.map(|(offset, logged)| Scanned { offset, due_ms: None, record: logged.record() });
        let chunk = Chunk { offsets: Offset::ZERO..Offset::new(self.log.len() as u64), records: records.collect() };
        self.partition.finish_erased(&chunk, |_| true);
        self.partition.backlog.end_erasure();
        self.commit();
    }

    fn has_committed(&self, text: &str) -> bool {
        String::from_utf8_lossy(&self.committed.state).contains(text)
    }
}

fn reject(reason: &str) -> Action {
    Action::Reject { reason: reason.into() }
}

#[test]
fn erased_jobs_end_in_every_phase_with_no_dead_letter_and_no_loss() {
    let mut queue = Fixture::plain(6);
    assert_eq!(queue.lease(1, 4), [0, 1, 2, 3]);
    queue.settle(1, 0, &reject("secret"));
    queue.settle(1, 1, &nack_after(LEASE));
    queue.settle(1, 3, &reject("stays"));
    assert!(queue.has_committed("secret"));

    queue.erase(&[0, 1, 2, 4]);
    assert!(!queue.has_committed("secret"));
    assert_eq!(queue.committed.offset, Offset::new(3));
    assert_eq!(queue.settle(1, 2, &reject("secret")), Settled::Applied);
    assert_eq!(queue.given_up(), [(3, "stays".to_owned())]);

    queue.advance(LEASE * 2);
    assert_eq!(queue.lease(2, 10), [5]);
    assert_eq!(queue.partition.backlog.totals, Totals::default());
}

#[test]
fn the_reason_of_a_finished_job_leaves_the_state_with_the_erasure() {
    let mut queue = Fixture::plain(10);
    assert_eq!(queue.lease(1, 10).len(), 10);
    queue.settle(1, 4, &reject("secret"));
    queue.store_letters();
    assert!(queue.has_committed("secret"), "the state has only been appended to");

    queue.erase(&[4]);
    assert!(!queue.has_committed("secret"));
}

#[test]
fn a_worker_keeps_the_key_of_an_erased_job_and_can_settle_its_whole_lease() {
    let mut queue = Fixture::new([1, 2, 1].map(Some), true).with_kafka_workers();
    assert_eq!(queue.lease(1, 10), [0, 1]);
    queue.erase(&[0]);
    assert_eq!(queue.lease(2, 10), [0; 0]);

    assert_eq!(queue.settle_all(1, &[0, 1], &Action::Ack), [Settled::Applied; 2]);
    assert_eq!(queue.lease(2, 10), [2]);
}

#[test]
fn an_erased_job_whose_lease_expires_is_not_delivered_again() {
    let mut queue = Fixture::plain(1);
    assert_eq!(queue.lease(1, 1), [0]);
    queue.erase(&[0]);

    queue.advance(LEASE * 2);
    assert_eq!(queue.lease(2, 1), [0; 0]);
    assert_eq!(queue.partition.backlog.job_count(), 0);
}
