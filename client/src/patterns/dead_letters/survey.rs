//! Decides which of the selected dead letters a replay must not publish, because of what has happened since they were
//! written. A replay and its dry run decide that alike.
//!
//! That takes a look at other records, so the dead letters are surveyed ahead of the replay, a page at a time.
//!
//! Invariant: a dead letter counts as a repeat only if another one of its record is published, or was.

use std::collections::{BTreeMap, BTreeSet};

use super::{
    DeadLetterError, DeadLetterFilter, DeadLetterRecord, DeadLetters, ReplayReport,
    candidate::{Candidate, Position, hash, job_of, record_of},
    journal::History,
    later_records,
    outdated::Checked,
    rereads::{self, Claims},
    target::Target,
};

/// The dead letters of one page. Each page reads the other dead letters once.
const PAGE_LETTERS_MAX: usize = 200_000;

/// Why a dead letter is not published.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Omission {
    /// Another dead letter of its record reaches the group.
    Repeated,
    /// Its key has a later record in a compacted topic.
    Superseded,
    /// The caller may not read that compacted topic.
    Unreadable,
    /// The group has finished the record after a reset.
    Finished,
    /// The group gets the record anyway, after a reset.
    DueAgain,
    /// The group may have finished the record since.
    Uncertain,
}

impl Omission {
    pub(super) fn count_in(self, report: &mut ReplayReport) {
        let count = match self {
            Self::Repeated => &mut report.repeated,
            Self::Superseded => &mut report.superseded,
            Self::Unreadable => &mut report.denied,
            Self::Finished => &mut report.finished,
            Self::DueAgain => &mut report.due_again,
            Self::Uncertain => &mut report.uncertain,
        };
        *count += 1;
    }
}

/// All dead letters of one record, of any group.
#[derive(Default)]
struct Letters {
    count: usize,
    /// Those that are pending, each with its [`job_of`].
    pending: Vec<(Position, u128)>,
    /// The groups of those that are pending.
    groups: BTreeSet<String>,
    /// Whether one of them was published to the record's topic, where every group gets it.
    was_republished: bool,
}

/// What a survey knows about some dead letters.
#[derive(Default)]
struct Page {
    omitted: BTreeMap<Position, Omission>,
    checked: BTreeMap<Position, Checked>,
    /// By [`record_of`].
    records: BTreeMap<u128, Letters>,
}

/// The survey for one replay.
pub(super) struct Survey<'a> {
    dead: &'a DeadLetters,
    target: &'a Target,
    history: History,
    selection: DeadLetterFilter,
    page: Page,
    /// The last dead letter of the page.
    page_end: Option<Position>,
    /// The [`Self::delivery_of`] each published dead letter whose record has further ones.
    published: BTreeSet<u128>,
}

impl<'a> Survey<'a> {
    /// `selection` must select the same dead letters each time that it is read.
    pub(super) fn new(
        dead: &'a DeadLetters,
        target: &'a Target,
        history: History,
        selection: DeadLetterFilter,
    ) -> Self {
        Self { dead, target, history, selection, page: Page::default(), page_end: None, published: BTreeSet::new() }
    }

    /// Why a dead letter is not published. The dead letters must come in the order in which they are read.
    pub(super) async fn omission(&mut self, letter: &DeadLetterRecord) -> Result<Option<Omission>, DeadLetterError> {
        if self.page_end.is_none_or(|end| end < letter.position()) {
            Box::pin(self.next_page(letter.position())).await?;
        }

        if let Some((record, letters)) = self.letters_of(letter) {
            let is_covered = letters.was_republished && letter.is_pending();
            if is_covered || self.published.contains(&self.delivery_of(record, letter)) {
                return Ok(Some(Omission::Repeated));
            }
        }
        Ok(self.page.omitted.get(&letter.position()).copied())
    }

    /// How far a compacted topic has no later record of the key. Call it after [`Self::omission`].
    pub(super) fn checked(&self, letter: &DeadLetterRecord) -> Option<Checked> {
        self.page.checked.get(&letter.position()).cloned()
    }

    /// The group of this dead letter, and those with a pending one for the same record. Call it after
    /// [`Self::omission`].
    pub(super) fn failed_groups(&self, letter: &DeadLetterRecord) -> BTreeSet<String> {
        let mut groups = self.letters_of(letter).map(|(_, letters)| letters.groups.clone()).unwrap_or_default();
        groups.insert(letter.metadata().group.clone());
        groups
    }

    /// Notes that a dead letter is published. Returns the other pending dead letters that then need no replay.
    pub(super) fn note_published(&mut self, letter: &DeadLetterRecord) -> Vec<Position> {
        let Some((record, letters)) = self.letters_of(letter).filter(|(_, letters)| letters.count > 1) else {
            return Vec::new();
        };

        let job = job_of(letter);
        let reaches_all = self.target.reaches_all_groups();
        let covered = letters.pending.iter().filter(|(_, other)| reaches_all || *other == job);
        let others = covered.map(|(position, _)| *position).filter(|position| *position != letter.position()).collect();
        self.published.insert(self.delivery_of(record, letter));
        others
    }

    /// The dead letters of an interrupted replay that have become obsolete since. Its repeats are decided already.
    /// The others get their [`Self::checked`].
    pub(super) async fn obsolete_among(
        dead: &'a DeadLetters,
        target: &'a Target,
        letters: &mut [DeadLetterRecord],
    ) -> Result<BTreeSet<Position>, DeadLetterError> {
        if letters.is_empty() {
            return Ok(BTreeSet::new());
        }

        let survey = Self::new(dead, target, History::default(), DeadLetterFilter::pending());
        let candidates = Vec::from_iter(letters.iter().map(Candidate::of));
        let page = survey.examine(&candidates, BTreeMap::new()).await?;
        for letter in letters {
            letter.checked = page.checked.get(&letter.position()).cloned();
        }
        Ok(page.omitted.into_keys().collect())
    }

    fn letters_of(&self, letter: &DeadLetterRecord) -> Option<(u128, &Letters)> {
        let record = record_of(letter).filter(|_| self.returns_to_origin(letter))?;
        Some((record, self.page.records.get(&record)?))
    }

    /// Identifies a record together with who gets it.
    fn delivery_of(&self, record: u128, letter: &DeadLetterRecord) -> u128 {
        if self.target.reaches_all_groups() {
            return record;
        }
        hash([&record.to_le_bytes()[..], letter.metadata().group.as_bytes()])
    }

    fn returns_to_origin(&self, letter: &DeadLetterRecord) -> bool {
        self.target.returns_to(&letter.metadata().topic, letter.origin())
    }

    /// Surveys the next dead letters, from `first` on.
    async fn next_page(&mut self, first: Position) -> Result<(), DeadLetterError> {
        let mut selection = self.selection.clone();
        if let Some((partition, offset)) = self.page_end {
            selection = selection.after(partition, offset);
        }

        let mut letters = self.dead.read_with(self.history.clone(), selection).await?;
        let mut candidates = Vec::new();
        let mut records = BTreeMap::new();
        let mut end = first;
        while candidates.len() < PAGE_LETTERS_MAX {
            let Some(letter) = letters.next().await? else { break };
            end = end.max(letter.position());
            if !letter.metadata().is_replayable() {
                continue;
            }

            candidates.push(Candidate::of(&letter));
            if let Some(record) = record_of(&letter).filter(|_| self.returns_to_origin(&letter)) {
                records.insert(record, Letters::default());
            }
        }
        drop(letters);

        self.page = self.examine(&candidates, records).await?;
        self.page_end = Some(end);
        Ok(())
    }

    /// Finds the obsolete candidates, and fills in the dead letters of `records`.
    async fn examine(
        &self,
        candidates: &[Candidate],
        mut records: BTreeMap<u128, Letters>,
    ) -> Result<Page, DeadLetterError> {
        let cluster = &self.dead.cluster;
        // A caller who selects dead letters in any state asks for repeats.
        let may_be_reread = |candidate: &&Candidate| {
            self.selection.is_only_pending() && self.target.returns_to(&candidate.topic, candidate.origin)
        };
        // The groups are asked before their dead letters are read. A record that has failed again is finished only
        // once its new dead letter is stored, so the read below then finds that dead letter.
        let asked = Vec::from_iter(candidates.iter().filter(may_be_reread));
        let rereads = rereads::find(cluster, &asked).await?;

        let mut claims: BTreeMap<u128, Claims> = rereads.iter().map(|reread| (reread.job, Claims::default())).collect();
        if !records.is_empty() || !claims.is_empty() {
            let mut all = if claims.is_empty() && self.selection.is_only_pending() {
                self.dead.read_unsettled(self.history.clone()).await?
            } else {
                self.dead.read_with(self.history.clone(), DeadLetterFilter::all()).await?
            };
            while let Some(letter) = all.next().await? {
                let job = job_of(&letter);
                if let Some(claims) = claims.get_mut(&job) {
                    claims.add(letter.claim());
                }
                if let Some(letters) = record_of(&letter).and_then(|record| records.get_mut(&record)) {
                    letters.count += 1;
                    letters.pending.extend(letter.is_pending().then(|| (letter.position(), job)));
                    letters.groups.extend(letter.is_pending().then(|| letter.metadata().group.clone()));
                    letters.was_republished |= self.was_republished(&letter);
                }
            }
        }

        let mut omitted = BTreeMap::new();
        for reread in &rereads {
            omitted.extend(reread.omission(claims[&reread.job]).map(|omission| (reread.position, omission)));
        }
        // A later record wins, because no option overrides it.
        let mut checked = BTreeMap::new();
        omitted.extend(later_records::find(self.dead, self.target, candidates, &mut checked).await?);
        Ok(Page { omitted, checked, records })
    }

    fn was_republished(&self, letter: &DeadLetterRecord) -> bool {
        let metadata = letter.metadata();
        self.history.topics_with(letter.partition(), letter.offset()).any(|(name, id)| {
            match id.zip(metadata.topic_id) {
                Some((id, written)) => id == written || Some(id) == letter.origin().id(),
                None => name == metadata.topic,
            }
        })
    }
}
