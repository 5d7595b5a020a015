//! The journal's queue: its cap, and those who wait for room with a thread or without one.

use std::{sync::Arc, time::Duration};

use shuttle::{
    future::{block_on, spawn},
    thread,
};

use super::cancelled;
use crate::{
    group::Group,
    queue::{Op, Pending, Queue},
};

/// Bytes that an operation without entries counts for.
const ONE: usize = 160;
/// A queue is below its cap while it holds one of them: so two may be queued, and one more of whoever was let in then.
const CAP: usize = 2 * ONE;

fn operation(group: &Arc<Group>) -> Pending {
    Pending::new(group, Op::Barrier, 0)
}

/// The journal's writer, until the queue is closed; how many operations there were.
fn write_all(queue: &Queue) -> usize {
    let mut written = 0;
    loop {
        let taken = queue.take(true, None);
        assert!(queue.bytes() <= CAP + 3 * ONE, "{} bytes", queue.bytes());
        // All of it at once: of those who wait one is told, and tells the next.
        queue.release(taken.normal.iter().map(|pending| pending.bytes).sum());
        written += taken.normal.len();
        if taken.closed && taken.normal.is_empty() {
            return written;
        }
    }
}

/// Tasks that wait without a thread, of which one gives up at first and one has nothing to write, and a thread that waits:
/// all get in.
pub fn whoever_waits_for_room_gets_it() {
    let (queue, group) = (Arc::new(Queue::new(CAP)), Arc::new(Group::default()));
    let writer = {
        let queue = queue.clone();
        thread::spawn(move || write_all(&queue))
    };
    let tasks: Vec<_> = (0..4)
        .map(|who| {
            let (queue, group) = (queue.clone(), group.clone());
            spawn(async move {
                for _ in 0..2 {
                    if who == 1 {
                        let _ = cancelled(queue.wait_for_capacity()).await;
                    }
                    queue.wait_for_capacity().await;
                    if who == 0 {
                        // What it had was refused: the one that was told has nothing to write, and tells the next.
                        queue.wake_next();
                        continue;
                    }
                    assert!(queue.push(operation(&group)).is_ok());
                    queue.wake_next();
                }
            })
        })
        .collect();
    let blocking = {
        let (queue, group) = (queue.clone(), group.clone());
        thread::spawn(move || {
            assert_eq!(queue.admit(Duration::MAX / 4), Ok(()));
            assert!(queue.push(operation(&group)).is_ok());
        })
    };
    block_on(async {
        for task in tasks {
            assert!(task.await.is_ok());
        }
    });
    assert!(blocking.join().is_ok());
    queue.close();
    assert_eq!(writer.join().ok(), Some(7));
    assert_eq!(queue.bytes(), 0);
}

/// The writer dies with a full queue: nobody waits for it for ever, and what was queued comes back.
pub fn nobody_waits_for_a_writer_that_is_gone() {
    let (queue, group) = (Arc::new(Queue::new(ONE)), Arc::new(Group::default()));
    assert!(queue.push(operation(&group)).is_ok());
    let waiting: Vec<_> = (0..2)
        .map(|_| {
            let (queue, group) = (queue.clone(), group.clone());
            spawn(async move {
                queue.wait_for_capacity().await;
                let queued = queue.push(operation(&group)).is_ok();
                queue.wake_next();
                queued
            })
        })
        .collect();
    let left = {
        let queue = queue.clone();
        thread::spawn(move || queue.shut_down().len())
    };
    assert_eq!(left.join().ok(), Some(1));
    block_on(async {
        for task in waiting {
            assert_eq!(task.await.ok(), Some(false));
        }
    });
}
