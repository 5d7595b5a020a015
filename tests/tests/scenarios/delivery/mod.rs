//! One suite of delivery scenarios, run against every way to consume. `docs/reference/DELIVERY.md` has the rules.
//!
//! | module | contents |
//! |---|---|
//! | `app` | the application: one handler for all ways, and the log of its calls |
//! | `ways` | an adapter for each way, which passes records to the application |
//! | `fixture` | runs a scenario on one node, with a topic and a group for each way |
//! | `differences` | the table of intended differences |
//! | the others | the scenarios of one rule each |
//!
//! A scenario treats a way differently only through a row of `differences`, so the manual lists every exception.
//!
//! A stall of the machine must fail no scenario. So leases and sessions are long unless a scenario needs their end, and
//! waits are measured in records. A sleep only gives a fault the time to show.

mod app;
mod charges;
mod dead_letters;
mod differences;
mod fairness;
mod filters;
mod fixture;
mod leases;
mod outages;
mod policies;
mod priorities;
mod progress;
mod protections;
mod publishing;
mod situations;
mod ways;

use std::time::Duration;

const LIMIT: Duration = Duration::from_secs(90);
const SECOND: Duration = Duration::from_secs(1);
const HOUR: Duration = Duration::from_secs(3600);
