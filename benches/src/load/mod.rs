//! A load run: producers on a schedule, consumers that check every record, and a report.
//!
//! ```text
//!            Timeline: | warm-up | measured ......... | drain |
//!
//!  schedule ─▶ worker_producer ──send──▶ target ──records──▶ worker_consumer
//!                    │   lanes                                    │
//!                    ▼                                            ▼
//!              meter (ack latency)        ledger (missing, duplicated, reordered)
//!                    └───────────────▶ run ─▶ report ◀────────────┘
//! ```
//!
//! | module | contents |
//! |---|---|
//! | [`options`], [`credentials`] | the command line |
//! | [`clock`] | the run's clock, precise timers, CPU time |
//! | [`schedule`] | when each record is due, and the phases |
//! | [`payload`] | the contents of a record |
//! | [`target`] | the interface to the broker under test |
//! | [`ledger`] | the exactly-once check, with two bits per record |
//! | [`meter`] | a producer's histograms and failure counts |
//! | [`worker_producer`], [`worker_consumer`] | the hot loops |
//! | [`lanes`] | records in flight |
//! | [`run`] | the phases of a run, from topic creation to the report |
//! | [`session`] | connecting to the broker that the options name |
//! | [`report`] | the printed output |

pub(crate) mod clock;
pub(crate) mod credentials;
pub(crate) mod lanes;
pub(crate) mod ledger;
pub(crate) mod meter;
pub(crate) mod options;
pub(crate) mod payload;
pub(crate) mod report;
pub(crate) mod run;
pub(crate) mod schedule;
pub(crate) mod session;
pub(crate) mod target;
pub(crate) mod worker_consumer;
pub(crate) mod worker_producer;
