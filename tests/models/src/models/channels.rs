//! The broker's channel delivers each message once and in order, and wakes every waiter.

use shuttle::future::{block_on, spawn};

use super::cancelled;
use crate::channel::{Closed, TryRecvError, channel};

/// Three senders share a channel of capacity one. One of them sometimes cancels a send.
pub fn everything_arrives_in_order() {
    const EACH: u32 = 3;
    let (sender, mut receiver) = channel::<(u32, u32)>(1);
    let senders: Vec<_> = (0..3)
        .map(|id| {
            let sender = sender.clone();
            spawn(async move {
                for number in 0..EACH {
                    // A cancelled send queues nothing, so the message is still sent only once.
                    if id == 0 && matches!(cancelled(sender.send((id, number))).await, Some(Ok(()))) {
                        continue;
                    }
                    assert!(sender.send((id, number)).await.is_ok());
                }
            })
        })
        .collect();
    drop(sender);
    block_on(async {
        let mut next = [0; 3];
        while let Some((id, number)) = receiver.recv().await {
            assert_eq!(number, next[id as usize], "sender {id}");
            next[id as usize] += 1;
        }
        assert_eq!(next, [EACH; 3]);
        for sender in senders {
            assert!(sender.await.is_ok());
        }
    });
}

/// The receiver is dropped while senders wait for capacity. Each sender gets its message back.
pub fn senders_fail_when_the_receiver_is_dropped() {
    let (sender, mut receiver) = channel::<u32>(1);
    let senders: Vec<_> = (0..3)
        .map(|number| {
            let sender = sender.clone();
            spawn(async move { sender.send(number).await })
        })
        .collect();
    block_on(async {
        let first = receiver.recv().await;
        assert!(first.is_some());
        drop(receiver);
        for (number, sender) in senders.into_iter().enumerate() {
            let sent = sender.await.ok();
            assert!(matches!(sent, Some(Ok(()))) || sent == Some(Err(Closed(number as u32))), "{sent:?}");
        }
        assert!(sender.is_closed());
        assert!(sender.send(9).await.is_err());
    });
}

/// A weak sender is upgraded while the last sender is dropped. Either the upgrade fails or its message arrives.
pub fn dropping_the_last_sender_closes_the_channel() {
    let (sender, mut receiver) = channel::<u32>(2);
    let weak = sender.downgrade();
    let late = spawn(async move {
        match weak.upgrade() {
            Some(sender) => sender.send(1).await.is_ok(),
            None => false,
        }
    });
    let last = spawn(async move { drop(sender) });
    block_on(async {
        let mut received = 0;
        while receiver.recv().await.is_some() {
            received += 1;
        }
        assert_eq!(receiver.try_recv(), Err(TryRecvError::Disconnected));
        assert_eq!(late.await.ok(), Some(received == 1));
        assert!(last.await.is_ok());
    });
}
