//! The closed entries of a replay journal that may have copies left, and what each waits for. Pure.
//!
//! Invariant: a dead letter belongs to the last entry that has settled it, because a new replay must be finished anew.

use std::{
    collections::BTreeMap,
    ops::Range,
    time::{Duration, Instant},
};

use busbar_delivery::{
    journal::{DISCARDED, Line, REPEATED, STORED_HEADER, TARGET_ID_HEADER},
    ranges::Ranges,
};
use busbar_machine::{group::PartitionKey, partition::records::RawRecord};
use busbar_proto::{Offset, PartitionId, TopicId, limits};

use super::copies::parsed;

/// The memory of one journal, in ranges of offsets. Any member of a group may write to a journal.
const WEIGHT_MAX: usize = 500_000;
/// An entry without its ranges.
const ENTRY_WEIGHT: usize = 8;
/// An entry that is held up is examined again after as long as that has lasted, and at least this often.
const RETRY_DELAY_MAX: Duration = Duration::from_secs(3600);

/// One record of a journal.
pub(super) struct JournalRecord {
    offset: u64,
    line: Line,
    target: Option<TopicId>,
    /// Where the previous entry's records end in each partition of their topic.
    stored: Option<(TopicId, Vec<u64>)>,
}

impl JournalRecord {
    pub(super) fn of(record: &RawRecord<'_>) -> Option<Self> {
        let text = record.value().and_then(|value| std::str::from_utf8(value).ok());
        Some(Self {
            offset: record.offset.get(),
            // A record that is no entry says nothing about the previous one, which then settles nothing.
            line: text.and_then(Line::parse).unwrap_or(Line::Gone),
            target: parsed(record, TARGET_ID_HEADER),
            stored: record.header(STORED_HEADER).and_then(stored_ends),
        })
    }
}

fn stored_ends(header: &[u8]) -> Option<(TopicId, Vec<u64>)> {
    let (topic, ends) = std::str::from_utf8(header).ok()?.split_once(' ')?;
    let ends = ends.split(',').take(limits::PARTITIONS_PER_TOPIC_MAX as usize).map(|end| end.parse().ok());
    Some((topic.parse().ok()?, ends.collect::<Option<_>>()?))
}

/// What an entry has done with its dead letters.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum Fate {
    Discarded,
    /// Another dead letter of the same record was replayed.
    Repeated,
    Replayed(Target),
}

/// The topic of a replay, as it was then.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Target {
    pub(super) name: String,
    pub(super) id: Option<TopicId>,
    /// The offsets among which the records are, by partition. Empty if the journal does not say. A resumed replay may
    /// have further partitions.
    pub(super) stored: BTreeMap<PartitionId, Range<Offset>>,
}

/// When an entry is examined next. The default is at once.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(super) struct Wait {
    /// As soon as a log start passes one of these offsets.
    pub(super) offsets: BTreeMap<PartitionKey, Offset>,
    pub(super) timer: Timer,
    /// Since when a copy has waited for something other than a log start.
    pub(super) held_up_since: Option<Instant>,
    /// The originals that are gone, and whose replays are not finished.
    pub(super) unfinished: BTreeMap<PartitionKey, Ranges>,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) enum Timer {
    #[default]
    Now,
    At(Instant),
    Never,
}

impl Wait {
    /// The next wait of an entry that is held up.
    pub(super) fn held_up(&self, now: Instant) -> Self {
        let since = self.held_up_since.unwrap_or(now);
        let timer = Timer::At(now + now.saturating_duration_since(since).min(RETRY_DELAY_MAX));
        Self { timer, held_up_since: Some(since), ..Self::default() }
    }
}

#[derive(Debug)]
pub(super) struct Entry {
    /// The entry's offset in the journal.
    pub(super) offset: u64,
    /// The partition of the dead-letter topic.
    pub(super) partition: PartitionId,
    /// All dead letters that the entry has settled.
    pub(super) listed: Ranges,
    /// Those that no later entry has settled again.
    pub(super) letters: Ranges,
    pub(super) fate: Fate,
    pub(super) wait: Wait,
}

impl Entry {
    fn weight(&self) -> usize {
        let stored = if let Fate::Replayed(target) = &self.fate { target.stored.len() } else { 0 };
        ENTRY_WEIGHT + self.listed.count() + stored
    }
}

#[derive(Default)]
pub(super) struct Journal {
    entries: BTreeMap<u64, Entry>,
    weight: usize,
    /// The entry whose records may be only partly stored.
    open: Option<Entry>,
    /// The dead letters of all closed entries, also of those that are gone.
    settled: BTreeMap<PartitionId, Ranges>,
    /// Where the records of the last entries end in their targets.
    ends: BTreeMap<PartitionKey, Offset>,
}

impl Journal {
    /// Applies the next record. `shared_end` says below which offset a partition of the dead-letter topic has the
    /// records that it had under an id, which a restore changes.
    pub(super) fn add(&mut self, record: JournalRecord, shared_end: impl Fn(TopicId, PartitionId) -> Offset) {
        let JournalRecord { offset, line, target, stored } = record;
        if let Some(mut entry) = self.open.take().filter(|_| line != Line::Gone) {
            if let Line::Left(left) = &line {
                entry.listed = entry.listed.without(left);
            }
            if let Fate::Replayed(target) = &mut entry.fate
                && let Some((topic, ends)) = stored
            {
                target.id = Some(topic);
                target.stored = self.advance(topic, &ends);
            }
            self.close(entry);
        }

        let Line::Replay { of, partition, letters, to } = line else { return };
        let partition = PartitionId::new(partition);
        let listed = letters.within(Offset::ZERO, shared_end(of, partition)).collect();
        let fate = match to.as_str() {
            DISCARDED => Fate::Discarded,
            REPEATED => Fate::Repeated,
            _ => Fate::Replayed(Target { name: to, id: target, stored: BTreeMap::new() }),
        };
        let entry = Entry { offset, partition, listed, letters: Ranges::default(), fate, wait: Wait::default() };
        if entry.fate == Fate::Discarded {
            self.close(entry);
        } else {
            self.open = Some(entry);
        }
    }

    /// The offsets between the previous entries' records in a topic and `ends`.
    fn advance(&mut self, topic: TopicId, ends: &[u64]) -> BTreeMap<PartitionId, Range<Offset>> {
        let mut stored = BTreeMap::new();
        for (partition, end) in (0..).map(PartitionId::new).zip(ends).filter(|(_, end)| **end > 0) {
            let end = Offset::new(*end);
            let start = self.ends.insert(PartitionKey { topic, partition }, end).filter(|start| *start < end);
            stored.insert(partition, start.unwrap_or_default()..end);
        }
        stored
    }

    fn close(&mut self, mut entry: Entry) {
        if entry.listed.count() == 0 {
            return;
        }

        let settled = self.settled.entry(entry.partition).or_default();
        let is_repeated = entry.listed.iter().any(|(start, end)| settled.within(start, end).next().is_some());
        for (start, end) in entry.listed.iter() {
            settled.insert(start, end);
        }
        if is_repeated {
            for earlier in self.entries.values_mut().filter(|earlier| earlier.partition == entry.partition) {
                earlier.letters = earlier.letters.without(&entry.listed);
            }
        }

        entry.letters = entry.listed.clone();
        self.weight += entry.weight();
        self.entries.insert(entry.offset, entry);
    }

    /// Keeps the memory within its limit. Returns the number of entries that are forgotten for that.
    pub(super) fn shrink(&mut self) -> usize {
        // Without these, searches are only wider.
        if self.ends.len() > WEIGHT_MAX {
            self.ends.clear();
        }
        if self.settled.values().map(Ranges::count).sum::<usize>() > WEIGHT_MAX {
            for settled in self.settled.values_mut() {
                settled.insert(Offset::ZERO, settled.end());
            }
        }

        let mut forgotten = 0;
        while self.weight > WEIGHT_MAX
            && let Some((_, oldest)) = self.entries.pop_first()
        {
            self.weight -= oldest.weight();
            forgotten += 1;
        }
        forgotten
    }

    pub(super) fn entries(&self) -> impl Iterator<Item = &Entry> {
        self.entries.values()
    }

    pub(super) fn entry(&self, offset: u64) -> Option<&Entry> {
        self.entries.get(&offset)
    }

    /// `None` drops the entry, which has no copy left.
    pub(super) fn set_wait(&mut self, offset: u64, wait: Option<Wait>) {
        if let Some(wait) = wait {
            self.entries.entry(offset).and_modify(|entry| entry.wait = wait);
        } else if let Some(gone) = self.entries.remove(&offset) {
            self.weight -= gone.weight();
        }
    }

    /// Whether a replay of a dead letter has begun, and may need it to resume.
    pub(super) fn is_being_replayed(&self, partition: PartitionId, letter: Offset) -> bool {
        self.open.as_ref().is_some_and(|open| open.partition == partition && open.listed.contains(letter))
    }

    /// The offsets of a partition that no entry has settled.
    pub(super) fn unsettled(&self, partition: PartitionId) -> Ranges {
        let all = Ranges::from_iter([(Offset::ZERO, Offset::new(u64::MAX))]);
        self.settled.get(&partition).map(|settled| all.without(settled)).unwrap_or(all)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const NOW: TopicId = TopicId::from_bytes([1; 16]);
    const TARGET: TopicId = TopicId::from_bytes([2; 16]);
    /// The topic from which [`NOW`] has the first two dead letters.
    const EARLIER: TopicId = TopicId::from_bytes([3; 16]);

    /// A line may end with `@` and the ends of the previous entry's records.
    fn journal(lines: &str) -> Journal {
        let mut journal = Journal::default();
        let lines = lines.replace("NOW", &NOW.to_string()).replace("EARLIER", &EARLIER.to_string());
        for (offset, text) in (0..).zip(lines.split(';')) {
            let (text, ends) = text.split_once('@').map_or((text, None), |(text, ends)| (text, Some(ends)));
            let stored = ends.and_then(|ends| stored_ends(format!("{TARGET} {ends}").as_bytes()));
            let record = JournalRecord { offset, line: Line::parse(text).unwrap(), target: None, stored };
            journal.add(record, |id, _| Offset::new(if id == NOW { u64::MAX } else { 2 }));
        }
        journal
    }

    #[test]
    fn a_dead_letter_belongs_to_the_last_entry_that_has_settled_it() {
        for (lines, want) in [
            ("NOW 0 0-2 (discarded)", vec![vec![0, 1, 2]]),
            ("NOW 0 0-2 t", vec![]),
            ("NOW 0 0-2 t;left 1", vec![vec![0, 2]]),
            ("NOW 0 0-2 t;gone", vec![]),
            ("NOW 0 0-2 (discarded);NOW 0 1 t;end", vec![vec![0, 2], vec![1]]),
            ("NOW 0 0-2 (discarded);NOW 0 1 t;gone", vec![vec![0, 1, 2]]),
            ("NOW 0 0 t;NOW 1 0 t;end", vec![vec![0], vec![0]]),
            ("EARLIER 0 0-5 t;end", vec![vec![0, 1]]),
        ] {
            let offsets = |entry: &Entry| -> Vec<u64> {
                entry.letters.iter().flat_map(|(start, end)| start.get()..end.get()).collect()
            };
            assert_eq!(Vec::from_iter(journal(lines).entries().map(offsets)), want, "{lines}");
        }
        assert!(journal("NOW 0 0-2 (discarded);NOW 0 1 t").is_being_replayed(PartitionId::new(0), Offset::new(1)));
    }

    #[test]
    fn the_records_of_an_entry_follow_those_of_the_earlier_ones() {
        let journal = journal("NOW 0 0-2 t;NOW 0 3-4 t@3;end@4,1");
        let stored = |entry: &Entry| -> Vec<(u32, u64, u64)> {
            let Fate::Replayed(target) = &entry.fate else { panic!("{entry:?}") };
            target.stored.iter().map(|(partition, it)| (partition.get(), it.start.get(), it.end.get())).collect()
        };
        assert_eq!(Vec::from_iter(journal.entries().map(stored)), [vec![(0, 0, 3)], vec![(0, 3, 4), (1, 0, 1)]]);
    }
}
