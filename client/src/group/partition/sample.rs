//! Searches all partitions of a topic for a *sample*: a record whose result tells an outage from a bad record.
//!
//! A partition keeps its turn for many deliveries in a row. Without this search, the retries of one record could use
//! up that record's deliveries while the other partitions' records are still untried.

use std::sync::Arc;

use busbar_delivery::window::Clock;

use super::{AssignedPartition, Next};
use crate::group::{control::Turn, member::Member};

/// The search during one round over a member's partitions.
#[derive(Default)]
pub(in crate::group) struct SampleSearch<'a> {
    /// A topic that has no sample is searched once in a round, instead of once for each partition.
    topics_without_sample: Vec<&'a str>,
}

impl<'a> SampleSearch<'a> {
    /// Asks the partitions of the current topic for a sample, if the topic needs one. Returns the first partition that
    /// has something for the application, and that partition's result.
    pub(in crate::group) fn next(
        &mut self,
        member: &Member,
        partitions: &'a [Arc<AssignedPartition>],
        current_index: usize,
        clock: &Clock,
    ) -> Option<(&'a Arc<AssignedPartition>, Next)> {
        let current = partitions.get(current_index)?;
        let topic: &str = &current.topic;
        if !current.control.needs_sample(clock.now) || self.topics_without_sample.contains(&topic) {
            return None;
        }

        // A released or rejected sample does not end the search, so a fixed start could starve the later partitions.
        let from_current = partitions.iter().cycle().skip(current_index).take(partitions.len());
        for owned in from_current.filter(|owned| owned.topic == current.topic) {
            let (next, events) = owned.next(Turn::Sample, clock);
            member.handle_events(events);

            // The regular turns that follow set the timers and start the breaker's probe.
            if !matches!(next, Next::Nothing(_) | Next::ProbeDue) {
                return Some((owned, next));
            }
        }

        self.topics_without_sample.push(topic);
        None
    }
}
