//! Messaging patterns built on the producer and the consumer group.

pub(crate) mod dead_letters;
pub(crate) mod outbox;
pub(crate) mod request;
pub(crate) mod resumable;
