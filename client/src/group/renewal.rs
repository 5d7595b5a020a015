//! Keeps a record's lease while the application works on it.

use std::{pin::pin, sync::Arc, time::Duration};

use super::{error::SettleError, member::Member, received::Source};
use crate::{consumer::ConsumedRecord, runtime::env::FAR};

/// A lease is renewed this often in its time, so that one renewal may be late.
const RENEWALS_PER_LEASE: u32 = 3;
/// The shortest extension. A busy runtime would miss a shorter one.
const EXTENSION_MIN: Duration = Duration::from_secs(1);

/// Why [`Received::keep_leased`](crate::Received::keep_leased) has stopped waiting for its work.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum LeaseEnd {
    /// The work has taken this long. The lease lasts a little longer, so that the record can still be settled.
    #[error("the work has taken its limit of {0:?}")]
    Limit(Duration),
    /// The record may be with another member.
    #[error(transparent)]
    Lost(SettleError),
}

/// The lease of one delivery, apart from the right to settle it.
pub(super) struct Renewal {
    pub(super) record: Arc<ConsumedRecord>,
    pub(super) member: Arc<Member>,
    pub(super) source: Source,
}

impl Renewal {
    /// See [`Received::keep_leased`](crate::Received::keep_leased).
    pub(super) async fn during<T>(&self, limit: Duration, work: impl Future<Output = T>) -> Result<T, LeaseEnd> {
        tokio::select! {
            biased;
            done = work => Ok(done),
            end = self.renew(limit) => Err(end),
        }
    }

    /// Runs `work` to its end. A policy's lease is left to expire, and any other after `limit`.
    pub(super) async fn beside(self, limit: Duration, work: impl Future<Output = ()>) {
        let mut work = pin!(work);
        let has_policy = self.source.settings(&self.member, &self.record).lease_policy.is_some();
        if has_policy || self.during(limit, &mut work).await.is_err() {
            work.await;
        }
    }

    async fn renew(&self, limit: Duration) -> LeaseEnd {
        let settings = self.source.settings(&self.member, &self.record);
        let limit = if settings.lease_policy.is_some() { settings.lease } else { limit };
        let env = &self.member.cluster.env;
        let end = env.now() + limit.min(FAR);
        // A rebalance waits only for a lease that was renewed within the revoke timeout.
        let mut wait = (settings.lease / RENEWALS_PER_LEASE).min(self.member.options.revoke_timeouts.settle / 2);
        let extension = settings.lease.max(EXTENSION_MIN);
        loop {
            tokio::time::sleep_until(end.min(env.now() + wait)).await;
            let left = end.saturating_duration_since(env.now());
            if left.is_zero() {
                return LeaseEnd::Limit(limit);
            }
            if let Err(lost) = self.source.extend(&self.member, &self.record, extension.min(left + EXTENSION_MIN)) {
                return LeaseEnd::Lost(lost);
            }
            wait = extension / RENEWALS_PER_LEASE;
        }
    }
}
