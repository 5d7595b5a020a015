//! Messaging patterns built on producers and consumers: request/reply, the transactional outbox and dead-letter replay.

pub(crate) mod dead_letters;
pub(crate) mod outbox;
pub(crate) mod request;
mod resumable;

use std::time::Duration;

use busbar_proto::backoff::Backoff;

/// The backoff between failed calls, where a pattern has no reason for another.
const RETRY_BACKOFF: Backoff = Backoff::new(Duration::from_millis(10), Duration::from_secs(1));
