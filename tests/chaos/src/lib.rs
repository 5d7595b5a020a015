//! `busbar-chaos` runs real broker processes under load and faults. It records everything that clients observe as a
//! history, and `busbar-checker` gives the verdict.
//!
//! ```text
//!   producers ─┐                     ┌─ node 1 ─┐   kill -9, SIGSTOP, restarts        faults
//!   consumers ─┼─▶ proxies (net/) ───┼─ node 2 ─┼─▶ proxies between the nodes         ◀── plan (seed)
//!   members   ─┘   cut, slow, silent └─ node 3 ─┘   cut, one way, slow, silent
//!        │
//!        └─▶ recorder ─▶ history.jsonl ─▶ busbar-checker ─▶ report
//!
//!   start ▸ load ▸ faults (none in a quarter of the steps) ▸ heal ▸ read every partition and every replica
//! ```
//! | module | contents |
//! |---|---|
//! | `plan` | the fault schedule, a pure function of a seed |
//! | `faults` | injecting and healing faults |
//! | `fault_policy` | the faults that brokers inject for Kafka clients |
//! | `transfers` | an application with transactions, whose processes are killed too |
//! | `attached` | the load on a cluster that another program runs |
//! | `paced` | faults when and where another program asks for them |
//! | [`benchmark`] | consumer group pauses and latency under disruption, for `busbar-bench chaos` |
//! | `net` | the TCP proxies in front of the nodes, and their link faults |
//! | `load` | producers and consumers that record their operations |
//! | `final_read` | the read of all data at the end of a run |
//! | `target` | the system under test: Busbar or another broker |
//! | `recorder`, `monitor`, `report` | the history; live measurements of it; the printed results |
//!
//! Invariants: the checker decides whether a history is valid. Only processes that this crate started are signalled. A
//! run is void if a planned fault did not take effect or the final read failed.

mod attached;
pub mod benchmark;
mod fault_policy;
mod faults;
mod final_read;
mod load;
mod monitor;
mod net;
mod options;
mod paced;
mod plan;
mod recorder;
mod report;
mod run;
mod target;
mod transfers;

pub use busbar_checker::Class;

pub use self::{
    options::{Options, Target},
    plan::Fault,
    report::Outcome,
    run::run,
    transfers::run_teller,
};
