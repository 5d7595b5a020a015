//! The text of a replay journal's entries, and which dead letters they have settled. Pure.
//!
//! The client writes the journal, and its module of that name explains the entries. A broker reads one before it
//! purges a dead-letter topic, and to erase the settled dead letters.

use std::collections::BTreeMap;

use busbar_proto::{Offset, TopicId};

use crate::ranges::Ranges;

/// The target of discarded dead letters. No topic can have this name.
pub const DISCARDED: &str = "(discarded)";

/// The target of dead letters whose record another dead letter replays. No topic can have this name.
pub const REPEATED: &str = "(repeated)";

/// The header of an entry with its target's id.
pub const TARGET_ID_HEADER: &str = "busbar-dlq-target-id";

/// The header that says where the previous entry's records end in their topic: its id, a space, and an offset for each
/// partition with commas between them.
pub const STORED_HEADER: &str = "busbar-dlq-stored";

/// The prefix of a [`Line::Left`].
pub const LEFT: &str = "left ";

/// The value of a journal's record.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Line {
    /// These dead letters of the topic `of` are about to be published to `to`.
    Replay { of: TopicId, partition: u32, letters: Ranges, to: String },
    /// The previous entry's records are stored.
    End,
    /// Like `End`, except for these offsets.
    Left(Ranges),
    /// The previous entry's target was deleted, and may not have received its records.
    Gone,
}

impl Line {
    /// `None` if the text is no entry.
    pub fn parse(text: &str) -> Option<Self> {
        match text {
            "end" => return Some(Self::End),
            "gone" => return Some(Self::Gone),
            _ => {}
        }
        if let Some(left) = text.strip_prefix(LEFT) {
            return offsets(left).map(Self::Left);
        }

        let mut fields = text.split(' ');
        let of = fields.next()?.parse().ok()?;
        let partition = fields.next()?.parse().ok()?;
        let letters = offsets(fields.next()?)?;
        let to = fields.next()?.to_owned();
        fields.next().is_none().then_some(Self::Replay { of, partition, letters, to })
    }
}

/// The dead letters of one topic that are certainly replayed or discarded.
///
/// An unfinished replay settles nothing. Nor does an entry from before a restore, which may have lost its records.
pub struct Settled {
    topic: TopicId,
    by_partition: BTreeMap<u32, Ranges>,
    /// The partition and the dead letters of the entry that may be unfinished.
    open: Option<(u32, Ranges)>,
}

impl Settled {
    /// The state before the first entry of the journal of `topic`.
    pub fn new(topic: TopicId) -> Self {
        Self { topic, by_partition: BTreeMap::new(), open: None }
    }

    /// Applies the next entry.
    pub fn add(&mut self, line: Line) {
        if let Some((partition, letters)) = self.open.take() {
            match &line {
                Line::Gone => {}
                Line::Left(left) => self.settle(partition, &letters.without(left)),
                Line::End | Line::Replay { .. } => self.settle(partition, &letters),
            }
        }

        match line {
            Line::Replay { of, .. } if of != self.topic => {}
            Line::Replay { partition, letters, to, .. } if to == DISCARDED => self.settle(partition, &letters),
            Line::Replay { partition, letters, .. } => self.open = Some((partition, letters)),
            Line::End | Line::Left(_) | Line::Gone => {}
        }
    }

    /// Counts the offsets of `start..end` in a partition that are not settled.
    pub fn waiting_within(&self, partition: u32, start: Offset, end: Offset) -> u64 {
        let Some(settled) = self.by_partition.get(&partition) else { return end.distance_from(start) };
        settled.missing_within(start, end)
    }

    fn settle(&mut self, partition: u32, letters: &Ranges) {
        let settled = self.by_partition.entry(partition).or_default();
        for (start, end) in letters.iter() {
            settled.insert(start, end);
        }
    }
}

/// Parses offsets such as `17-25,30`.
fn offsets(text: &str) -> Option<Ranges> {
    let number = |text: &str| text.parse::<u64>().ok().filter(|&offset| offset < u64::MAX);
    let mut offsets = Ranges::default();
    for range in text.split(',') {
        let (first, last) = range.split_once('-').unwrap_or((range, range));
        let first = number(first)?;
        let last = number(last)?;
        if first > last {
            return None;
        }
        offsets.insert(Offset::new(first), Offset::new(last + 1));
    }
    Some(offsets)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_discard_or_a_finished_replay_of_this_topic_settles() {
        let topic = TopicId::from_bytes([1; 16]);
        let earlier = TopicId::from_bytes([2; 16]);
        for (journal, want) in [
            ("", 4),
            ("NOW 0 0-3 (discarded)", 0),
            ("NOW 0 0-3 orders", 4),
            ("NOW 0 0-3 orders;end", 0),
            ("NOW 0 0-1 orders;NOW 0 2-3 orders", 2),
            ("NOW 0 0-3 orders;left 1,3", 2),
            ("NOW 0 0-3 orders;gone;end", 4),
            ("NOW 1 0-3 orders;end", 4),
            ("EARLIER 0 0-3 orders;end", 4),
        ] {
            let journal = journal.replace("NOW", &topic.to_string()).replace("EARLIER", &earlier.to_string());
            let mut settled = Settled::new(topic);
            for text in journal.split_terminator(';') {
                settled.add(Line::parse(text).expect("an entry"));
            }
            assert_eq!(settled.waiting_within(0, Offset::ZERO, Offset::new(4)), want, "{journal}");
        }
    }
}
