//! Tells when a reader of several topics has caught up. The module `backlog` has the rules for each topic.

use std::{collections::BTreeMap, sync::Arc, time::Duration};

use futures::{FutureExt as _, StreamExt as _, stream};

use super::{
    ConsumedRecord, Core, MultiConsumer,
    backlog::{Ends, RECORDS_PER_CHECK},
};
use crate::{
    cluster::watch::TopicSet,
    concurrent::LOOKUPS_AT_ONCE,
    error::{ClientError, ConsumeError},
};

/// How often a reader without records checks its positions, which can reach an end without a record.
const CHECK_INTERVAL: Duration = Duration::from_millis(50);

/// Reads a [`MultiConsumer`] until it has caught up; see [`MultiConsumer::backlog`].
#[derive(Debug)]
#[must_use = "the consumer has caught up only when next() has returned None"]
pub struct MultiBacklog<'a> {
    reader: &'a mut MultiConsumer,
    /// The topics that have not caught up, by name.
    behind: BTreeMap<Arc<str>, (Arc<Core>, Ends)>,
    /// The records that were returned since the positions were last checked.
    unchecked: u32,
}

impl<'a> MultiBacklog<'a> {
    /// Finds the present ends of the topics that `reader` reads.
    pub(super) async fn find(reader: &'a mut MultiConsumer) -> Result<Self, ClientError> {
        let mut lookups = Vec::new();
        for consumer in reader.consumers() {
            let core = consumer.core.clone();
            lookups.push(async move { (Ends::find(core.clone(), None).await, core) }.boxed());
        }

        let mut lookups = stream::iter(lookups).buffer_unordered(LOOKUPS_AT_ONCE).boxed();
        let mut behind = BTreeMap::new();
        while let Some((ends, core)) = lookups.next().await {
            match ends {
                Err(ClientError::Refused(refusal)) if core.is_matched() && TopicSet::may_have_left(&refusal) => {}
                ends => {
                    behind.insert(core.topic.name.clone(), (core, ends?));
                }
            }
        }
        Ok(Self { reader, behind, unchecked: RECORDS_PER_CHECK })
    }

    /// The consumer's next record, or `None` once it has caught up. Some newer records may come before that.
    ///
    /// Cancel safe: dropping the call while it waits loses no record.
    ///
    /// # Errors
    /// As [`MultiConsumer::next`].
    pub async fn next(&mut self) -> Result<Option<ConsumedRecord>, ConsumeError> {
        let mut waited = Duration::ZERO;
        loop {
            if self.unchecked >= RECORDS_PER_CHECK {
                self.check(waited);
            }
            if self.behind.is_empty() {
                return Ok(None);
            }

            let Ok(next) = crate::time::timeout(CHECK_INTERVAL, self.reader.next()).await else {
                waited += CHECK_INTERVAL;
                self.unchecked = RECORDS_PER_CHECK;
                continue;
            };
            let Some(record) = next? else { return Ok(None) };

            self.unchecked += 1;
            if self.behind.get_mut(record.topic()).is_some_and(|(_, ends)| ends.are_reached_with(&record)) {
                self.behind.remove(record.topic());
            }
            return Ok(Some(record));
        }
    }

    /// Forgets the topics that have caught up or no longer match. The reader has `waited` this long for a record.
    fn check(&mut self, waited: Duration) {
        self.unchecked = 0;
        self.behind.retain(|_, (core, _)| !core.topic.view().has_left_set());
        for consumer in self.reader.consumers() {
            if self.behind.get_mut(consumer.topic()).is_some_and(|(_, ends)| ends.are_reached(&consumer.positions())) {
                self.behind.remove(consumer.topic());
            }
        }

        if let Some((core, ends)) = self.behind.values_mut().next()
            && waited >= core.cluster.request_timeout
        {
            ends.warn_of_stall(&core.topic.name);
        }
    }
}
