//! What was replayed of a topic of dead letters is written down in a topic beside it, `<topic>.replays`, by one writer at a
//! time: **before** the records of an entry are published. The next entry is written only when all of them are stored, so
//! only the last one may be unfinished, and an `end` says that it is not. A `gone` says that its letters wait again: it was
//! unfinished when the topic that they go to was deleted, with whatever had been stored there. A `left` names those that
//! the topic does not take any more, as its limits have changed since they were written down: they wait again, too.
//!
//! ```text
//!  5f0c..e1 3 17-25,30 orders      letters 17 to 25 and 30 of partition 3 are published to "orders" now
//!  5f0c..e1 3 31-40 orders         .. they were; these now
//!  end                             .. and these were; `left 31,35-36`: but for these
//! ```
//! The first word is the id of the topic of dead letters: what was replayed of a topic that was deleted says nothing of
//! another one of its name.

use std::{collections::BTreeMap, fmt, str::FromStr};

use busbar_proto::{Offset, TopicId};

use crate::group::Ranges;

/// What is appended to the name of the topic of dead letters.
const SUFFIX: &str = ".replays";

/// The journal's name.
pub(super) fn name_of(topic: &str) -> String {
    format!("{topic}{SUFFIX}")
}

/// One record of the journal.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum Entry {
    /// These letters are about to be published.
    Replay(Batch),
    /// Those of the entry before are stored.
    End,
    /// The same, but for these, which are not going to be.
    Left(Ranges),
    /// The topic that the letters of the entry before go to is gone, and it may not have had them.
    Gone,
}

/// How an [`Entry::Left`] begins.
const LEFT: &str = "left ";

/// Letters of one partition that are published to one topic together.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Batch {
    /// The id of the letters' topic.
    pub(super) of: TopicId,
    /// The letters' partition.
    pub(super) partition: u32,
    pub(super) letters: Ranges,
    pub(super) to: String,
}

/// A record of the journal that nobody of us has written.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("{0:?} is no entry of a journal of replays")]
pub(super) struct NoEntry(String);

/// As `17-25,30`.
struct Offsets<'a>(&'a Ranges);

impl fmt::Display for Offsets<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        for (place, (start, end)) in self.0.iter().enumerate() {
            let (first, last) = (start.get(), end.get() - 1);
            f.write_str(if place == 0 { "" } else { "," })?;
            match first == last {
                true => write!(f, "{first}")?,
                false => write!(f, "{first}-{last}")?,
            }
        }
        Ok(())
    }
}

/// Reads what [`Offsets`] writes.
fn offsets(text: &str) -> Option<Ranges> {
    let number = |text: &str| text.parse::<u64>().ok().filter(|&offset| offset < u64::MAX);
    let mut offsets = Ranges::default();
    for range in text.split(',') {
        let (first, last) = range.split_once('-').unwrap_or((range, range));
        let (first, last) = number(first).zip(number(last)).filter(|(first, last)| first <= last)?;
        offsets.insert(Offset::new(first), Offset::new(last + 1));
    }
    Some(offsets)
}

impl fmt::Display for Entry {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Replay(Batch { of, partition, letters, to }) => {
                write!(f, "{of} {partition} {} {to}", Offsets(letters))
            }
            Self::End => f.write_str("end"),
            Self::Left(letters) => write!(f, "{LEFT}{}", Offsets(letters)),
            Self::Gone => f.write_str("gone"),
        }
    }
}

impl FromStr for Entry {
    type Err = NoEntry;

    fn from_str(text: &str) -> Result<Self, NoEntry> {
        let no_entry = || NoEntry(text.chars().take(100).collect());
        match text {
            "end" => return Ok(Self::End),
            "gone" => return Ok(Self::Gone),
            _ => {}
        }
        if let Some(left) = text.strip_prefix(LEFT) {
            return offsets(left).map(Self::Left).ok_or_else(no_entry);
        }
        let mut words = text.split(' ');
        let mut word = || words.next().ok_or_else(no_entry);
        let (of, partition, letters, to) = (word()?, word()?, word()?, word()?);
        if words.next().is_some() {
            return Err(no_entry());
        }
        let of = of.parse().map_err(|_| no_entry())?;
        let letters = offsets(letters).ok_or_else(no_entry)?;
        let partition = partition.parse().map_err(|_| no_entry())?;
        Ok(Self::Replay(Batch { of, partition, letters, to: to.to_owned() }))
    }
}

/// What a journal says, read from its beginning. Pure.
#[derive(Clone, Debug, Default)]
pub(super) struct History {
    /// Without the letters of `open`.
    replayed: BTreeMap<u32, Ranges>,
    /// The entry that may not be finished, and its offset in the journal.
    open: Option<(u64, Batch)>,
}

impl History {
    /// Takes over the entry at `offset`, which comes after all others; `topic` is the one of dead letters as it is now.
    pub(super) fn add(&mut self, topic: TopicId, offset: u64, entry: Entry) {
        let before = self.open.take().filter(|_| entry != Entry::Gone);
        if let Some((_, Batch { partition, letters, .. })) = before {
            let letters = if let Entry::Left(left) = &entry { letters.without(left) } else { letters };
            let replayed = self.replayed.entry(partition).or_default();
            letters.iter().for_each(|(start, end)| replayed.insert(start, end));
        }
        self.open = match entry {
            Entry::Replay(batch) if batch.of == topic => Some((offset, batch)),
            Entry::Replay(_) | Entry::End | Entry::Left(_) | Entry::Gone => None,
        };
    }

    /// Whether a replay of the letter was begun.
    pub(super) fn contains(&self, partition: u32, offset: u64) -> bool {
        let open = self.open.as_ref().filter(|(_, batch)| batch.partition == partition);
        let mut begun = open.map(|(_, batch)| &batch.letters).into_iter().chain(self.replayed.get(&partition));
        begun.any(|letters| letters.contains(Offset::new(offset)))
    }

    /// The entry whose records may be stored only in part.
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
        #[test]
        fn entries_are_read_as_they_were_written(
            partition in any::<u32>(),
            offsets in prop::collection::vec((0..u64::MAX - 100, 1_u64..50), 1..50),
            to in "[a-zA-Z0-9._-]{1,249}",
        ) {
            let mut letters = Ranges::default();
            for (start, length) in offsets {
                letters.insert(Offset::new(start), Offset::new(start + length));
            }
            for entry in [Entry::Left(letters.clone()), Entry::Replay(Batch { of: NOW, partition, letters, to })] {
                prop_assert_eq!(entry.to_string().parse(), Ok(entry));
            }
        }

        #[test]
        fn nonsense_is_refused_not_believed(text in "([0-9a-f]{32} )?[0-9a-z ,-]{0,40}") {
            if let Ok(entry) = text.parse::<Entry>() {
                prop_assert_eq!(entry.to_string().parse(), Ok(entry));
            }
        }
    }

    #[test]
    fn only_the_last_entry_may_be_unfinished() {
        let entry = |text: &str| format!("{NOW} {text}").parse::<Entry>().expect("an entry");
        assert_eq!(entry("3 17-25,30 orders").to_string(), format!("{} 3 17-25,30 orders", "ab".repeat(16)));
        let mut history = History::default();
        assert!(history.unfinished().is_none() && !history.contains(3, 17));
        history.add(NOW, 0, entry("3 17-25,30 orders"));
        history.add(NOW, 1, entry("0 4 orders"));
        assert!(history.contains(3, 17) && history.contains(3, 30) && history.contains(0, 4));
        assert!(!history.contains(3, 26) && !history.contains(4, 4));
        assert_eq!(history.unfinished().map(|(offset, batch)| (*offset, batch.partition)), Some((1, 0)));
        history.add(NOW, 2, Entry::End);
        assert!(history.unfinished().is_none() && history.contains(0, 4));
        // Of an entry whose topic is gone the letters wait again, but for those that were replayed before it.
        history.add(NOW, 3, entry("3 30-40 orders"));
        assert!(history.contains(3, 31));
        history.add(NOW, 4, "gone".parse().expect("an entry"));
        assert!(history.unfinished().is_none() && history.contains(3, 30) && !history.contains(3, 31));
        // Neither are those replayed that the topic does not take any more.
        history.add(NOW, 5, entry("3 50-60 orders"));
        history.add(NOW, 6, "left 50,55-57".parse().expect("an entry"));
        let waiting: Vec<u64> = (50..=60).filter(|offset| !history.contains(3, *offset)).collect();
        assert!(history.unfinished().is_none() && waiting == [50, 55, 56, 57], "{waiting:?}");
        // Another topic has the name by now.
        let mut later = History::default();
        later.add(TopicId::from_bytes([1; 16]), 0, entry("3 17-25,30 orders"));
        assert!(later.unfinished().is_none() && !later.contains(3, 17));
    }

    #[test]
    fn what_no_replay_has_written_is_refused() {
        for wrong in ["", "3", "3 17", "3 25-17 t", "3 1,, t", "x 1 t", "3 1 t t", "3 18446744073709551615 t"] {
            assert!(format!("{NOW} {wrong}").parse::<Entry>().is_err(), "{wrong}");
        }
        for wrong in ["", "end ", "3 1 t", "ab 3 1 t", "left", "left ", "left 3 1"] {
            assert!(wrong.parse::<Entry>().is_err(), "{wrong}");
        }
    }
}
