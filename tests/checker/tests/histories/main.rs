//! Hand-written and generated histories. The checker must find exactly the anomalies that a history contains, and must
//! accept unusual but valid histories.

mod bad;
mod generated;
mod good;
mod history;
mod program;
mod transactions;
