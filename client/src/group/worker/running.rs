//! The handlers that run at one time, for a worker and for `for_each_concurrent`.

use std::sync::{Arc, atomic::Ordering};

use futures::{StreamExt as _, stream::FuturesUnordered};

use super::{contained::Contained, renewal::Renewal};
use crate::group::{consumer::GroupConsumer, error::GroupError, member::Member, received::Received};

/// The running handlers. Dropping this value cancels them, which is not their records' fault and uses up no delivery.
pub(in crate::group) struct Running<F> {
    member: Arc<Member>,
    handlers: FuturesUnordered<F>,
}

impl<F: Future<Output = ()>> Running<F> {
    pub(in crate::group) fn new(member: Arc<Member>) -> Self {
        Self { member, handlers: FuturesUnordered::new() }
    }

    pub(in crate::group) fn push(&mut self, handler: F) {
        self.handlers.push(handler);
    }

    pub(in crate::group) fn count(&self) -> usize {
        self.handlers.len()
    }

    /// Waits until a handler ends. `None` if there is none. Cancel safe.
    pub(in crate::group) async fn next(&mut self) -> Option<()> {
        self.handlers.next().await
    }

    /// Waits until all handlers have ended. Cancel safe.
    pub(in crate::group) async fn finish(&mut self) {
        while self.next().await.is_some() {}
    }
}

impl<F> Drop for Running<F> {
    fn drop(&mut self) {
        // Each handler owns a `Received`, which normally nacks its record when dropped. While this flag is set, the
        // record is released instead.
        self.member.is_cancelling.store(true, Ordering::Release);
        self.handlers.clear();
        self.member.is_cancelling.store(false, Ordering::Release);
    }
}

/// See [`GroupConsumer::for_each_concurrent`].
///
/// Runs up to `limit` handlers at once. With key order, the consumer withholds a record until the earlier records of
/// its key are done, so this loop need not compare keys. Each record's lease is renewed beside its handler, or a slow
/// handler's record would be delivered a second time.
pub(in crate::group) async fn for_each<F: Future<Output = ()>>(
    consumer: &mut GroupConsumer,
    limit: usize,
    handle: impl Fn(Received) -> F,
) -> Result<(), GroupError> {
    consumer.enable_key_order();
    let member = consumer.handle().member;
    let mut running = Running::new(member);

    let ended = loop {
        let has_room = running.count() < limit;
        let next = tokio::select! {
            biased;
            Some(()) = running.next() => continue,
            next = consumer.next(), if has_room => next,
        };
        match next {
            Ok(Some(record)) => {
                let renewal = record.renewal();
                running.push(supervise(renewal, Contained::call(|| handle(record))));
            }
            Ok(None) => break Ok(()),
            Err(error) => break Err(error),
        }
    };

    running.finish().await;
    ended
}

/// Runs a handler that owns its record. A panic drops the record, which nacks it.
async fn supervise(renewal: Renewal, handling: Contained<impl Future<Output = ()>>) {
    if let Err(error) = renewal.beside(handling.finish()).await {
        let Renewal { member, record, .. } = renewal;
        member.counters.panicked.add(1);
        let position = format!("{}/{}/{}", record.topic(), record.partition(), record.offset());
        tracing::warn!(group = member.options.group, record = position, %error, "a delivery has failed");
    }
}
