//! Requests about transactions, in every protocol. The rules are in `busbar_machine::transaction`, and
//! `controller/transactions` reaches the coordinator and sends the markers.

mod handler;
mod offsets;
mod serials_seen;

pub use busbar_machine::transaction::InitProducer;
pub use handler::TransactionHandler;
pub use offsets::InTransaction;
pub use serials_seen::SerialsSeen;
