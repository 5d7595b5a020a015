//! A Kafka client on the simulated network. Real clients have threads and clocks of their own, and can't run here.
//!
//! `client` finds brokers, and the other files each have one role's requests. A method makes one attempt and keeps the
//! state that a retry needs, so the caller decides how long to try.
//!
//! Like real clients, it replaces its broker list with each Metadata response, returns to its bootstrap addresses only
//! when all listed brokers have failed, and waits 30 s for a response. It reads committed records only.

mod admin;
mod client;
mod connection;
mod consumer;
mod late;
mod member;
mod producer;
mod transactions;

use busbar_kafka::ErrorCode;

pub use self::{
    client::{Bootstrap, KafkaClient, Route},
    member::KafkaMember,
    producer::KafkaProducer,
    transactions::{KafkaTransactions, Step},
};

/// Every node's Kafka port.
pub const PORT: u16 = 9092;
/// The Java client's default. It is far above the availability limit, so a node must not just leave a client waiting.
const REQUEST_TIMEOUT_MS: i32 = 30_000;
/// FindCoordinator's key types.
const GROUP_KEY: i8 = 0;
const TRANSACTION_KEY: i8 = 1;

/// Whether an attempt failed because a broker responded with one of these codes.
pub fn has_code(error: &anyhow::Error, codes: &[ErrorCode]) -> bool {
    error.downcast_ref::<ErrorCode>().is_some_and(|code| codes.contains(code))
}

/// The entry of a response to a request for one topic or partition.
fn only<T>(entries: Vec<T>) -> anyhow::Result<T> {
    let [entry] = <[T; 1]>::try_from(entries).map_err(|all| anyhow::anyhow!("a response has {} entries", all.len()))?;
    Ok(entry)
}
