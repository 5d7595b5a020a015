//! The delivery state of a partition's records: leases, redelivery, key order, delays and dead letters. A member of a
//! consumer group runs the window, and a partition's leader builds a queue from the other parts. Applications use
//! `busbar-client`; this crate's API may change in any release.
//!
//! | module | contents |
//! |---|---|
//! | [`window`] | a member's records of one partition that are read and not done |
//! | [`state`], [`queue_state`], [`ranges`], [`delayed_ranges`] | what is committed beside the offset |
//! | [`progress`] | which records a commit has finished, and what a reset repeats or skips |
//! | [`carry`] | gives a progress to another group, or to a copy of the topic |
//! | [`queue_settings`] | the names, ranges and defaults of a queue's settings |
//! | [`skip`] | marks one record as finished in a commit |
//! | [`rewind`] | what a commit keeps in a reset that goes back |
//! | [`mark`] | says in a commit that the offsets are in the application's database |
//! | [`shares`] | how redeliveries, suspects and new records share a worker |
//! | [`times`] | the headers that delay and expire a record |
//! | [`age_limit`] | shortens a delay that would outlast the record |
//! | [`key_expiry`] | which records make their key expire |
//! | [`breaker`] | pauses deliveries that keep failing |
//! | [`dependency`] | paces the records whose handler says that a dependency is down |
//! | [`outage`] | which failures use up no delivery during an outage |
//! | [`dead_letter`], [`journal`] | the formats of a dead letter, and of the journal of its replays |
//! | [`seal`] | what a dead letter's seal covers |
//! | [`budget`], [`sliding_window`] | limits retries to a share of the recent first attempts |
//! | [`faults`] | when injected faults act, and how long they may hold a record |
//!
//! Everything is pure: the caller supplies time and randomness.

#![allow(missing_docs, reason = "public only to Busbar's crates: a name that says it all needs no comment")]

pub mod age_limit;
pub mod breaker;
pub mod budget;
pub mod carry;
pub mod dead_letter;
pub mod delayed_ranges;
pub mod dependency;
pub mod faults;
pub mod journal;
pub mod key_expiry;
pub mod mark;
pub mod outage;
#[doc(hidden)]
pub mod planted;
pub mod progress;
pub mod queue_settings;
pub mod queue_state;
pub mod ranges;
pub mod rewind;
pub mod seal;
pub mod shares;
pub mod skip;
pub mod sliding_window;
pub mod state;
#[cfg(test)]
mod test_support;
pub mod times;
pub mod window;
