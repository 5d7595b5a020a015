//! What must become of each record under an operator. Pure.
//!
//! For each group, an acknowledged record ends as handled, as a dead letter that waits, or as a reported loss. It is
//! handled again only after a crash or an order. A crash is anything that keeps a member from committing, so only
//! committed handlings count as repeats.
//!
//! The history is judged as a whole, because a response may arrive after the effects of its request.

use std::{
    collections::{BTreeMap, BTreeSet},
    ops::Range,
    time::Duration,
};

/// A record's number, in the order of the sends.
pub(super) type RecordId = usize;
pub(super) type Group = &'static str;

/// A topic from its creation on. A rename and an undelete keep it; a copy and a new topic of the same name are others.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Log(pub(super) usize);

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Place {
    pub(super) log: Log,
    pub(super) partition: u32,
    pub(super) offset: u64,
}

/// One call of a handler.
#[derive(Clone, Copy, Debug)]
pub(super) struct Handling {
    pub(super) at: Duration,
    pub(super) is_replay: bool,
    pub(super) ending: Ending,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Ending {
    Rejected,
    /// The handler has succeeded, and the member does not know that its acknowledgement is stored.
    Uncommitted,
    Committed,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Effect {
    /// The group need not get the records.
    Loss,
    /// The group need not get the replays of the records' dead letters.
    LossOfReplays,
    /// The group may get the records once more.
    Repeat,
}

/// What an order allows, or a report admits.
#[derive(Clone, Debug)]
pub(super) struct Excuse {
    effect: Effect,
    log: Log,
    /// `None` stands for all, as in `partition`.
    group: Option<Group>,
    partition: Option<u32>,
    offsets: Range<u64>,
}

impl Excuse {
    /// For all groups, and all records of the log.
    pub(super) fn new(effect: Effect, log: Log) -> Self {
        Self { effect, log, group: None, partition: None, offsets: 0..u64::MAX }
    }

    pub(super) fn of_group(self, group: Group) -> Self {
        Self { group: Some(group), ..self }
    }

    pub(super) fn within(self, partition: u32, offsets: Range<u64>) -> Self {
        Self { partition: Some(partition), offsets, ..self }
    }

    fn covers(&self, group: Group, place: Place) -> bool {
        self.log == place.log
            && self.group.is_none_or(|only| only == group)
            && self.partition.is_none_or(|only| only == place.partition)
            && self.offsets.contains(&place.offset)
    }
}

/// A dead letter, as a reader finds it.
#[derive(Clone, Debug)]
pub(super) struct Letter {
    pub(super) group: Group,
    pub(super) record: RecordId,
    pub(super) location: String,
    pub(super) is_pending: bool,
}

#[derive(Debug, Default)]
pub(super) struct Model {
    /// For each record, where it was acknowledged, and then its copies. Empty without an acknowledgement.
    places: Vec<Vec<Place>>,
    handlings: BTreeMap<(Group, RecordId), Vec<Handling>>,
    /// Each with the first record that it does not apply to.
    excuses: Vec<(Excuse, RecordId)>,
    /// The locations of all dead letters that were ever read.
    letters: BTreeMap<(Group, RecordId), BTreeSet<String>>,
    /// The records with a dead letter that waited at the last reading.
    pending: BTreeSet<(Group, RecordId)>,
}

impl Model {
    pub(super) fn send(&mut self) -> RecordId {
        self.places.push(Vec::new());
        self.places.len() - 1
    }

    pub(super) fn acknowledge(&mut self, record: RecordId, place: Place) {
        self.places[record].push(place);
    }

    /// Nothing is promised for a copy of a record that was not acknowledged.
    pub(super) fn copy(&mut self, record: RecordId, place: Place) {
        if !self.places[record].is_empty() {
            self.places[record].push(place);
        }
    }

    /// Returns the handling's number among those of its group and record.
    pub(super) fn handle(&mut self, group: Group, record: RecordId, handling: Handling) -> usize {
        let handlings = self.handlings.entry((group, record)).or_default();
        handlings.push(handling);
        handlings.len() - 1
    }

    pub(super) fn is_last_handling(&self, group: Group, record: RecordId, handling: usize) -> bool {
        self.handlings_of(group, record).count() == handling + 1
    }

    pub(super) fn commit(&mut self, group: Group, record: RecordId, handling: usize) {
        self.handlings.entry((group, record)).or_default()[handling].ending = Ending::Committed;
    }

    /// Adds an excuse for the records that were sent so far.
    pub(super) fn excuse(&mut self, excuse: Excuse) {
        self.excuses.push((excuse, self.places.len()));
    }

    /// Adds the excuse of an order that may take effect at any later time.
    pub(super) fn excuse_for_good(&mut self, excuse: Excuse) {
        self.excuses.push((excuse, RecordId::MAX));
    }

    /// Takes all dead letters that exist now.
    pub(super) fn read_letters(&mut self, letters: Vec<Letter>) {
        self.pending.clear();
        for Letter { group, record, location, is_pending } in letters {
            self.letters.entry((group, record)).or_default().insert(location);
            self.pending.extend(is_pending.then_some((group, record)));
        }
    }

    pub(super) fn acknowledged(&self) -> impl Iterator<Item = RecordId> {
        (0..self.places.len()).filter(|record| !self.places[*record].is_empty())
    }

    /// How often the group's handlers were called.
    pub(super) fn work_of(&self, group: Group) -> usize {
        self.handlings.range((group, 0)..=(group, RecordId::MAX)).map(|(_, handlings)| handlings.len()).sum()
    }

    /// The acknowledged records that have not ended in the group.
    pub(super) fn unfinished(&self, group: Group) -> Vec<RecordId> {
        let has_ended = |record: RecordId| {
            let has_lost_replay =
                self.letters_of(group, record) > 0 && self.excuses(Effect::LossOfReplays, group, record) > 0;
            self.handlings_of(group, record).any(|handling| handling.ending != Ending::Rejected)
                || self.pending.contains(&(group, record))
                || self.excuses(Effect::Loss, group, record) > 0
                || has_lost_replay
        };
        self.acknowledged().filter(|record| !has_ended(*record)).collect()
    }

    /// Whether each unfinished record of the group was rejected, and no dead letter of it was read.
    pub(super) fn lacks_only_letters(&self, group: Group) -> bool {
        self.unfinished(group).into_iter().all(|record| {
            let is_rejected = self.handlings_of(group, record).any(|handling| handling.ending == Ending::Rejected);
            is_rejected && self.letters_of(group, record) == 0
        })
    }

    /// The acknowledged records that the group has handled too often. Each dead letter may be replayed once.
    pub(super) fn repeated(&self, group: Group) -> Vec<RecordId> {
        let is_repeated = |record: RecordId| {
            let committed = |is_replay: bool| {
                let handlings = self.handlings_of(group, record);
                handlings.filter(|it| it.ending == Ending::Committed && it.is_replay == is_replay).count()
            };
            let ordered = self.excuses(Effect::Repeat, group, record);
            // A dead letter may be stored, replayed and erased between two readings, so a rejection stands for one.
            let is_rejected = self.handlings_of(group, record).any(|it| it.ending == Ending::Rejected);
            let letters = self.letters_of(group, record).max(usize::from(is_rejected));
            committed(false) > 1 + ordered || committed(true) > letters + ordered
        };
        self.acknowledged().filter(|record| is_repeated(*record)).collect()
    }

    /// All that is known of a record in a group.
    pub(super) fn story(&self, group: Group, record: RecordId) -> String {
        let text =
            |it: &Handling| format!("{}{:?} at {:?}", if it.is_replay { "replay " } else { "" }, it.ending, it.at);
        let handlings = Vec::from_iter(self.handlings_of(group, record).map(text));
        let letters = Vec::from_iter(self.letters.get(&(group, record)).into_iter().flatten());
        format!("record {record} at {:?}, with {handlings:?} and the dead letters {letters:?}", self.places[record])
    }

    fn handlings_of(&self, group: Group, record: RecordId) -> impl Iterator<Item = &Handling> {
        self.handlings.get(&(group, record)).into_iter().flatten()
    }

    fn letters_of(&self, group: Group, record: RecordId) -> usize {
        self.letters.get(&(group, record)).map_or(0, BTreeSet::len)
    }

    fn excuses(&self, effect: Effect, group: Group, record: RecordId) -> usize {
        let given = self.excuses.iter().filter(|(excuse, end)| excuse.effect == effect && record < *end);
        given.filter(|(excuse, _)| self.places[record].iter().any(|place| excuse.covers(group, *place))).count()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const LOG: Log = Log(0);
    const GROUP: Group = "billing";
    const OTHER: Group = "audit";
    const NONE: [RecordId; 0] = [];

    /// The records 0, 1 and 2, at these offsets of one partition.
    fn three_records() -> Model {
        let mut model = Model::default();
        (0..3).for_each(|offset| publish(&mut model, offset));
        model
    }

    fn publish(model: &mut Model, offset: u64) {
        let record = model.send();
        model.acknowledge(record, Place { log: LOG, partition: 0, offset });
    }

    fn handle(model: &mut Model, record: RecordId, ending: Ending) -> usize {
        model.handle(GROUP, record, Handling { at: Duration::ZERO, is_replay: false, ending })
    }

    fn handle_replay(model: &mut Model, record: RecordId) {
        model.handle(GROUP, record, Handling { at: Duration::ZERO, is_replay: true, ending: Ending::Committed });
    }

    fn letter(record: RecordId, is_pending: bool) -> Letter {
        Letter { group: GROUP, record, location: format!("dlq/0/{record}"), is_pending }
    }

    #[test]
    fn each_group_must_handle_each_acknowledged_record() {
        let mut model = three_records();
        let unacknowledged = model.send();
        model.copy(unacknowledged, Place { log: Log(1), partition: 0, offset: 3 });
        handle(&mut model, 0, Ending::Committed);
        handle(&mut model, 1, Ending::Uncommitted);
        assert_eq!(model.unfinished(GROUP), [2]);
        assert_eq!(model.unfinished(OTHER), [0, 1, 2]);
        assert_eq!(model.work_of(GROUP), 2);
        assert_eq!(model.work_of(OTHER), 0);
    }

    #[test]
    fn a_rejected_record_needs_a_dead_letter_that_waits_or_a_replay_that_is_handled() {
        let mut model = three_records();
        for record in 0..3 {
            handle(&mut model, record, Ending::Rejected);
        }
        model.read_letters(vec![letter(0, true), letter(1, true)]);
        assert_eq!(model.unfinished(GROUP), [2]);

        model.read_letters(vec![letter(0, false), letter(1, false)]);
        handle_replay(&mut model, 0);
        assert_eq!(model.unfinished(GROUP), [1, 2]);

        model.excuse(Excuse::new(Effect::LossOfReplays, LOG));
        assert_eq!(model.unfinished(GROUP), [2]);
    }

    #[test]
    fn a_later_reading_can_end_only_a_rejected_record_without_a_dead_letter() {
        let mut model = three_records();
        handle(&mut model, 0, Ending::Committed);
        handle(&mut model, 1, Ending::Rejected);
        assert!(!model.lacks_only_letters(GROUP), "record 2 was never handled");

        handle(&mut model, 2, Ending::Rejected);
        model.read_letters(vec![letter(1, true)]);
        assert!(model.lacks_only_letters(GROUP));
        assert_eq!(model.unfinished(GROUP), [2]);

        model.read_letters(vec![letter(1, false)]);
        assert!(!model.lacks_only_letters(GROUP), "the replay of record 1 was never handled");
    }

    #[test]
    fn a_reported_loss_covers_only_what_it_names() {
        let loss = || Excuse::new(Effect::Loss, LOG);
        let cases: [(Excuse, &[RecordId]); 6] = [
            (loss(), &[]),
            (loss().of_group(GROUP).within(0, 0..2), &[2]),
            (loss().of_group(OTHER), &[0, 1, 2]),
            (loss().within(1, 0..3), &[0, 1, 2]),
            (Excuse::new(Effect::Loss, Log(1)), &[0, 1, 2]),
            (Excuse::new(Effect::Repeat, LOG), &[0, 1, 2]),
        ];
        for (excuse, want) in cases {
            let mut model = three_records();
            model.excuse(excuse.clone());
            assert_eq!(model.unfinished(GROUP), want, "{excuse:?}");
        }
    }

    #[test]
    fn a_loss_in_a_copy_covers_the_original() {
        let mut model = three_records();
        model.copy(2, Place { log: Log(1), partition: 0, offset: 0 });
        model.excuse(Excuse::new(Effect::Loss, Log(1)).within(0, 0..1));
        assert_eq!(model.unfinished(GROUP), [0, 1]);
    }

    #[test]
    fn only_an_order_with_an_unknown_outcome_covers_later_records() {
        let mut model = three_records();
        model.excuse(Excuse::new(Effect::Loss, LOG).of_group(GROUP));
        model.excuse_for_good(Excuse::new(Effect::Loss, LOG).of_group(OTHER));
        publish(&mut model, 3);
        assert_eq!(model.unfinished(GROUP), [3]);
        assert_eq!(model.unfinished(OTHER), NONE);
    }

    #[test]
    fn a_crash_allows_a_repeat_and_a_commit_does_not() {
        let mut model = three_records();
        let first = handle(&mut model, 0, Ending::Uncommitted);
        handle(&mut model, 0, Ending::Committed);
        assert_eq!(model.repeated(GROUP), NONE);

        model.commit(GROUP, 0, first);
        assert_eq!(model.repeated(GROUP), [0]);
    }

    #[test]
    fn an_order_allows_one_repeat_of_its_records() {
        let mut model = three_records();
        for record in [0, 0, 1, 1, 2, 2, 2] {
            handle(&mut model, record, Ending::Committed);
        }
        model.excuse(Excuse::new(Effect::Repeat, LOG).within(0, 1..u64::MAX));
        assert_eq!(model.repeated(GROUP), [0, 2]);
    }

    #[test]
    fn a_dead_letter_allows_one_replay_however_often_it_is_read() {
        let mut model = three_records();
        model.read_letters(vec![letter(0, true), letter(1, true)]);
        model.read_letters(vec![letter(0, false), letter(1, false)]);
        for record in [0, 1, 1, 2] {
            handle_replay(&mut model, record);
        }
        assert_eq!(model.repeated(GROUP), [1, 2]);
    }

    #[test]
    fn a_rejection_allows_one_replay_of_a_dead_letter_that_was_never_read() {
        let mut model = three_records();
        for record in [0, 1, 1] {
            handle(&mut model, record, Ending::Rejected);
        }
        for record in [0, 1, 1, 2] {
            handle_replay(&mut model, record);
        }
        assert_eq!(model.repeated(GROUP), [1, 2]);
    }
}
