//! Spares a busy task the polls of a future that rarely makes progress.
//!
//! `select!` polls all its branches for each event. A timer or a cancellation token takes locks or registers its waker
//! each time, which costs more than a small message.

use std::{
    pin::Pin,
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
    },
    task::{Context, Poll, Wake, Waker},
};

/// Polls a pending future again only after it has woken its task, or has moved to another.
pub struct WhenWoken<F> {
    future: Pin<Box<F>>,
    /// The waker with which the future is pending.
    relay: Option<Arc<Relay>>,
}

struct Relay {
    is_woken: AtomicBool,
    task: Waker,
}

impl Wake for Relay {
    fn wake(self: Arc<Self>) {
        self.is_woken.store(true, Ordering::Release);
        self.task.wake_by_ref();
    }
}

impl<F> WhenWoken<F> {
    /// Wraps `future`. Each of its wake-ups costs an allocation.
    pub fn new(future: F) -> Self {
        Self { future: Box::pin(future), relay: None }
    }

    /// The future.
    pub fn get(&self) -> &F {
        &self.future
    }

    /// The future, for a change such as a timer's reset. The next poll reaches it.
    pub fn modify(&mut self) -> Pin<&mut F> {
        self.relay = None;
        self.future.as_mut()
    }
}

impl<F: Future> Future for WhenWoken<F> {
    type Output = F::Output;

    fn poll(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<F::Output> {
        if let Some(relay) = &self.relay
            && !relay.is_woken.load(Ordering::Acquire)
            && relay.task.will_wake(context.waker())
        {
            return Poll::Pending;
        }
        let relay = Arc::new(Relay { is_woken: AtomicBool::new(false), task: context.waker().clone() });
        let waker = Waker::from(relay.clone());
        let polled = self.future.as_mut().poll(&mut Context::from_waker(&waker));
        self.relay = polled.is_pending().then_some(relay);
        polled
    }
}

#[cfg(test)]
mod tests {
    use std::{cell::RefCell, future::poll_fn};

    use super::*;

    #[tokio::test]
    async fn a_future_is_polled_only_after_a_wake_up_a_change_or_a_move() {
        let wakers: RefCell<Vec<Waker>> = RefCell::default();
        let mut future = WhenWoken::new(poll_fn(|context| {
            wakers.borrow_mut().push(context.waker().clone());
            Poll::<()>::Pending
        }));
        let task = tokio::spawn(poll_fn(|context| Poll::Ready(context.waker().clone()))).await.unwrap();
        let polls = |future: &mut (dyn Future<Output = ()> + Unpin), waker: &Waker| {
            assert!(Pin::new(future).poll(&mut Context::from_waker(waker)).is_pending());
            wakers.borrow().len()
        };
        assert_eq!(polls(&mut future, &task), 1);
        assert_eq!(polls(&mut future, &task), 1);
        wakers.borrow()[0].wake_by_ref();
        assert_eq!(polls(&mut future, &task), 2);
        let _changed = future.modify();
        assert_eq!(polls(&mut future, &task), 3);

        let other = Arc::new(Relay { is_woken: AtomicBool::new(false), task });
        assert_eq!(polls(&mut future, &Waker::from(other.clone())), 4);
        wakers.borrow()[3].wake_by_ref();
        assert!(other.is_woken.load(Ordering::Acquire), "the wake-up reaches the new task");
    }
}
