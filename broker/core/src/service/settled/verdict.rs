//! Decides which copies of one journal entry are erased now, and what the others wait for. Pure.

use std::{
    collections::{BTreeMap, BTreeSet},
    time::Instant,
};

use busbar_delivery::ranges::Ranges;
use busbar_machine::group::PartitionKey;
use busbar_proto::Offset;

use super::journal::{Timer, Wait};

/// The record of which a dead letter or a replay is a copy.
#[derive(Clone, Copy, Debug)]
pub(super) struct Original {
    pub(super) key: PartitionKey,
    pub(super) offset: Offset,
    /// Whether the log start has passed it.
    pub(super) is_gone: bool,
}

#[derive(Clone, Debug)]
pub(super) struct Letter {
    pub(super) offset: Offset,
    pub(super) group: String,
    /// `None` if its topic is deleted, because that may come back.
    pub(super) original: Option<Original>,
    /// Whether it is discarded, or its replay is finished.
    pub(super) is_settled: bool,
}

/// A record of a replay topic.
#[derive(Clone, Copy, Debug)]
pub(super) struct Replay {
    pub(super) key: PartitionKey,
    pub(super) offset: Offset,
    /// Its dead letter's offset.
    pub(super) letter: Offset,
    /// `None` if it names none.
    pub(super) original: Option<Original>,
    pub(super) is_finished: bool,
    /// It has failed again, and only it can prove that its pending dead letter is not forged.
    pub(super) is_needed: bool,
}

#[derive(Debug, Default)]
pub(super) struct Verdict {
    /// The dead letters to erase.
    pub(super) letters: BTreeSet<Offset>,
    /// The replays to erase after those.
    pub(super) replays: Vec<(PartitionKey, Offset)>,
    awaited: BTreeMap<PartitionKey, Offset>,
    unfinished: BTreeMap<PartitionKey, Ranges>,
    is_held_up: bool,
}

impl Verdict {
    /// `source` is the dead letters' partition. With `keeps_letters`, only that topic's own retention removes them.
    pub(super) fn new(source: PartitionKey, keeps_letters: bool, letters: &[Letter], replays: &[Replay]) -> Self {
        let mut verdict = Self::default();
        let mut staying = BTreeSet::new();
        for letter in letters {
            match letter.original {
                _ if keeps_letters => verdict.wait_for(source, letter.offset),
                None => verdict.is_held_up = true,
                Some(original) if !original.is_gone => verdict.wait_for(original.key, original.offset),
                Some(_) if letter.is_settled => {
                    verdict.letters.insert(letter.offset);
                    continue;
                }
                Some(Original { key, offset, .. }) => {
                    verdict.is_held_up = true;
                    verdict.unfinished.entry(key).or_default().insert(offset, offset.advance(1));
                }
            }
            staying.insert(letter.offset);
        }

        for replay in replays.iter().filter(|replay| !staying.contains(&replay.letter)) {
            // A dead letter may have left earlier, by its topic's retention or a trim.
            let stored = replay.original.filter(|it| !it.is_gone && !verdict.letters.contains(&replay.letter));
            if let Some(original) = stored {
                verdict.wait_for(original.key, original.offset);
            } else if replay.is_finished && !replay.is_needed {
                verdict.replays.push((replay.key, replay.offset));
            } else {
                verdict.is_held_up = true;
            }
        }
        verdict
    }

    fn wait_for(&mut self, key: PartitionKey, offset: Offset) {
        self.awaited.entry(key).and_modify(|first| *first = offset.min(*first)).or_insert(offset);
    }

    /// The entry's next wait; `None` if it has no copy left.
    pub(super) fn into_wait(self, previous: &Wait, now: Instant) -> Option<Wait> {
        let wait = if !self.letters.is_empty() || !self.replays.is_empty() {
            // The erasure may fail, so the next round looks again.
            Wait::default()
        } else if self.is_held_up {
            previous.held_up(now)
        } else if self.awaited.is_empty() {
            return None;
        } else {
            Wait { timer: Timer::Never, ..Wait::default() }
        };
        Some(Wait { offsets: self.awaited, unfinished: self.unfinished, ..wait })
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use busbar_proto::{PartitionId, TopicId};

    use super::*;

    fn key(topic: u8) -> PartitionKey {
        PartitionKey { topic: TopicId::from_bytes([topic; 16]), partition: PartitionId::new(0) }
    }

    fn original(is_gone: bool) -> Original {
        Original { key: key(1), offset: Offset::new(7), is_gone }
    }

    fn letter(is_gone: bool, is_settled: bool) -> Letter {
        Letter { offset: Offset::new(3), group: "g".to_owned(), original: Some(original(is_gone)), is_settled }
    }

    fn replay(is_gone: bool, is_finished: bool) -> Replay {
        let original = Some(original(is_gone));
        Replay { key: key(3), offset: Offset::ZERO, letter: Offset::new(3), original, is_finished, is_needed: false }
    }

    #[test]
    fn a_copy_goes_only_if_it_is_settled_and_its_original_is_gone() {
        let homeless = Letter { original: None, ..letter(true, true) };
        let needed = Replay { is_needed: true, ..replay(true, true) };
        for (what, keeps_letters, letter, replay, want) in [
            ("discarded", false, Some(letter(true, true)), None, (1, 0)),
            ("finished", false, Some(letter(true, true)), Some(replay(true, true)), (1, 1)),
            ("the original is stored", false, Some(letter(false, true)), Some(replay(false, true)), (0, 0)),
            ("unfinished", false, Some(letter(true, false)), Some(replay(true, false)), (0, 0)),
            ("a stated retention", true, Some(letter(true, true)), Some(replay(true, true)), (0, 0)),
            ("that retention has acted", true, None, Some(replay(true, true)), (0, 1)),
            ("it has acted before the origin's", true, None, Some(replay(false, true)), (0, 0)),
            ("it has acted before the group", true, None, Some(replay(true, false)), (0, 0)),
            ("a deleted origin", false, Some(homeless), None, (0, 0)),
            ("the proof of a later letter", false, Some(letter(true, true)), Some(needed), (1, 0)),
        ] {
            let verdict = Verdict::new(key(2), keeps_letters, letter.as_slice(), replay.as_slice());
            assert_eq!((verdict.letters.len(), verdict.replays.len()), want, "{what}");
            assert!(verdict.into_wait(&Wait::default(), Instant::now()).is_some(), "{what}");
        }
    }

    #[test]
    fn only_an_entry_that_is_held_up_is_read_again_by_time() {
        let start = Instant::now();
        let wait_of = |letters: &[Letter], previous: &Wait, now| {
            Verdict::new(key(2), false, letters, &[]).into_wait(previous, now)
        };
        assert_eq!(wait_of(&[], &Wait::default(), start), None);

        let stored = wait_of(&[letter(false, true)], &Wait::default(), start).unwrap();
        assert_eq!((stored.timer, stored.offsets), (Timer::Never, [(key(1), Offset::new(7))].into()));

        let first = wait_of(&[letter(true, false)], &Wait::default(), start).unwrap();
        let minute = Duration::from_secs(60);
        let later = wait_of(&[letter(true, false)], &first, start + minute).unwrap();
        assert_eq!(later.timer, Timer::At(start + 2 * minute));
    }
}
