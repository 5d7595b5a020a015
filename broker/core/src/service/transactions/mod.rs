//! Requests about transactions, in every protocol. The rules are in `busbar_machine::transaction`, and
//! `controller/transactions` reaches the coordinator and sends the markers.

mod handler;
mod late_ends;
mod offsets;

pub use busbar_machine::transaction::InitProducer;
pub use handler::TransactionHandler;
pub use late_ends::ConnectionHistory;
pub use offsets::InTransaction;
