//! Random steps, elections and lost commits, in both formats of the state.

use rand::{RngExt as _, SeedableRng as _, rngs::StdRng};

use super::*;

const RECORDS: usize = 60;
const KEYS: u64 = 7;

fn random_queue(random: &mut StdRng) -> Fixture {
    let mut queue = Fixture::new((0..RECORDS as u64).map(|at| Some(at % KEYS)), true);
    for logged in queue.log.iter_mut().step_by(3) {
        logged.due_ms = Some(START_MS + random.random_range(0..200_000));
    }
    queue.settings.window = random.random_bool(0.5).then_some(20);
    queue.rules.deliveries_max = 3;
    queue
}

/// Checks a new lease against the running ones and the records that have ended.
fn check_lease(queue: &Fixture, offset: u64, live: &[(u64, u64, tokio::time::Instant)], ended: &[bool]) -> bool {
    let is_due = queue.log[offset as usize].due_ms.is_none_or(|due_ms| due_ms <= queue.clock.shared_ms);
    let is_key_free = live.iter().all(|(other, ..)| other % KEYS != offset % KEYS);
    let mut earlier = (offset % KEYS..offset).step_by(KEYS as usize).map(|at| at as usize);
    let is_in_order = earlier.all(|at| ended[at] || queue.log[at].due_ms.is_some());
    !ended[offset as usize] && is_due && is_key_free && is_in_order
}

#[test]
fn no_key_has_two_leases_and_no_record_returns_overtakes_or_is_lost() {
    for seed in 0..60 {
        let mut random = StdRng::seed_from_u64(seed);
        let mut queue = random_queue(&mut random);
        let mut live = Vec::new();
        let mut ended = [false; RECORDS];
        for worker in 0..3000 {
            live.retain(|(_, _, until)| *until > queue.clock.now);
            match random.random_range(0..21) {
                0 if seed % 3 == 0 => queue.elect_after_upgrade(),
                0 => queue.elect(),
                1 | 2 => queue.advance(Duration::from_secs(random.random_range(0..20))),
                3..10 => {
                    for offset in queue.lease(worker, random.random_range(1..4)) {
                        assert!(check_lease(&queue, offset, &live, &ended), "seed {seed}: {offset}");
                        live.push((offset, worker, queue.clock.now + LEASE));
                    }
                }
                10 => queue.store_letters().iter().for_each(|offset| ended[offset.get() as usize] = true),
                11 => {
                    queue.read();
                    queue.partition.backlog.snapshot(&queue.clock);
                    queue.partition.backlog.commit_failed();
                }
                step if !live.is_empty() => {
                    let (offset, holder, _) = live.swap_remove(random.random_range(0..live.len()));
                    let action = [nack(), nack(), nack_after(LEASE), Action::Ack][(step - 12).min(3)].clone();
                    assert_eq!(queue.settle(holder, offset, &action), Settled::Applied, "seed {seed}: {offset}");
                    ended[offset as usize] = matches!(action, Action::Ack);
                }
                _ => {}
            }
        }
        assert_eq!((ended, queue.committed.offset.get()), ([true; RECORDS], RECORDS as u64), "seed {seed}");
    }
}
