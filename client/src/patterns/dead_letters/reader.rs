//! Reads a dead-letter topic partition by partition. It reads only the records that exist when it starts, so it
//! finishes even while more arrive.
//!
//! Replayed dead letters stay in their topic as long as their originals do. So only the replay journal tells which
//! dead letters were replayed. A replay writes a journal entry before each group of records, and the next journal record
//! closes that entry.

use std::collections::BTreeSet;

use busbar_proto::{Reason, derived::DerivedTopic};
use futures::future::BoxFuture;

use super::{
    DeadLetters,
    error::DeadLetterError,
    journal::{self, Entry, History},
    record::{CHECKED_HEADER, DeadLetterRecord, Origin},
    topic_finder::{TopicFinder, Whereabouts},
};
use crate::{
    TopicLineage,
    consumer::ConsumedRecord,
    error::ClientError,
    patterns::{
        positions::Positions,
        resumable::number_in,
        scan::{self, Span, bounds, id_of, stable_bounds},
    },
};

/// Selects dead letters for reading or replay.
///
/// ```
/// use busbar_client::DeadLetterFilter;
///
/// let filter = DeadLetterFilter::pending().of_group("billing").in_partition(3);
/// assert_ne!(filter, DeadLetterFilter::all());
/// ```
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct DeadLetterFilter {
    group: Option<String>,
    topic: Option<String>,
    reason: Option<String>,
    partition: Option<u32>,
    offset: Option<u64>,
    newest: Option<u64>,
    after: Option<(u32, u64)>,
    before: Option<Vec<u64>>,
    among: Option<BTreeSet<(u32, u64)>>,
    only_pending: bool,
}

impl DeadLetterFilter {
    /// Selects all dead letters, including the replayed and the discarded ones.
    pub fn all() -> Self {
        Self::default()
    }

    /// Selects the dead letters that have been neither replayed nor discarded.
    pub fn pending() -> Self {
        Self { only_pending: true, ..Self::default() }
    }

    /// Keeps only the dead letters of this group.
    #[must_use]
    pub fn of_group(mut self, group: impl Into<String>) -> Self {
        self.group = Some(group.into());
        self
    }

    /// Keeps only the dead letters whose [original record](crate::DeadLetterMetadata::topic) is from the topic that
    /// has this name now, or had this [id](crate::DeadLetterMetadata::topic_id). The name of a deleted topic selects its
    /// dead letters until another topic takes that name.
    #[must_use]
    pub fn of_topic(mut self, topic: impl Into<String>) -> Self {
        self.topic = Some(topic.into());
        self
    }

    /// Keeps only the dead letters whose [reason](crate::DeadLetterMetadata::reason) contains `text`. Case matters.
    #[must_use]
    pub fn with_reason(mut self, text: impl Into<String>) -> Self {
        self.reason = Some(text.into());
        self
    }

    /// Keeps only this partition of the dead-letter topic.
    #[must_use]
    pub fn in_partition(mut self, partition: u32) -> Self {
        self.partition = Some(partition);
        self
    }

    /// Keeps only the dead letter at this offset, in every partition unless one is selected.
    #[must_use]
    pub fn at_offset(mut self, offset: u64) -> Self {
        self.offset = Some(offset);
        self
    }

    /// Keeps only the dead letters that are read after the one at this partition and offset. Use it to read in pages.
    #[must_use]
    pub fn after(mut self, partition: u32, offset: u64) -> Self {
        self.after = Some((partition, offset));
        self
    }

    /// Keeps only the dead letters below these offsets, which are listed by partition. With the
    /// [`ends`](crate::ReplayReport::ends) of a dry run, it selects no dead letter that has arrived since.
    #[must_use]
    pub fn before(mut self, ends: Vec<u64>) -> Self {
        self.before = Some(ends);
        self
    }

    /// Keeps only the dead letters at these partitions and offsets.
    #[must_use]
    pub fn among(mut self, positions: impl IntoIterator<Item = (u32, u64)>) -> Self {
        self.among = Some(positions.into_iter().collect());
        self
    }

    /// Reads only the last `records` records of each partition. Use it to bound the work on a large topic.
    #[must_use]
    pub fn newest(mut self, records: u64) -> Self {
        self.newest = Some(records);
        self
    }

    /// The number of a partition's records that [`Self::newest`] excludes.
    fn left_unread(&self, span: &Span) -> u64 {
        let held = span.to.saturating_sub(span.from);
        let is_selected = self.partition.is_none_or(|only| only == span.partition);
        self.newest.filter(|_| is_selected).map_or(0, |records| held.saturating_sub(records))
    }

    pub(super) fn is_only_pending(&self) -> bool {
        self.only_pending
    }

    fn matches(&self, letter: &DeadLetterRecord) -> bool {
        let by_group = self.group.as_ref().is_none_or(|group| *group == letter.metadata().group);
        let by_topic = self.topic.as_ref().is_none_or(|topic| is_from(letter, topic));
        let by_position = self.among.as_ref().is_none_or(|all| all.contains(&(letter.partition(), letter.offset())));
        let by_reason = self.reason.as_deref().is_none_or(|text| letter.metadata().reason.contains(text));
        let by_state = !self.only_pending || letter.is_pending();
        by_group && by_topic && by_position && by_reason && by_state
    }

    /// Returns the part of a partition's span that must be read, or `None` if the filter selects nothing there.
    fn narrowed(&self, span: Span) -> Option<Span> {
        let Span { partition, mut from, mut to } = span;
        if self.partition.is_some_and(|only| only != partition) {
            return None;
        }

        if let Some(ends) = &self.before {
            to = to.min(*ends.get(partition as usize)?);
        }
        if let Some(records) = self.newest {
            from = from.max(to.saturating_sub(records));
        }
        if let Some(offset) = self.offset {
            from = from.max(offset);
            to = to.min(offset.saturating_add(1));
        }

        // Partitions are read in ascending order, so earlier pages have covered the lower partitions.
        if let Some((last_partition, last_offset)) = self.after {
            if partition < last_partition {
                return None;
            }
            if partition == last_partition {
                from = from.max(last_offset.saturating_add(1));
            }
        }

        if let Some(among) = &self.among {
            let mut in_partition = among.range((partition, 0)..=(partition, u64::MAX)).map(|(_, offset)| *offset);
            let lowest = in_partition.next()?;
            let highest = in_partition.next_back().unwrap_or(lowest);
            from = from.max(lowest);
            to = to.min(highest.saturating_add(1));
        }

        (from < to).then_some(Span { partition, from, to })
    }
}

fn is_from(letter: &DeadLetterRecord, topic: &str) -> bool {
    let metadata = letter.metadata();
    let has_name = metadata.topic == topic && letter.origin() != Origin::Deleted { is_name_reused: true };
    has_name || metadata.topic_id.is_some_and(|id| topic.parse().ok() == Some(id))
}

pub(super) type Scan = scan::Scan<DeadLetterError>;

/// Reads the dead letters that a topic held when reading started.
///
/// ```no_run
/// # async fn example(client: busbar_client::Client) -> Result<(), Box<dyn std::error::Error>> {
/// use busbar_client::DeadLetterFilter;
///
/// let mut letters = client.dead_letters("orders.dlq").read(DeadLetterFilter::pending()).await?;
/// while let Some(letter) = letters.next().await? {
///     println!("{:?}: {}", letter.key(), letter.metadata());
/// }
/// println!("{} records are not dead letters", letters.non_dead_letters());
/// # Ok(()) }
/// ```
#[derive(Debug)]
pub struct DeadLetterReader {
    scan: Scan,
    topics: TopicFinder,
    /// A dead letter whose topic is being looked up. It stays here if the call is cancelled.
    held: Option<DeadLetterRecord>,
    history: History,
    filter: DeadLetterFilter,
    others: u64,
    unread: u64,
    /// The end offset of each partition.
    pub(super) ends: Vec<u64>,
}

impl DeadLetterReader {
    pub(super) fn new(dead: &DeadLetters, spans: Vec<Span>, history: History, filter: DeadLetterFilter) -> Self {
        let scan = Scan::new(&dead.cluster, &dead.topic, spans);
        let topics = TopicFinder::new(&dead.cluster, &dead.topic);
        Self { scan, topics, held: None, history, filter, others: 0, unread: 0, ends: Vec::new() }
    }

    /// A filter that selects this reader's dead letters, and none that arrive later.
    pub(super) fn selection(&self) -> DeadLetterFilter {
        let mut filter = self.filter.clone();
        filter.before.get_or_insert_with(|| self.ends.clone());
        filter
    }

    /// Returns the next dead letter in partition and offset order, or `None` after the last one. Cancel safe.
    ///
    /// # Errors
    /// The topic cannot be read.
    pub async fn next(&mut self) -> Result<Option<DeadLetterRecord>, DeadLetterError> {
        loop {
            if let Some(letter) = &mut self.held
                && let Some(id) = letter.metadata().topic_id
            {
                let whereabouts = self.topics.find(&letter.metadata().topic, id).await?;
                letter.set_origin(id, whereabouts);
            }
            if let Some(letter) = self.held.take().filter(|letter| self.filter.matches(letter)) {
                return Ok(Some(letter));
            }

            let Some(record) = self.scan.next().await? else { return Ok(None) };
            let state = self.history.state(record.partition(), record.offset());
            self.held = DeadLetterRecord::new(record, state);
            self.others += u64::from(self.held.is_none());
        }
    }

    /// The number of records read so far that are not dead letters.
    pub fn non_dead_letters(&self) -> u64 {
        self.others
    }

    /// The number of older records that [`DeadLetterFilter::newest`] excludes.
    pub fn unread(&self) -> u64 {
        self.unread
    }
}

impl DeadLetters {
    /// Reads the dead letters that the topic holds now.
    ///
    /// # Errors
    /// The topic does not exist (the broker suggests the closest name), a partition has no leader, or no broker
    /// responds.
    pub async fn read(&self, filter: DeadLetterFilter) -> Result<DeadLetterReader, DeadLetterError> {
        self.open_reader(filter).await
    }

    fn open_reader(&self, filter: DeadLetterFilter) -> BoxFuture<'_, Result<DeadLetterReader, DeadLetterError>> {
        Box::pin(async move {
            let history = self.history().await?;
            self.read_with(history, filter).await
        })
    }

    /// Like [`Self::read`], with a replay history that the caller has already read.
    pub(super) async fn read_with(
        &self,
        history: History,
        filter: DeadLetterFilter,
    ) -> Result<DeadLetterReader, DeadLetterError> {
        let (spans, _) = stable_bounds(&self.cluster, &self.topic).await?;
        let unread = spans.iter().map(|span| filter.left_unread(span)).sum();
        let mut ends = Vec::new();
        for span in &spans {
            let partition = span.partition as usize;
            ends.resize(ends.len().max(partition + 1), 0);
            ends[partition] = span.to;
        }

        let spans = spans.into_iter().filter_map(|span| filter.narrowed(span)).collect();
        let letters = DeadLetterReader::new(self, spans, history, filter);
        Ok(DeadLetterReader { unread, ends, ..letters })
    }

    /// Reads at least the dead letters that are pending, or were published for all readers of a topic.
    pub(super) async fn read_unsettled(&self, history: History) -> Result<DeadLetterReader, DeadLetterError> {
        let (stored, _) = stable_bounds(&self.cluster, &self.topic).await?;
        let mut spans = Vec::new();
        for Span { partition, from, to } in stored {
            let unsettled = history.unsettled(partition, from..to);
            spans.extend(unsettled.iter().map(|(from, to)| Span { partition, from: from.get(), to: to.get() }));
        }
        Ok(DeadLetterReader::new(self, spans, history, DeadLetterFilter::all()))
    }

    /// Reads the replay history.
    pub(super) async fn history(&self) -> Result<History, DeadLetterError> {
        let journal = DerivedTopic::journal_of(&self.topic);
        match bounds(&self.cluster, &journal).await {
            Ok((spans, _)) => {
                let (_, described) = bounds(&self.cluster, &self.topic).await?;
                let lineage = TopicLineage::fetch(&self.cluster, id_of(&described)?).await?;
                history(self, &journal, spans, &lineage).await
            }
            Err(error) if error.reason() == Some(Reason::UnknownTopic) => Ok(History::default()),
            Err(error) => Err(error.into()),
        }
    }
}

/// Reads a replay journal. `topic` is the lineage of the dead-letter topic.
///
/// A restore from the bucket gives a topic a new id, and may lose the newest records. The journal may then list a
/// replay whose records the target no longer has. Such an entry counts as `Gone`, so its dead letters are pending
/// again.
pub(super) async fn history(
    dead: &DeadLetters,
    journal: &str,
    spans: Vec<Span>,
    topic: &TopicLineage,
) -> Result<History, DeadLetterError> {
    // Entries go to partition 0, even if the journal has been given more.
    let mut scan = Scan::new(&dead.cluster, journal, spans.into_iter().filter(|span| span.partition == 0));
    let mut history = History::default();
    let mut targets = TopicFinder::new(&dead.cluster, &dead.topic);

    while let Some(record) = scan.next().await? {
        let wrong =
            |fault: String| DeadLetterError::Journal { journal: journal.to_owned(), offset: record.offset(), fault };
        let text = std::str::from_utf8(record.value()).map_err(|error| wrong(error.to_string()))?;
        let mut entry = text.parse::<Entry>().map_err(|error| wrong(error.to_string()))?;
        if let Entry::Replay(batch) = &mut entry {
            batch.to_id = number_in(&record, journal::TARGET_ID_HEADER);
            batch.partitions = number_in(&record, journal::PARTITIONS_HEADER);
            batch.is_corrected = record.header(journal::CORRECTED_HEADER).is_some();
            batch.checked = number_in(&record, CHECKED_HEADER).unwrap_or_default();
        }

        // This record closes the previous entry, and says where that entry's records end in the target. An entry with
        // an earlier topic id dates from before a restore, which may have lost those records.
        if let Some((_, batch)) = history.unfinished()
            && batch.of != topic.id()
            && has_lost_records(&mut targets, &batch.to, &record).await?
        {
            history.add(topic, record.offset(), Entry::Gone);
        }
        history.add(topic, record.offset(), entry);
    }
    Ok(history)
}

/// Whether `target` was restored without some records of the entry that the journal's record `closing` closes. A
/// finished replay stays finished if its target is deleted.
async fn has_lost_records(
    topics: &mut TopicFinder,
    target: &str,
    closing: &ConsumedRecord,
) -> Result<bool, ClientError> {
    let Some(stored) = stored_ends(closing) else { return Ok(false) };
    let found = topics.find(target, stored.topic).await?;
    Ok(matches!(found, Whereabouts::Found { lineage, .. } if stored.exceed(&lineage)))
}

/// `None` without the header, which the stored journals of releases before 0.5.0 lack.
fn stored_ends(record: &ConsumedRecord) -> Option<Positions> {
    let header = record.header(journal::STORED_HEADER)?;
    let (topic, offsets) = std::str::from_utf8(header).ok()?.split_once(' ')?;
    Positions::parse(topic, offsets)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_filter_narrows_the_span_to_read() {
        let span = |from, to| Some(Span { partition: 3, from, to });
        let whole = Span { partition: 3, from: 10, to: 20 };
        for (filter, want) in [
            (DeadLetterFilter::all(), span(10, 20)),
            (DeadLetterFilter::all().in_partition(3), span(10, 20)),
            (DeadLetterFilter::all().in_partition(2), None),
            (DeadLetterFilter::all().newest(4), span(16, 20)),
            (DeadLetterFilter::all().newest(40), span(10, 20)),
            (DeadLetterFilter::all().newest(0), None),
            (DeadLetterFilter::all().at_offset(12), span(12, 13)),
            (DeadLetterFilter::all().at_offset(9), None),
            (DeadLetterFilter::all().at_offset(20), None),
            (DeadLetterFilter::all().at_offset(u64::MAX), None),
            (DeadLetterFilter::all().after(2, 15), span(10, 20)),
            (DeadLetterFilter::all().after(3, 15), span(16, 20)),
            (DeadLetterFilter::all().after(4, 0), None),
            (DeadLetterFilter::all().among([(2, 11), (3, 12), (3, 14)]), span(12, 15)),
            (DeadLetterFilter::all().among([]), None),
            (DeadLetterFilter::all().before(vec![0, 0, 0, 15]), span(10, 15)),
            (DeadLetterFilter::all().before(vec![30]), None),
        ] {
            assert_eq!(filter.narrowed(whole), want, "{filter:?}");
        }
        assert_eq!(DeadLetterFilter::all().newest(4).left_unread(&whole), 6);
        assert_eq!(DeadLetterFilter::all().newest(4).in_partition(2).left_unread(&whole), 0);
        assert_eq!(DeadLetterFilter::all().left_unread(&whole), 0);
    }
}
