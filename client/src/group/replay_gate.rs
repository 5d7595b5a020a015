//! Holds a replayed record of a compacted topic back until it is known that its key has no later record.
//!
//! Invariant: the consumer takes no other record during a check. So the records keep their order, and no leases pile up
//! here while the application is busy.

use std::{sync::Arc, time::Duration};

use tokio::sync::oneshot::{self, error::TryRecvError};

use super::received::Received;
use crate::{patterns::dead_letters::ReplayCheck, runtime::task::Kind};

/// How long one check may keep its record leased.
const CHECK_TIME_MAX: Duration = Duration::from_secs(300);

#[derive(Debug, Default)]
pub(super) struct ReplayGate {
    check: Arc<ReplayCheck>,
    running: Option<oneshot::Receiver<Held>>,
}

/// A record that the application has not seen. If it is dropped, it uses up no delivery.
#[derive(Debug)]
struct Held(Option<Received>);

impl Drop for Held {
    fn drop(&mut self) {
        if let Some(record) = self.0.take() {
            record.give_back();
        }
    }
}

impl ReplayGate {
    pub(super) fn is_checking(&self) -> bool {
        self.running.is_some()
    }

    /// Returns a record that needs no check. Otherwise it starts the check, whose end wakes the consumer.
    pub(super) fn admit(&mut self, record: Received) -> Option<Received> {
        if !ReplayCheck::applies_to(&record) {
            return Some(record);
        }

        let (mut sender, receiver) = oneshot::channel();
        self.running = Some(receiver);
        let check = self.check.clone();
        let member = record.member.clone();
        let inbox = member.inbox.clone();
        let held = Held(Some(record));
        member.tasks.spawn(Kind::TimerCheck, async move {
            let checked = tokio::select! {
                biased;
                () = sender.closed() => Held(None),
                checked = settle_unless_current(&check, held) => checked,
            };
            drop(sender.send(checked));
            inbox.wake();
        });
        None
    }

    /// The record that has passed its check, with a whole lease.
    pub(super) fn take(&mut self) -> Option<Received> {
        let mut held = match self.running.as_mut()?.try_recv() {
            Err(TryRecvError::Empty) => return None,
            Err(TryRecvError::Closed) => Held(None),
            Ok(held) => held,
        };
        self.running = None;
        // The check holds only as long as the lease.
        held.0.take_if(|record| record.extend(record.renewal().lease()).is_ok())
    }

    /// Gives the record back, so that a closing member does not wait for it.
    pub(super) fn cancel(&mut self) {
        self.running = None;
    }
}

/// Finishes an outdated record, and postpones one that can't be checked. The result holds neither.
async fn settle_unless_current(check: &ReplayCheck, mut held: Held) -> Held {
    let Some(record) = &held.0 else { return held };
    let cluster = record.member.cluster.clone();
    let replayed = record.record().clone();
    let renewal = record.renewal();
    let checked = renewal.during(CHECK_TIME_MAX, check.is_outdated(&cluster, &replayed)).await;

    // If a settlement fails, the record is delivered and checked again.
    let cause = match checked {
        Ok(Ok(false)) => return held,
        Ok(Ok(true)) => {
            let _ = held.0.take().map(Received::ack);
            return held;
        }
        Ok(Err(error)) => error.to_string(),
        Err(_) => "its lease has ended".to_owned(),
    };
    if let Some(record) = held.0.take() {
        tracing::warn!(topic = record.topic(), %cause, "a replayed record waits: its key may have a later record");
        let _ = record.release(ReplayCheck::RETRY_DELAY, cause);
    }
    held
}
