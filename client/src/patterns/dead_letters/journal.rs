//! The replay journal: a topic `<topic>.replays` that records which dead letters of `<topic>` were replayed.
//!
//! The journal has one writer at a time. An entry is written **before** its records are published, and the next entry
//! only after all of them are stored. So only the last entry can be unfinished. Three markers close an entry:
//!
//! - `end`: all its records are stored.
//! - `gone`: its target topic was deleted while the entry was unfinished, with whatever had been stored there. Its dead
//!   letters are pending again.
//! - `left`: the listed dead letters are pending again, because the target topic's limits changed after the entry was
//!   written and it no longer accepts them.
//!
//! ```text
//!  5f0c..e1 3 17-25,30 orders      dead letters 17 to 25 and 30 of partition 3 are being published to "orders"
//!  5f0c..e1 3 31-40 orders         those are stored; these are being published
//!  end                             these are stored too; `left 31,35-36` would mean: except for these
//! ```
//! The first field is the id of the dead-letter topic, so entries for a deleted topic do not apply to a new one with
//! the same name. The header `busbar-dlq-partitions` holds the partition count of the target topic that the entry is
//! published with. A stored entry of 0.1.0 lacks it. The header `busbar-dlq-corrected` says that the record gets
//! another value, which the journal does not hold.
//!
//! The header `busbar-dlq-target-id` has the target's id, so that a replay is resumed there after a rename. Entries from
//! releases before 0.8.0 lack it.
//!
//! Two targets publish nothing. An entry with `(discarded)` gives up its dead letters. One with `(repeated)` counts them
//! as replayed, because another dead letter of the same record is.
//!
//! After a restore, an entry with an earlier id applies to the dead letters that the restore has brought back. The
//! journal may have reached the bucket before the replayed records did. So the record that closes an entry has the
//! header `busbar-dlq-stored`, and an entry whose records the restore has lost counts as `gone`.

use std::{collections::BTreeMap, fmt, ops::Range, str::FromStr};

pub(super) use busbar_delivery::journal::{DISCARDED, REPEATED, STORED_HEADER, TARGET_ID_HEADER};
use busbar_delivery::{
    journal::{LEFT, Line},
    ranges::Ranges,
};
use busbar_proto::{Offset, TopicId, derived::ReplayTopic};

use super::outdated::Checked;
use crate::TopicLineage;

/// The header that holds [`Batch::partitions`].
pub(super) const PARTITIONS_HEADER: &str = "busbar-dlq-partitions";

/// The header that is present if [`Batch::is_corrected`].
pub(super) const CORRECTED_HEADER: &str = "busbar-dlq-corrected";

/// Reading through fewer dead letters than this is cheaper than opening their partition again behind them.
const SKIPPED_MIN: u64 = 1000;

/// One record of the journal.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum Entry {
    /// These dead letters are about to be published.
    Replay(Batch),
    /// The previous entry's records are stored.
    End,
    /// Like `End`, except for these offsets, which will not be stored.
    Left(Ranges),
    /// The previous entry's target topic was deleted, and may not have received its records.
    Gone,
}

/// Dead letters of one partition that are published to one topic together.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Batch {
    /// The id of the dead-letter topic.
    pub(super) of: TopicId,
    /// The partition of the dead-letter topic.
    pub(super) partition: u32,
    pub(super) letters: Ranges,
    /// The target's name at the time of the entry.
    pub(super) to: String,
    pub(super) to_id: Option<TopicId>,
    /// The partition count of `to` with which the records' partitions are chosen. Stored in [`PARTITIONS_HEADER`].
    pub(super) partitions: Option<u32>,
    /// The record is published with a corrected value, which only the replay that wrote the entry knows.
    pub(super) is_corrected: bool,
    /// Up to where a compacted target had no later record of the keys. Stored in the header `busbar-dlq-checked`.
    pub(super) checked: Checked,
}

impl Batch {
    /// A batch with the parts that an entry's text has.
    pub(super) fn new(of: TopicId, partition: u32, letters: Ranges, to: String) -> Self {
        Self {
            of,
            partition,
            letters,
            to,
            to_id: None,
            partitions: None,
            is_corrected: false,
            checked: Checked::default(),
        }
    }

    /// The part of the batch whose dead letters are in `topic`, if any. The offsets of dead letters that a restore has
    /// lost belong to new dead letters, which were not replayed.
    fn limited_to(self, topic: &TopicLineage) -> Option<Self> {
        let shared_end = Offset::new(topic.shared_end(self.of, self.partition));

        let mut letters = Ranges::default();
        for (start, end) in self.letters.iter().filter(|(start, _)| *start < shared_end) {
            letters.insert(start, end.min(shared_end));
        }
        (letters.count() > 0).then_some(Self { letters, ..self })
    }
}

/// A journal record that is not a valid entry.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("{0:?} is not a valid replay journal entry")]
pub(super) struct InvalidEntry(String);

/// Formats offsets as `17-25,30`.
struct Offsets<'a>(&'a Ranges);

impl fmt::Display for Offsets<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        for (index, (start, end)) in self.0.iter().enumerate() {
            let first = start.get();
            let last = end.get() - 1;
            f.write_str(if index == 0 { "" } else { "," })?;
            if first == last { write!(f, "{first}")? } else { write!(f, "{first}-{last}")? }
        }
        Ok(())
    }
}

impl fmt::Display for Entry {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Replay(Batch { of, partition, letters, to, .. }) => {
                write!(f, "{of} {partition} {} {to}", Offsets(letters))
            }
            Self::End => f.write_str("end"),
            Self::Left(letters) => write!(f, "{LEFT}{}", Offsets(letters)),
            Self::Gone => f.write_str("gone"),
        }
    }
}

impl FromStr for Entry {
    type Err = InvalidEntry;

    fn from_str(text: &str) -> Result<Self, InvalidEntry> {
        let line = Line::parse(text).ok_or_else(|| InvalidEntry(text.chars().take(100).collect()))?;
        Ok(match line {
            Line::Replay { of, partition, letters, to } => Self::Replay(Batch::new(of, partition, letters, to)),
            Line::End => Self::End,
            Line::Left(letters) => Self::Left(letters),
            Line::Gone => Self::Gone,
        })
    }
}

/// What the journal says about one dead letter.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum LetterState {
    Pending,
    Replayed,
    Discarded,
}

/// The state that results from reading a journal from its start. Pure.
#[derive(Clone, Debug, Default)]
pub(super) struct History {
    /// The replayed offsets by partition, without those of `open`.
    replayed: BTreeMap<u32, Ranges>,
    /// Those of them that were published for all readers of a topic, by its name and id and their partition.
    published: BTreeMap<(String, Option<TopicId>, u32), Ranges>,
    /// The discarded offsets by partition.
    discarded: BTreeMap<u32, Ranges>,
    /// The entry that may be unfinished, and its offset in the journal.
    open: Option<(u64, Batch)>,
}

impl History {
    /// Applies the next entry, which is at `offset`. `topic` is the dead-letter topic.
    ///
    /// Any entry closes the open entry, whose dead letters then count as replayed: none after `Gone`, and all except
    /// the listed offsets after `Left`.
    pub(super) fn add(&mut self, topic: &TopicLineage, offset: u64, entry: Entry) {
        self.close_open_entry(&entry);

        let Entry::Replay(batch) = entry else { return };
        let Some(batch) = batch.limited_to(topic) else { return };
        if batch.to == DISCARDED {
            // A discard has no records to publish, so the entry is finished as soon as it is written.
            let discarded = self.discarded.entry(batch.partition).or_default();
            for (start, end) in batch.letters.iter() {
                discarded.insert(start, end);
            }
        } else {
            self.open = Some((offset, batch));
        }
    }

    fn close_open_entry(&mut self, closing: &Entry) {
        let Some((_, batch)) = self.open.take() else { return };
        let stored = match closing {
            Entry::Gone => return,
            Entry::Left(left) => batch.letters.without(left),
            Entry::End | Entry::Replay(_) => batch.letters,
        };

        let replayed = self.replayed.entry(batch.partition).or_default();
        for (start, end) in stored.iter() {
            replayed.insert(start, end);
        }

        if batch.to != REPEATED && ReplayTopic::of(&batch.to).is_none() {
            let published = self.published.entry((batch.to, batch.to_id, batch.partition)).or_default();
            for (start, end) in stored.iter() {
                published.insert(start, end);
            }
        }
    }

    /// The names and ids of the topics for whose readers a finished entry has published this dead letter.
    pub(super) fn topics_with(&self, partition: u32, offset: u64) -> impl Iterator<Item = (&str, Option<TopicId>)> {
        self.published.iter().filter_map(move |((name, id, from), letters)| {
            (*from == partition && letters.contains(Offset::new(offset))).then_some((name.as_str(), *id))
        })
    }

    /// The `stored` offsets of a partition, without the long runs of dead letters that are neither pending nor
    /// published for all readers of a topic.
    pub(super) fn unsettled(&self, partition: u32, stored: Range<u64>) -> Ranges {
        let settled = [&self.replayed, &self.discarded].into_iter().filter_map(|letters| letters.get(&partition));
        let mut settled: Ranges = settled.flat_map(|letters| letters.iter()).collect();
        for (_, letters) in self.published.iter().filter(|((_, _, from), _)| *from == partition) {
            settled = settled.without(letters);
        }

        let skipped: Ranges = settled.iter().filter(|(start, end)| end.distance_from(*start) >= SKIPPED_MIN).collect();
        let mut whole = Ranges::default();
        whole.insert(Offset::new(stored.start), Offset::new(stored.end));
        whole.without(&skipped)
    }

    /// What has become of a dead letter. A replay overrides an earlier discard.
    pub(super) fn state(&self, partition: u32, offset: u64) -> LetterState {
        if self.contains(partition, offset) {
            LetterState::Replayed
        } else if self.discarded.get(&partition).is_some_and(|letters| letters.contains(Offset::new(offset))) {
            LetterState::Discarded
        } else {
            LetterState::Pending
        }
    }

    /// Whether a replay of this dead letter has started.
    fn contains(&self, partition: u32, offset: u64) -> bool {
        let offset = Offset::new(offset);
        if let Some((_, open)) = &self.open
            && open.partition == partition
            && open.letters.contains(offset)
        {
            return true;
        }
        self.replayed.get(&partition).is_some_and(|letters| letters.contains(offset))
    }

    /// The entry whose records may be only partly stored.
    pub(super) fn unfinished(&self) -> Option<&(u64, Batch)> {
        self.open.as_ref()
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    const NOW: TopicId = TopicId::from_bytes([0xab; 16]);

    proptest! {
        #![proptest_config(crate::test_support::cases(256))]

        #[test]
        fn entries_round_trip(
            partition in any::<u32>(),
            offsets in prop::collection::vec((0..u64::MAX - 100, 1_u64..50), 1..50),
            to in "[a-zA-Z0-9._-]{1,249}",
        ) {
            let mut letters = Ranges::default();
            for (start, length) in offsets {
                letters.insert(Offset::new(start), Offset::new(start + length));
            }
            let batch = Batch::new(NOW, partition, letters.clone(), to);
            for entry in [Entry::Left(letters), Entry::Replay(batch)] {
                prop_assert_eq!(entry.to_string().parse(), Ok(entry));
            }
        }

        #[test]
        fn any_text_that_parses_round_trips(text in "([0-9a-f]{32} )?[0-9a-z ,-]{0,40}") {
            if let Ok(entry) = text.parse::<Entry>() {
                prop_assert_eq!(entry.to_string().parse(), Ok(entry));
            }
        }
    }

    #[test]
    fn only_the_last_entry_may_be_unfinished() {
        let entry = |text: &str| format!("{NOW} {text}").parse::<Entry>().expect("an entry");
        assert_eq!(entry("3 17-25,30 orders").to_string(), format!("{} 3 17-25,30 orders", "ab".repeat(16)));
        let topic = TopicLineage::new(NOW, Vec::new());
        let mut history = History::default();
        assert!(history.unfinished().is_none());
        assert!(!history.contains(3, 17));
        history.add(&topic, 0, entry("3 17-25,30 orders"));
        history.add(&topic, 1, entry("0 4 orders"));
        assert!(history.contains(3, 17));
        assert!(history.contains(3, 30));
        assert!(history.contains(0, 4));
        assert!(!history.contains(3, 26));
        assert!(!history.contains(4, 4));
        assert_eq!(history.unfinished().map(|(offset, batch)| (*offset, batch.partition)), Some((1, 0)));
        history.add(&topic, 2, Entry::End);
        assert!(history.unfinished().is_none());
        assert!(history.contains(0, 4));
        // After `gone`, the entry's dead letters are pending again, unless an earlier entry replayed them.
        history.add(&topic, 3, entry("3 30-40 orders"));
        assert!(history.contains(3, 31));
        history.add(&topic, 4, "gone".parse().expect("an entry"));
        assert!(history.unfinished().is_none());
        assert!(history.contains(3, 30));
        assert!(!history.contains(3, 31));
        // The offsets listed by `left` are pending again too.
        history.add(&topic, 5, entry("3 50-60 orders"));
        history.add(&topic, 6, "left 50,55-57".parse().expect("an entry"));
        let waiting: Vec<u64> = (50..=60).filter(|offset| !history.contains(3, *offset)).collect();
        assert!(history.unfinished().is_none(), "{waiting:?}");
        assert!(waiting == [50, 55, 56, 57], "{waiting:?}");
        // The name now belongs to another topic.
        let mut later = History::default();
        later.add(&TopicLineage::new(TopicId::from_bytes([1; 16]), Vec::new()), 0, entry("3 17-25,30 orders"));
        assert!(later.unfinished().is_none());
        assert!(!later.contains(3, 17));
    }

    #[test]
    fn an_entry_from_before_a_restore_covers_only_the_restored_dead_letters() {
        let earlier = TopicId::from_bytes([1; 16]);
        let topic = TopicLineage::new(NOW, vec![(earlier, vec![5])]);
        let mut history = History::default();

        history.add(&topic, 0, format!("{earlier} 0 1,3-6 orders").parse().expect("an entry"));
        history.add(&topic, 1, format!("{earlier} 0 7-8 orders").parse().expect("an entry"));

        let replayed: Vec<u64> = (0..10).filter(|offset| history.contains(0, *offset)).collect();
        assert_eq!(replayed, [1, 3, 4]);
        assert!(history.unfinished().is_none());
    }

    #[test]
    fn a_discard_is_finished_at_once_and_a_replay_overrides_it() {
        let entry = |text: &str| format!("{NOW} {text}").parse::<Entry>().expect("an entry");
        let topic = TopicLineage::new(NOW, Vec::new());
        let mut history = History::default();

        history.add(&topic, 0, entry("0 1-2 (discarded)"));
        assert!(history.unfinished().is_none());
        history.add(&topic, 1, entry("0 2 orders"));

        let states = [0, 1, 2].map(|offset| history.state(0, offset));
        assert_eq!(states, [LetterState::Pending, LetterState::Discarded, LetterState::Replayed]);
    }

    #[test]
    fn only_long_runs_of_settled_dead_letters_are_skipped() {
        let topic = TopicLineage::new(NOW, Vec::new());
        let mut history = History::default();
        for text in ["0 5-4999 t.for-group.g.replay", "0 5000-5499 (discarded)", "0 2000 t", "0 6000-6009 (repeated)"] {
            history.add(&topic, 0, format!("{NOW} {text}").parse().expect("an entry"));
        }
        history.add(&topic, 0, Entry::End);

        for (partition, want) in [(0, vec![(0, 5), (2000, 2001), (5500, 7000)]), (1, vec![(0, 7000)])] {
            let unsettled = history.unsettled(partition, 0..7000);
            assert_eq!(Vec::from_iter(unsettled.iter().map(|(from, to)| (from.get(), to.get()))), want);
        }
    }

    #[test]
    fn malformed_entries_are_refused() {
        for wrong in ["", "3", "3 17", "3 25-17 t", "3 1,, t", "x 1 t", "3 1 t t", "3 18446744073709551615 t"] {
            assert!(format!("{NOW} {wrong}").parse::<Entry>().is_err(), "{wrong}");
        }
        for wrong in ["", "end ", "3 1 t", "ab 3 1 t", "left", "left ", "left 3 1"] {
            assert!(wrong.parse::<Entry>().is_err(), "{wrong}");
        }
    }
}
