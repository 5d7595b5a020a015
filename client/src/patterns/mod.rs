//! Messaging patterns built on producers and consumers: request/reply, the transactional outbox and dead-letter replay.

mod access;
pub(crate) mod dead_letters;
pub(crate) mod outbox;
pub(crate) mod request;
mod resumable;
mod stored_records;
