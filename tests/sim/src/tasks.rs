//! A machine's tokio runtime, driven manually until all of its tasks are blocked.
//!
//! When no task is ready, tokio calls `epoll_wait` with the time to its next timer as the timeout. In a simulation that
//! call goes to [`os`], which records the timeout and returns at once. The simulation thus knows when each machine has
//! work next, and skips the machine until then.
//!
//! Invariant: no time passes while tasks run, unless a task busy-waits on the clock.

use std::{
    cell::Cell,
    future::poll_fn,
    task::{Poll, Waker},
    time::Duration,
};

use tokio::{
    runtime::{Builder, EnterGuard, Runtime, RuntimeMetrics},
    task::JoinHandle,
};

use crate::os;

thread_local! {
    /// Ends the current [`Tasks::run`].
    static END: Cell<Option<Waker>> = const { Cell::new(None) };
}

/// The tasks of one machine. They belong to the creating thread, and dropping this cancels them.
pub struct Tasks {
    runtime: Runtime,
    metrics: RuntimeMetrics,
    /// When the next timer is due.
    timer: Option<Duration>,
}

impl Default for Tasks {
    /// Creates a runtime without tasks.
    fn default() -> Self {
        let built = Builder::new_current_thread()
            .enable_all()
            .on_thread_unpark(on_unpark)
            .on_thread_start(|| panic!("a blocking task started a thread outside the simulation"))
            .build();
        let runtime = built.unwrap_or_else(|error| panic!("no runtime: {error}"));
        Self { metrics: runtime.metrics(), runtime, timer: None }
    }
}

/// Called after `epoll_wait`. With a zero timeout tokio still has work; otherwise all tasks are blocked.
fn on_unpark() {
    if os::epoll_timeout() != Some(Duration::ZERO) {
        END.take().into_iter().for_each(Waker::wake);
    }
}

impl Tasks {
    /// Spawns a task.
    pub fn spawn<T: Send + 'static>(&self, task: impl Future<Output = T> + Send + 'static) -> JoinHandle<T> {
        self.runtime.spawn(task)
    }

    /// Enters the runtime's context until the guard is dropped.
    pub fn enter(&self) -> EnterGuard<'_> {
        self.runtime.enter()
    }

    /// When a task is ready next, absent outside events. `None` means never.
    pub fn due(&self) -> Option<Duration> {
        let is_woken = self.metrics.global_queue_depth() > 0;
        if is_woken { Some(Duration::ZERO) } else { self.timer }
    }

    /// Calls `first` in the runtime's context, then runs the tasks until all are blocked.
    pub fn run(&mut self, first: impl FnOnce()) {
        let mut first = Some(first);
        self.runtime.block_on(poll_fn(|cx| match first.take() {
            Some(first) => {
                END.set(Some(cx.waker().clone()));
                first();
                Poll::Pending
            }
            None => Poll::Ready(()),
        }));
        self.timer = os::epoll_timeout().map(|epoll_timeout| os::elapsed() + epoll_timeout);
    }
}

#[cfg(test)]
mod tests {
    use std::{
        sync::mpsc::{Receiver, channel},
        thread,
    };

    use tokio::{sync::oneshot, time::sleep};

    use super::*;

    /// Runs the test on its own thread, because a thread stays simulated once it is.
    fn simulated(test: impl FnOnce() + Send + 'static) {
        let ran = thread::spawn(move || {
            os::begin(1);
            test();
        });
        ran.join().expect("no panic");
    }

    fn all(receiver: &Receiver<u32>) -> Vec<u32> {
        receiver.try_iter().collect()
    }

    #[test]
    fn due_reports_the_next_timer() {
        simulated(|| {
            let mut tasks = Tasks::default();
            let (sender, receiver) = channel();
            for ms in [300, 5, 7_000] {
                let sender = sender.clone();
                tasks.spawn(async move {
                    sleep(Duration::from_millis(ms)).await;
                    sender.send(ms as u32).expect("the receiver exists");
                });
            }
            assert_eq!(tasks.due(), Some(Duration::ZERO), "new tasks wait to be run");
            let mut seen = Vec::new();
            let mut wake_ups = 0;
            loop {
                tasks.run(|| {});
                seen.extend(all(&receiver).into_iter().map(|ms| (ms, os::elapsed().as_millis() as u32)));
                let Some(due) = tasks.due() else { break };
                assert!(due > os::elapsed(), "nothing is left that could be done now");
                os::set_elapsed(due);
                wake_ups += 1;
            }
            assert_eq!(seen, [(5, 5), (300, 300), (7_000, 7_000)]);
            assert!(wake_ups < 12, "{wake_ups} wake-ups for three timers");
        });
    }

    #[test]
    fn an_outside_wake_makes_a_task_due() {
        simulated(|| {
            let mut tasks = Tasks::default();
            let (sender, receiver) = channel();
            let (wake, woken) = oneshot::channel::<()>();
            tasks.spawn(async move {
                woken.await.expect("the sender exists");
                sender.send(1).expect("the receiver exists");
            });
            tasks.run(|| {});
            assert_eq!((tasks.due(), all(&receiver)), (None, vec![]));
            wake.send(()).expect("it waits");
            assert_eq!(tasks.due(), Some(Duration::ZERO));
            tasks.run(|| {});
            assert_eq!((tasks.due(), all(&receiver)), (None, vec![1]));
        });
    }
}
