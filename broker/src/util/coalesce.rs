//! What goes out of one socket goes in convoy when much is going on: whoever has something for it lets those run first that are
//! ready to, as they have more, and all of it takes one system call. Tokio runs a task right after the one that has woken it; so
//! else each of a thousand partitions would have a call for itself, and wake the receiver for itself.
//!
//! When little is going on nothing waits: to let others run costs a look at all sockets, and may wake another thread.

use std::time::Duration;

use futures::{FutureExt as _, Stream, stream};
use tokio::{sync::mpsc::Receiver, time::Instant};

use crate::env::clock::deadline_after;

/// What has to go so soon after the last was sent is not alone.
const CLOSE: Duration = Duration::from_micros(200);

/// Of one socket, or one stream: when it last had sent all there was.
#[derive(Debug, Default)]
pub struct WriteCoalescer(Option<Instant>);

impl WriteCoalescer {
    /// There is something to send: lets others add to it, if much is going on. Cancel safe.
    pub async fn form(&self) {
        if self.0.is_some_and(|sent| sent.elapsed() < CLOSE) {
            tokio::task::yield_now().await;
        }
    }

    /// All there was is sent.
    pub fn note_sent(&mut self) {
        self.0 = Some(deadline_after(Duration::ZERO));
    }
}

/// What is received, in convoy.
pub fn in_convoy<T: Send>(received: Receiver<T>) -> impl Stream<Item = T> + Send {
    stream::unfold((received, WriteCoalescer::default()), |(mut received, mut convoy)| async move {
        let next = match received.recv().now_or_never() {
            Some(next) => next,
            None => {
                convoy.note_sent();
                let next = received.recv().await;
                convoy.form().await;
                next
            }
        };
        next.map(|next| (next, (received, convoy)))
    })
}

#[cfg(test)]
mod tests {
    use std::sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
    };

    use futures::StreamExt as _;
    use tokio::sync::mpsc;

    use super::*;

    #[tokio::test]
    async fn others_run_first_only_when_much_is_going_on() {
        let ran = Arc::new(AtomicBool::new(false));
        let runs = ran.clone();
        tokio::spawn(async move { runs.store(true, Ordering::Relaxed) });
        WriteCoalescer::default().form().await;
        assert!(!ran.load(Ordering::Relaxed), "nothing waits for what is not likely");
        // However slow this machine is, that is not long ago.
        WriteCoalescer(Some(deadline_after(Duration::from_secs(60)))).form().await;
        assert!(ran.load(Ordering::Relaxed));
    }

    #[tokio::test]
    async fn all_that_is_sent_comes_in_order_until_the_senders_are_gone() {
        let (sender, received) = mpsc::channel(1);
        tokio::spawn(async move {
            for number in 0..1_000 {
                sender.send(number).await.expect("somebody listens");
            }
        });
        assert!(in_convoy(received).collect::<Vec<_>>().await.into_iter().eq(0..1_000));
    }
}
