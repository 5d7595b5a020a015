//! Flushing and closing the topics of one producer, each of which has a [`Router`].

use std::sync::Arc;

use futures::future::{BoxFuture, join_all};

use super::{
    core::Core,
    outcome::AbortReason,
    routing::Router,
    unseen::{Cursor, UnseenFailures},
};
use crate::error::DeliveryError;

/// See [`Producer::flush`](super::Producer::flush).
pub(super) async fn flush(
    routers: &[Arc<Router>],
    unseen: &UnseenFailures,
    cursor: &Cursor,
) -> Result<(), DeliveryError> {
    let began_at = cursor.position();
    let mut flushed = Ok(());
    let deliveries: Vec<_> = cores(routers).iter().flat_map(Core::expedite).collect();
    for delivery in deliveries {
        let outcome = delivery.await;
        flushed = flushed.and(outcome.map(drop));
    }

    match unseen.report(cursor, began_at) {
        Some(unread_failure) => Err(unread_failure),
        None => flushed,
    }
}

/// See [`Producer::close`](super::Producer::close).
pub(super) fn close<'a>(
    routers: &'a [Arc<Router>],
    unseen: &'a UnseenFailures,
    cursor: &'a Cursor,
) -> BoxFuture<'a, Result<(), DeliveryError>> {
    Box::pin(async move {
        cores(routers).iter().for_each(|core| core.refuse_records());
        let flushed = flush(routers, unseen, cursor).await;
        let shadows: Vec<_> = routers.iter().map(|router| router.flush_shadows()).collect();
        join_all(shadows).await;

        let stopped: Vec<_> = routers.iter().flat_map(|router| router.abandon(&AbortReason::Dropped)).collect();
        for core in stopped {
            core.tasks.ended().await;
        }
        flushed
    })
}

fn cores(routers: &[Arc<Router>]) -> Vec<Arc<Core>> {
    routers.iter().flat_map(|router| router.cores()).collect()
}
