//! The journal's queue: its cap, and its blocking and async waiters.

use std::{sync::Arc, time::Duration};

use shuttle::{
    future::{block_on, spawn},
    thread,
};

use super::cancelled;
use crate::{
    group::Group,
    queue::{Op, Pending, Queue, Taken},
};

/// The bytes charged for an operation without entries.
const ONE: usize = 160;
/// The queue is below its cap with one operation. So it can hold two, plus one per concurrently admitted caller.
const CAP: usize = 2 * ONE;

fn operation(group: &Arc<Group>) -> Pending {
    Pending::new(group, Op::Barrier, 0)
}

/// Mirrors the journal writer until the queue is closed. Returns the number of operations.
fn write_all(queue: &Queue) -> usize {
    let mut written = 0;
    loop {
        let mut taken = Taken::default();
        let is_closed = queue.take(&mut taken, true, None);
        assert!(queue.bytes() <= CAP + 3 * ONE, "{} bytes", queue.bytes());
        // Release everything at once: one async waiter is woken, and it must wake the next.
        queue.release(taken.normal.iter().map(|pending| pending.bytes).sum());
        written += taken.normal.len();
        if is_closed && taken.normal.is_empty() {
            return written;
        }
    }
}

/// Four async waiters and one blocking waiter are all admitted. One task cancels its first wait, and one queues
/// nothing.
pub fn every_waiter_is_admitted() {
    let queue = Arc::new(Queue::new(CAP));
    let group = Arc::new(Group::default());
    let writer = {
        let queue = queue.clone();
        thread::spawn(move || write_all(&queue))
    };
    let tasks: Vec<_> = (0..4)
        .map(|id| {
            let queue = queue.clone();
            let group = group.clone();
            spawn(async move {
                for _ in 0..2 {
                    if id == 1 {
                        let _ = cancelled(queue.wait_for_capacity()).await;
                    }
                    queue.wait_for_capacity().await;
                    if id == 0 {
                        // This task's append was rejected. It queues nothing, but must still wake the next waiter.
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
        let queue = queue.clone();
        let group = group.clone();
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

/// The writer exits while the queue is full. No waiter hangs, and the queued operation is returned.
pub fn waiters_are_released_when_the_writer_exits() {
    let queue = Arc::new(Queue::new(ONE));
    let group = Arc::new(Group::default());
    assert!(queue.push(operation(&group)).is_ok());
    let waiting: Vec<_> = (0..2)
        .map(|_| {
            let queue = queue.clone();
            let group = group.clone();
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
