//! Republishes dead letters, each once. A journal entry is written before its records are published. After a crash, the
//! [`ResumableProducer`] finds out how much of the last entry was stored. See `journal` for the format.
//!
//! A journal entry is closed by the next entry or by a marker: `End` if all its records are stored, `Left` if all but
//! the listed ones are, and `Gone` if the target topic was deleted. Dead letters that are left or gone are pending
//! again, so a later replay selects them.
//!
//! Invariants: a topic has one replay at a time, and a newer one fences the older. Every record is published under an
//! entry that names its dead letter. The next entry is written only when all records of the previous one are stored.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
    time::Duration,
};

use busbar_delivery::ranges::Ranges;
use busbar_proto::{
    Offset, Reason, Refusal, TopicId,
    derived::{DerivedTopic, ReplayProducer, ReplayTopic},
    ops::TopicRole,
};
use bytes::Bytes;
use futures::future::BoxFuture;

use super::{
    DeadLetters,
    audience::Audience,
    candidate::Position,
    error::DeadLetterError,
    journal::{self, Batch, Entry, History},
    outdated::{Checked, ReplayCheck},
    overwritten::Overwrites,
    reader::{self, DeadLetterFilter, DeadLetterReader},
    record::{CHECKED_HEADER, DeadLetterRecord, ENTRY_HEADER},
    report::ReplayReport,
    routing::{Interrupted, partition_of},
    survey::{Omission, Survey},
    target::{GroupReplay, Target, only_letter, origin_of},
    topic_finder::{TopicFinder, Whereabouts},
};
use crate::{
    TopicLineage,
    admin::{Admin, Cleanup},
    data_loss::LossWarning,
    error::ClientError,
    patterns::{
        journal_topic::{self, UnknownTopicGrace},
        positions::Positions,
        resumable::{BatchSet, ResumableProducer, ResumePoint, Undelivered},
        scan::{Span, bounds, id_of},
    },
    record::Record,
    topic_link,
};

/// The limit on dead letters in one journal entry.
pub(super) const ENTRY_RECORDS_MAX: usize = 1000;
/// The limit on producers for target topics that are kept open.
const PRODUCERS_MAX: usize = 64;
/// How long the delivery of a record is retried.
const DELIVERY_TIMEOUT: Duration = Duration::from_secs(30);

impl DeadLetters {
    /// Replays each dead letter to the group or queue that gave the record up, and to no other reader of the topic.
    /// With `to`, it publishes the dead letters to that topic instead, by key, **for all its groups**.
    ///
    /// The handler gets the record with its original topic, position, key and headers, and a fresh count of deliveries.
    /// [`is_replay`](crate::ConsumedRecord::is_replay) tells it from the original. Under key order, it never runs beside
    /// another record of its key. If it fails again, it gets a new dead letter, which waits for the next replay.
    ///
    /// The records travel through the *replay topic* `<topic>.for-group.<group>.replay`, which the first replay
    /// creates. That takes the right to publish to the original topic. Each record gains the header
    /// `busbar-dlq-replayed` with the dead letter's location. The journal `<topic>.replays` records the replay. A dead
    /// letter and its replay are erased once the group has finished that, and retention has removed the original.
    ///
    /// A dead letter finds its topic by the id, also after a rename or a restore. The report counts those that need no
    /// replay: [repeats](ReplayReport::repeated), [superseded](ReplayReport::superseded) ones, and those whose record
    /// the group has [finished](ReplayReport::finished) after a reset.
    ///
    /// If a replay is interrupted at any point, the next one resumes it, and publishes no dead letter twice. That holds
    /// as long as the last published record still exists and is at most a week old; otherwise up to 1000 dead letters
    /// may be published again.
    ///
    /// In a cluster that enforces ACLs, dead letters and the journal may be forged by principals that can't publish to
    /// the target. So without `to`, a dead letter is replayed only if its original record still exists and is the same,
    /// or the broker has sealed that record, as it does in a topic with [`retention_groups`](crate::TopicOptions).
    ///
    /// # Errors
    /// [`DeadLetterError::Incomplete`] if dead letters are left out, such as those of a Kafka group, which need
    /// [`Self::republish`]. After any other error, replay again to resume.
    pub async fn replay(&self, filter: DeadLetterFilter, to: Option<String>) -> Result<ReplayReport, DeadLetterError> {
        self.run_replay(filter, Target::topic_or_group(to)).await
    }

    /// [`Self::replay`] to the groups, with options. If a replay with a corrected value is interrupted before the record
    /// is stored, the dead letter is pending again.
    ///
    /// # Errors
    /// As [`Self::replay`].
    pub async fn replay_to_group(
        &self,
        filter: DeadLetterFilter,
        options: GroupReplay,
    ) -> Result<ReplayReport, DeadLetterError> {
        self.run_replay(filter, Target::Group(options)).await
    }

    /// Like [`Self::replay`], but publishes the dead letters to their original topic and partition. **Every group of
    /// that topic gets them**, so a record is stored once, however many groups gave it up. [`Self::plan_republish`] names
    /// those groups.
    ///
    /// # Errors
    /// As [`Self::replay`].
    pub async fn republish(&self, filter: DeadLetterFilter) -> Result<ReplayReport, DeadLetterError> {
        self.run_replay(filter, Target::Origin).await
    }

    fn run_replay(
        &self,
        mut filter: DeadLetterFilter,
        target: Target,
    ) -> BoxFuture<'_, Result<ReplayReport, DeadLetterError>> {
        Box::pin(async move {
            if let Some(others) = self.count_without_dead_letters().await? {
                return Ok(ReplayReport { others, ..ReplayReport::default() });
            }

            let mut replay = Replay::open(self).await?;
            replay.resume_unfinished(&target).await?;
            if let Some(value) = target.corrected_value() {
                // The selection is fixed, or a dead letter that arrives now would get the value too.
                let only = only_letter(self.read_with(replay.history.clone(), filter.clone()).await?).await?;
                filter = filter.among(only);
                replay.corrected_value = Some(value.clone());
            }

            // Use the history already read: another node may not know a new journal topic yet.
            let mut letters = self.read_with(replay.history.clone(), filter).await?;
            replay.run(&mut letters, &target).await?;
            replay.report.others = letters.non_dead_letters();
            replay.report.ends = letters.ends;
            replay.audience.report(replay.report).await
        })
    }

    /// The number of the topic's records, if it has neither a dead letter nor a journal. A replay of such a topic, as
    /// of `orders` in place of `orders.dlq`, must not leave a journal behind.
    async fn count_without_dead_letters(&self) -> Result<Option<u64>, DeadLetterError> {
        let journal = bounds(&self.cluster, &DerivedTopic::journal_of(&self.topic)).await;
        if !journal.is_err_and(|error| error.reason() == Some(Reason::UnknownTopic)) {
            return Ok(None);
        }

        let mut letters = self.read_with(History::default(), DeadLetterFilter::all()).await?;
        let first = letters.next().await?;
        Ok(first.is_none().then(|| letters.non_dead_letters()))
    }
}

/// Opens the journal's producer, and creates the journal topic if it is missing.
async fn open_journal(
    dead: &DeadLetters,
    name: &str,
    grace: &mut UnknownTopicGrace<'_>,
) -> Result<ResumableProducer, ClientError> {
    let writer = ReplayProducer { dead_letters: &dead.topic, target: None }.name();
    match ResumableProducer::open(&dead.cluster, name, writer.clone(), DELIVERY_TIMEOUT).await {
        Err(error) if error.reason() == Some(Reason::UnknownTopic) => {}
        opened => return opened,
    }
    journal_topic::create(&dead.cluster, &dead.topic, name, Cleanup::Delete).await?;

    // A node may not know the new topic yet. `grace` ends the retries at its deadline.
    loop {
        match ResumableProducer::open(&dead.cluster, name, writer.clone(), DELIVERY_TIMEOUT).await {
            Ok(journal) => return Ok(journal),
            Err(error) => grace.back_off(error).await?,
        }
    }
}

/// A replay in progress. As the journal's only writer, the type also records discards.
pub(super) struct Replay<'a> {
    dead: &'a DeadLetters,
    /// The ids of the dead-letter topic. A restore from a backup gives a topic a new id, and entries name the id.
    lineage: TopicLineage,
    journal: ResumableProducer,
    history: History,
    /// Where the records end that this replay has published under the open entry.
    stored: Option<Positions>,
    producers: BTreeMap<String, ResumableProducer>,
    audience: Audience,
    /// Set only once an interrupted replay is finished, whose records keep their values.
    corrected_value: Option<Bytes>,
    /// Further dead letters of records that this replay publishes for one group. The journal does not tell them from
    /// new failures, so they are marked before those records are published. The published one is pending until then.
    repeats_ahead: BTreeSet<Position>,
    /// The other repeats, which are marked once all records are stored.
    repeats_behind: BTreeSet<Position>,
    check: ReplayCheck,
    report: ReplayReport,
}

impl<'a> Replay<'a> {
    /// Creates the journal if it is missing, fences its previous writer and reads it.
    pub(super) async fn open(dead: &'a DeadLetters) -> Result<Self, DeadLetterError> {
        let name = DerivedTopic::journal_of(&dead.topic);
        let cluster = &dead.cluster;
        let mut grace = UnknownTopicGrace::new(cluster);
        let journal = open_journal(dead, &name, &mut grace).await?;
        // Backups and restores must include the journal, or replayed dead letters would be pending again.
        topic_link::link(cluster, Some(&dead.topic), TopicRole::Journal, &name).await;

        // After this call no older replay can write to the journal.
        let last = journal.resume_point(0).await.map_err(|error| fenced_or(error, &dead.topic))?;
        let journal_end = match last {
            ResumePoint::Start => 0,
            ResumePoint::Record(record) => record.offset() + 1,
            ResumePoint::Removed { offset } => offset + 1,
        };

        let mut spans = loop {
            match bounds(cluster, &name).await {
                Ok((spans, _)) => break spans,
                Err(error) => grace.back_off(error).await?,
            }
        };
        // The reported end of the journal may lag behind the last stored entry.
        for span in &mut spans {
            span.to = span.to.max(journal_end);
        }

        let (_, described) = bounds(cluster, &dead.topic).await?;
        let lineage = TopicLineage::fetch(cluster, id_of(&described)?).await?;
        let history = reader::history(dead, &name, spans, &lineage).await?;
        let is_dry_run = false;
        let audience = Audience::open(cluster, is_dry_run).await?;

        Ok(Self {
            dead,
            lineage,
            journal,
            history,
            stored: None,
            producers: BTreeMap::new(),
            audience,
            corrected_value: None,
            repeats_ahead: BTreeSet::new(),
            repeats_behind: BTreeSet::new(),
            check: ReplayCheck::for_replay(),
            report: ReplayReport::default(),
        })
    }

    pub(super) fn history(&self) -> &History {
        &self.history
    }

    /// Records that these dead letters are [discarded](journal::DISCARDED) or [repeats](journal::REPEATED). The journal
    /// must have no unfinished entry.
    pub(super) async fn mark(&mut self, kind: &str, partition: u32, letters: Ranges) -> Result<(), DeadLetterError> {
        let entry = Entry::Replay(Batch::new(self.lineage.id(), partition, letters, kind.to_owned()));

        // Nothing is published, so the entry is closed at once. The two records share a batch, so that no crash
        // can separate them.
        let records = [&entry, &Entry::End].map(|entry| Record::new(entry.to_string()).partition(0));
        let delivered = self.journal.deliver(&records).await;
        delivered.map(drop).map_err(|(_, error)| self.journal_error(&entry, error))
    }

    /// Counts dead letters as replayed, because others of the same records are. All published records must be stored.
    async fn mark_repeats(&mut self, repeats: BTreeSet<Position>) -> Result<(), DeadLetterError> {
        if !repeats.is_empty() && self.history.unfinished().is_some() {
            self.end().await?;
        }

        let repeats = Vec::from_iter(repeats);
        for of_partition in repeats.chunk_by(|one, other| one.0 == other.0) {
            for letters in of_partition.chunks(ENTRY_RECORDS_MAX) {
                let offsets = ranges_of(letters.iter().map(|(_, offset)| *offset));
                self.mark(journal::REPEATED, letters[0].0, offsets).await?;
            }
        }
        Ok(())
    }

    /// Finishes the last entry of an interrupted replay.
    ///
    /// Some of the entry's records may be stored already, and publishing them again would duplicate them. So the target
    /// is asked which records are missing. The missing records go out under the same entry if possible. If the target
    /// now refuses some, or the entry's partition count is unknown, a `Left` marker closes the entry, and a new entry
    /// takes the records that still fit. A record whose corrected value is lost is left too. So is a record for all
    /// readers of a topic, if this replay is for the failing groups alone, and a record that needs no replay by now.
    async fn resume_unfinished(&mut self, target: &Target) -> Result<(), DeadLetterError> {
        let Some((entry, mut batch)) = self.history.unfinished().cloned() else { return Ok(()) };
        let Some(producer) = self.producer_of(&batch).await? else {
            // The records already stored were deleted with the topic.
            let offset = self.write(&Entry::Gone).await?;
            self.history.add(&self.lineage, offset, Entry::Gone);
            return Ok(());
        };

        // A record's partition depends on the target's partition count. Unless the entry records a valid count, any
        // count that the target has had is possible.
        let mut counts = producer.partition_counts().await?;
        if let Some(count) = batch.partitions
            && counts.contains(&count)
        {
            counts = vec![count];
        }

        let mut letters = self.letters_of(&batch).await?;
        let former_name = std::mem::replace(&mut batch.to, producer.topic().to_owned());
        // The records must go to the same partitions as before, and that depends on whether the target is their origin.
        for letter in &mut letters {
            letter.follow_rename(origin_of(&former_name), origin_of(&batch.to));
        }

        let may_publish = !matches!(target, Target::Group(_)) || ReplayTopic::of(&batch.to).is_some();
        // The entry may be forged, so the caller must have named the target, or the target must hold the originals.
        if may_publish && !target.names(&batch.to) && !self.audience.are_from(origin_of(&batch.to), &letters).await? {
            return Err(DeadLetterError::Unfinished { to: batch.to });
        }

        let interrupted = Interrupted { entry, counts: &counts };
        let mut missing = interrupted
            .missing(&producer, letters.clone())
            .await
            .map_err(|error| fenced_or(error, &self.dead.topic))?;
        // The interrupted replay is fenced now, and may not have looked behind the records that it has stored.
        self.repair(entry, &batch.to, &letters, &batch.checked).await?;
        let obsolete =
            Box::pin(Survey::obsolete_among(self.dead, &Target::Topic(batch.to.clone()), &mut missing)).await?;
        let fits = |letter: &DeadLetterRecord| {
            let is_wanted = may_publish && !batch.is_corrected && !obsolete.contains(&letter.position());
            is_wanted && producer.fits(&self.longest_record(letter, &batch.to))
        };
        let (missing, refused): (Vec<_>, Vec<_>) = missing.into_iter().partition(fits);
        self.producers.insert(batch.to.clone(), producer);
        self.report.taken_up += missing.len() as u64;

        // The entry can be continued only with its own partition count. For a compacted topic it must also say how far
        // that was checked, which the entries of releases before 0.8.0 don't.
        let is_count_known = counts.len() == 1;
        let needs_check = ReplayTopic::of(&batch.to).is_none() && missing.iter().any(|letter| letter.checked.is_some());
        let can_continue = is_count_known && !(needs_check && batch.checked.ends.is_empty());
        if refused.is_empty() && (can_continue || missing.is_empty()) {
            self.deliver(entry, &batch.to, counts[0], &missing).await?;
            self.repair(entry, &batch.to, &missing, &batch.checked).await?;
            return self.end().await;
        }

        // Write `Left` before publishing: once an entry's last record is stored, all earlier records count as stored.
        // The refused dead letters are pending again, and the filter may select them.
        let left = Entry::Left(offsets_of(refused.iter().chain(&missing)));
        let offset = self.write(&left).await?;
        self.history.add(&self.lineage, offset, left);
        self.publish(&batch.to, &missing).await?;
        self.end().await
    }

    async fn letters_of(&self, batch: &Batch) -> Result<Vec<DeadLetterRecord>, DeadLetterError> {
        let span =
            |(start, end): (Offset, Offset)| Span { partition: batch.partition, from: start.get(), to: end.get() };
        let spans = batch.letters.iter().map(span).collect();
        let mut letters = DeadLetterReader::new(self.dead, spans, History::default(), DeadLetterFilter::all());
        let mut found = Vec::new();
        while let Some(letter) = letters.next().await? {
            found.push(letter);
        }
        Ok(found)
    }

    /// Replays dead letters, grouped into journal entries. An entry has one source partition and one target topic, and
    /// fills at most one batch per target partition. A dead letter that can't be replayed is counted and skipped.
    async fn run(&mut self, letters: &mut DeadLetterReader, target: &Target) -> Result<(), DeadLetterError> {
        // The next entry: its dead letters, the sizes of their batches, and their target topic.
        let mut waiting: Vec<DeadLetterRecord> = Vec::new();
        let mut batch_set = BatchSet::default();
        let mut waiting_for = String::new();
        let mut survey = Survey::new(self.dead, target, self.history.clone(), letters.selection());

        while let Some(mut letter) = letters.next().await? {
            if let Some(omission) = survey.omission(&letter).await? {
                omission.count_in(&mut self.report);
                if omission == Omission::Repeated && letter.is_pending() {
                    self.repeats_behind.insert(letter.position());
                }
                continue;
            }
            let Some(destination) = self.audience.admit(target, &letter, &mut self.report).await? else {
                continue;
            };

            letter.checked = survey.checked(&letter);
            let record = self.longest_record(&letter, &destination);
            let producer = self.producer(&destination).await?;
            // Another topic may have taken the origin's name since the dead letter was read.
            if matches!(target, Target::Origin) && letter.origin().id().is_some_and(|id| id != producer.topic_id()) {
                self.report.homeless += 1;
                continue;
            }
            if !producer.fits(&record) {
                self.report.left_out += 1;
                continue;
            }

            let topic: Arc<str> = destination.as_str().into();
            let partition = partition_of(&letter, producer, producer.partitions());
            let batch_bytes = producer.batch_bytes();
            let may_share_entry = waiting.first().is_none_or(|first| {
                first.partition() == letter.partition()
                    && waiting_for == destination
                    && waiting.len() < ENTRY_RECORDS_MAX
            });
            let was_added = may_share_entry && batch_set.try_add(&topic, partition, &record, batch_bytes);
            if !was_added {
                // The dead letter starts a new entry. An empty batch set accepts any record.
                self.publish(&waiting_for, &waiting).await?;
                waiting.clear();
                batch_set = BatchSet::default();
                batch_set.try_add(&topic, partition, &record, batch_bytes);
            }
            let is_ahead = letter.is_pending() && !target.reaches_all_groups();
            let repeats = if is_ahead { &mut self.repeats_ahead } else { &mut self.repeats_behind };
            repeats.extend(survey.note_published(&letter));
            self.audience.note(&destination, &survey.failed_groups(&letter));
            waiting_for = destination;
            waiting.push(letter);
        }

        // The last accepted dead letter is still waiting. If there is none, no entry was written, and none needs an
        // end.
        if !waiting.is_empty() {
            self.publish(&waiting_for, &waiting).await?;
            self.end().await?;
        }
        let repeats = std::mem::take(&mut self.repeats_behind);
        self.mark_repeats(repeats).await
    }

    /// Writes one journal entry, then publishes its records.
    async fn publish(&mut self, to: &str, letters: &[DeadLetterRecord]) -> Result<(), DeadLetterError> {
        // The survey may be minutes old. A dead letter that is left out here stays pending, and stands for its repeats.
        let (overtaken, checked) = self.overtaken(to, letters).await?;
        self.report.superseded += overtaken.len() as u64;
        let letters = Vec::from_iter(letters.iter().filter(|letter| !overtaken.contains(&letter.position())).cloned());

        let Some(first) = letters.first() else { return Ok(()) };
        // Claim the producer name before the entry exists. A newer replay that resumes the entry then claims the name
        // later, and can't be fenced by this replay.
        let producer = self.producer(to).await?;
        let partitions = producer.partitions();
        let to_id = Some(producer.topic_id());

        let repeats = std::mem::take(&mut self.repeats_ahead);
        self.mark_repeats(repeats).await?;

        let started = Entry::Replay(Batch {
            of: self.lineage.id(),
            partition: first.partition(),
            letters: offsets_of(&letters),
            to: to.to_owned(),
            to_id,
            partitions: Some(partitions),
            is_corrected: self.corrected_value.is_some(),
            checked: checked.clone(),
        });
        let entry = self.write(&started).await?;
        self.history.add(&self.lineage, entry, started);

        self.deliver(entry, to, partitions, &letters).await?;
        self.repair(entry, to, &letters, &checked).await
    }

    /// See [`ReplayCheck::overtaken`]. Empty for a replay topic, whose receivers check each record themselves.
    async fn overtaken(
        &mut self,
        to: &str,
        letters: &[DeadLetterRecord],
    ) -> Result<(BTreeSet<Position>, Checked), DeadLetterError> {
        if letters.is_empty() || ReplayTopic::of(to).is_some() {
            return Ok((BTreeSet::new(), Checked::default()));
        }

        let id = self.producer(to).await?.topic_id();
        Box::pin(self.check.overtaken(&self.dead.cluster, (to, id), letters)).await
    }

    /// Puts back what an entry's records have overwritten in `topic`. Must succeed before the entry is closed.
    async fn repair(
        &mut self,
        entry: u64,
        topic: &str,
        letters: &[DeadLetterRecord],
        checked: &Checked,
    ) -> Result<(), DeadLetterError> {
        let overwrites = Overwrites { cluster: &self.dead.cluster, topic, entry, letters, checked };
        for location in Box::pin(overwrites.repair()).await? {
            self.report.warnings.push(format!("{location} arrived during the replay, and is stored again behind it"));
        }
        Ok(())
    }

    /// Publishes an entry's records, spread over the first `partitions` of `to`.
    async fn deliver(
        &mut self,
        entry: u64,
        to: &str,
        partitions: u32,
        letters: &[DeadLetterRecord],
    ) -> Result<(), DeadLetterError> {
        if letters.is_empty() {
            return Ok(());
        }
        if self.producer(to).await?.is_compacted() && self.report.compacted.insert(to.to_owned()) {
            LossWarning::CompactedReplay { topic: to }.log();
        }

        let producer = self.producer(to).await?;
        let targets: Vec<u32> = letters.iter().map(|letter| partition_of(letter, producer, partitions)).collect();
        let routed = letters.iter().zip(&targets);
        let records: Vec<Record> =
            routed.map(|(letter, target)| self.record(letter, to, entry).partition(*target)).collect();

        let producer = self.producer(to).await?;
        let mut stored = Positions::start(producer.topic_id());
        let delivered = producer.deliver(&records).await;
        let offsets = delivered.map_err(|(index, error)| {
            if error.is_fenced() {
                return DeadLetterError::Fenced { topic: self.dead.topic.clone() };
            }
            let letter = letters[index].location();
            let to = to.to_owned();
            match error {
                Undelivered::Refused(source) => DeadLetterError::Refused { letter, to, source },
                Undelivered::Failed(source) => DeadLetterError::Undelivered { letter, to, source },
            }
        })?;

        for (partition, offset) in targets.into_iter().zip(offsets) {
            stored.advance(partition, offset.saturating_add(1));
        }
        self.stored = Some(stored);
        *self.report.to.entry(to.to_owned()).or_default() += letters.len() as u64;
        Ok(())
    }

    /// Builds the record that replays a dead letter to the topic `to` under a journal entry.
    fn record(&self, letter: &DeadLetterRecord, to: &str, entry: u64) -> Record {
        letter.replay(self.lineage.id(), to, self.corrected_value.as_ref()).header(ENTRY_HEADER, entry.to_string())
    }

    /// The record for size checks. The entry's offset is not known yet, so the header has the longest possible offset.
    fn longest_record(&self, letter: &DeadLetterRecord, to: &str) -> Record {
        self.record(letter, to, u64::MAX)
    }

    async fn end(&mut self) -> Result<(), DeadLetterError> {
        let offset = self.write(&Entry::End).await?;
        self.history.add(&self.lineage, offset, Entry::End);
        Ok(())
    }

    /// Writes an entry and returns its offset.
    async fn write(&mut self, entry: &Entry) -> Result<u64, DeadLetterError> {
        let mut record = Record::new(entry.to_string()).partition(0);
        if let Entry::Replay(Batch { partitions: Some(partitions), .. }) = entry {
            record = record.header(journal::PARTITIONS_HEADER, partitions.to_string());
        }
        if let Entry::Replay(Batch { to_id: Some(id), .. }) = entry {
            record = record.header(journal::TARGET_ID_HEADER, id.to_string());
        }
        if let Entry::Replay(Batch { is_corrected: true, .. }) = entry {
            record = record.header(journal::CORRECTED_HEADER, "true");
        }
        if let Entry::Replay(Batch { checked, .. }) = entry
            && !checked.ends.is_empty()
        {
            record = record.header(CHECKED_HEADER, checked.to_string());
        }
        if let Some(stored) = self.stored.take() {
            record = record.header(journal::STORED_HEADER, stored.to_string());
        }

        let delivered = self.journal.deliver_one(&record).await;
        delivered.map_err(|error| self.journal_error(entry, error))
    }

    fn journal_error(&self, entry: &Entry, error: Undelivered) -> DeadLetterError {
        if error.is_fenced() {
            return DeadLetterError::Fenced { topic: self.dead.topic.clone() };
        }

        let letter = entry.to_string();
        let to = self.journal.topic().to_owned();
        match error {
            Undelivered::Refused(source) => DeadLetterError::Refused { letter, to, source },
            Undelivered::Failed(source) => DeadLetterError::Undelivered { letter, to, source },
        }
    }

    /// Opens the producer for an entry's target, under the name that the topic has now. Returns `None` if the topic was
    /// deleted, with everything published to it.
    async fn producer_of(&self, batch: &Batch) -> Result<Option<ResumableProducer>, ClientError> {
        let Some(id) = batch.to_id else { return self.producer_if_exists(&batch.to).await };
        match TopicFinder::new(&self.dead.cluster, &self.dead.topic).find(&batch.to, id).await? {
            Whereabouts::Found { name, lineage } => {
                let producer = self.open_producer(&name).await?;
                if producer.topic_id() != lineage.id() {
                    let message = format!("another topic has just taken the name {name:?}: replay again");
                    return Err(Refusal::new(Reason::UnknownTopic, message).into());
                }
                Ok(Some(producer))
            }
            // The brokers then say which right is missing.
            Whereabouts::Hidden => self.open_producer(&batch.to).await.map(Some),
            Whereabouts::Deleted { .. } => self.refuse_if_in_trash(&batch.to, id).await.map(|()| None),
        }
    }

    /// An undelete would bring back the records that an entry has stored, so the entry must stay open until then.
    async fn refuse_if_in_trash(&self, to: &str, id: TopicId) -> Result<(), ClientError> {
        let deleted = match Admin::new(self.dead.cluster.clone()).restores().list_deleted().await {
            // Only administrators and the user who has deleted a topic see it.
            Err(error) if !error.is_retryable() => return Ok(()),
            deleted => deleted?,
        };

        let id = id.to_string();
        for topic in deleted.iter().filter(|topic| topic.in_trash) {
            if topic.id == id || topic.owned_topics.iter().any(|owned| owned == to) {
                let message = format!(
                    "an interrupted replay to {to:?} is unfinished, and {:?} is in the trash: undelete or purge it first",
                    topic.name
                );
                return Err(Refusal::new(Reason::FailedPrecondition, message).into());
            }
        }
        Ok(())
    }

    async fn producer_if_exists(&self, to: &str) -> Result<Option<ResumableProducer>, ClientError> {
        let mut grace = UnknownTopicGrace::new(&self.dead.cluster);
        loop {
            let error = match self.open_producer(to).await {
                Ok(producer) => return Ok(Some(producer)),
                Err(error) => error,
            };
            match grace.back_off(error).await {
                Err(error) if error.reason() == Some(Reason::UnknownTopic) => return Ok(None),
                waited => waited?,
            }
        }
    }

    async fn open_producer(&self, to: &str) -> Result<ResumableProducer, ClientError> {
        ResumableProducer::open(
            &self.dead.cluster,
            to,
            ReplayProducer { dead_letters: &self.dead.topic, target: Some(to) }.name(),
            DELIVERY_TIMEOUT,
        )
        .await
    }

    /// Opens the producer for a replay topic that has just been created or grown to this many partitions. The nodes may
    /// not know that yet, and with fewer partitions a record would not reach the twin of its original's partition.
    async fn open_prepared(&self, to: &str, partitions: u32) -> Result<ResumableProducer, ClientError> {
        let mut grace = UnknownTopicGrace::new(&self.dead.cluster);
        loop {
            let error = match self.open_producer(to).await {
                Ok(producer) if producer.has_partition(partitions.saturating_sub(1)).await => return Ok(producer),
                Ok(_) => Refusal::new(Reason::UnknownTopic, format!("{to:?} lacks its new partitions")).into(),
                Err(error) => error,
            };
            grace.back_off(error).await?;
        }
    }

    /// Returns the producer for a target topic, and opens it if needed.
    async fn producer(&mut self, to: &str) -> Result<&ResumableProducer, DeadLetterError> {
        let prepared_partitions = self.audience.partitions_of(to);
        if self.producers.get(to).is_none_or(|producer| producer.partitions() < prepared_partitions.unwrap_or(0)) {
            // Nothing is in flight between entries, so producers can be dropped and reopened.
            if self.producers.len() >= PRODUCERS_MAX {
                self.producers.clear();
            }
            let producer = match prepared_partitions {
                Some(partitions) => self.open_prepared(to, partitions).await?,
                None => self.open_producer(to).await?,
            };
            self.producers.insert(to.to_owned(), producer);
        }
        Ok(&self.producers[to])
    }
}

/// Returns the offsets of dead letters from one partition.
fn offsets_of<'a>(letters: impl IntoIterator<Item = &'a DeadLetterRecord>) -> Ranges {
    ranges_of(letters.into_iter().map(|letter| letter.offset()))
}

fn ranges_of(offsets: impl Iterator<Item = u64>) -> Ranges {
    let mut ranges = Ranges::default();
    offsets.for_each(|offset| ranges.insert(Offset::new(offset), Offset::new(offset + 1)));
    ranges
}

fn fenced_or(error: ClientError, topic: &str) -> DeadLetterError {
    match error.reason() {
        Some(Reason::ProducerFenced) => DeadLetterError::Fenced { topic: topic.to_owned() },
        _ => error.into(),
    }
}
