//! Gives up dead letters. The replay journal marks them as discarded, and the brokers erase them with their originals.
//!
//! A dead letter is *pending* until it is replayed or discarded.

use busbar_delivery::ranges::Ranges;
use busbar_proto::{ErrorCode, Offset, ops};
use futures::future::BoxFuture;

use super::{
    DeadLetterError, DeadLetterFilter, DeadLetters,
    journal::{DISCARDED, History},
    replay::{ENTRY_RECORDS_MAX, Replay},
    rights::Rights,
};
use crate::error::ClientError;

/// The result of [`DeadLetters::discard`].
///
/// ```no_run
/// # fn example(report: busbar_client::DiscardReport) {
/// println!("{} dead letters were discarded", report.discarded);
/// # }
/// ```
#[derive(Clone, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct DiscardReport {
    /// The number of discarded dead letters.
    pub discarded: u64,
    /// Records that are not dead letters.
    pub others: u64,
    /// Where the dead-letter topic's partitions ended, for [`DeadLetterFilter::before`].
    pub ends: Vec<u64>,
}

impl DeadLetters {
    /// Marks the pending dead letters that `filter` selects as discarded, so that [`DeadLetterFilter::pending`] leaves
    /// them out. The records stay in the topic as long as their originals do, and until then a replay with
    /// [`DeadLetterFilter::all`] still publishes them. A discard takes the right to publish to or manage their original topic.
    ///
    /// A discard writes the same journal as [`Self::replay`], so the newer of two concurrent calls fences the older.
    ///
    /// # Errors
    /// [`DeadLetterError::Unfinished`] if a replay must be finished first.
    /// After any other error, some dead letters may be discarded already, and a second call discards the rest.
    pub async fn discard(&self, filter: DeadLetterFilter) -> Result<DiscardReport, DeadLetterError> {
        discard(self, filter).await
    }

    /// A dry run of [`Self::discard`].
    ///
    /// # Errors
    /// The dead letters can't be read, or a replay is unfinished.
    pub async fn plan_discard(&self, filter: DeadLetterFilter) -> Result<DiscardReport, DeadLetterError> {
        plan(self, filter).await
    }
}

fn plan(dead: &DeadLetters, filter: DeadLetterFilter) -> BoxFuture<'_, Result<DiscardReport, DeadLetterError>> {
    Box::pin(async move {
        let history = dead.history().await?;
        let selection = select(dead, history, filter).await?;
        Ok(selection.report)
    })
}

fn discard(dead: &DeadLetters, filter: DeadLetterFilter) -> BoxFuture<'_, Result<DiscardReport, DeadLetterError>> {
    Box::pin(async move {
        // Opening the journal creates a topic and fences a running replay. A discard of nothing must do neither.
        let planned = plan(dead, filter.clone()).await?;
        if planned.discarded == 0 {
            return Ok(planned);
        }

        // A replay may have run since the plan, so only a selection after the fencing is final.
        let mut journal = Replay::open(dead).await?;
        let selection = select(dead, journal.history().clone(), filter).await?;

        announce(dead, selection.report.discarded).await?;
        for (partition, offsets) in selection.entries {
            journal.mark(DISCARDED, partition, offsets).await?;
        }
        Ok(selection.report)
    })
}

#[derive(Default)]
struct Selection {
    /// The partition and the offsets for each journal entry.
    entries: Vec<(u32, Ranges)>,
    report: DiscardReport,
}

impl Selection {
    fn add(&mut self, partition: u32, offset: u64) {
        let has_room = |(last, offsets): &(u32, Ranges)| *last == partition && offsets.count() < ENTRY_RECORDS_MAX;
        if !self.entries.last().is_some_and(has_room) {
            self.entries.push((partition, Ranges::default()));
        }

        if let Some((_, offsets)) = self.entries.last_mut() {
            offsets.insert(Offset::new(offset), Offset::new(offset + 1));
        }
        self.report.discarded += 1;
    }
}

async fn select(dead: &DeadLetters, history: History, filter: DeadLetterFilter) -> Result<Selection, DeadLetterError> {
    // Any new entry would close the replay's entry, whose unpublished dead letters would then count as replayed.
    if let Some((_, batch)) = history.unfinished() {
        return Err(DeadLetterError::Unfinished { to: batch.to.clone() });
    }

    let mut rights = Rights::fetch(&dead.cluster).await?;
    let mut selection = Selection::default();
    let mut letters = dead.read_with(history, filter).await?;
    while let Some(letter) = letters.next().await? {
        if letter.is_pending() {
            let topic = &letter.metadata().topic;
            if !rights.may_decide_over(topic).await? {
                let message = format!(
                    "the caller is not allowed to discard dead letters from topic '{topic}': that takes the right to \
                     publish to or manage it; get that right, or select the dead letters of another topic"
                );
                return Err(ClientError::Refused(ErrorCode::PermissionDenied.refusal(message)).into());
            }
            selection.add(letter.partition(), letter.offset());
        }
    }

    selection.report.others = letters.non_dead_letters();
    selection.report.ends = letters.ends;
    Ok(selection)
}

/// Asks a broker for the audit record. To a broker, the journal's entries are ordinary records.
async fn announce(dead: &DeadLetters, letters: u64) -> Result<(), ClientError> {
    let mut request = ops::AnnounceDiscardRequest::default();
    request.topic = dead.topic.clone();
    request.letters = letters;

    dead.cluster.change("discard dead letters", &request).await?;
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_entry_has_one_partition_and_a_bounded_size() {
        let mut selection = Selection::default();
        for number in 0..=ENTRY_RECORDS_MAX as u64 {
            selection.add(0, 2 * number);
        }
        selection.add(1, 0);

        let sizes: Vec<_> = selection.entries.iter().map(|(partition, ranges)| (*partition, ranges.count())).collect();
        assert_eq!(sizes, [(0, ENTRY_RECORDS_MAX), (0, 1), (1, 1)]);
    }
}
