//! The decisions that share one conditional publish. Each has seen the records of those before it, so all hold or none.

use std::sync::Arc;

use busbar_proto::{
    Offset,
    batch::{self, BatchOptions, Compression, HEADER_BYTES, ProducerState},
    filter::DigestNames,
    limits::{COMPACTED_BATCH_RECORDS_MAX, HISTORY_PAGE_RECORDS_MAX},
};
use bytes::Bytes;
use tokio::sync::oneshot;

use super::known::KnownHistory;
use crate::{
    error::KeyError,
    keys::{KeyRecord, Version, topics::Topic, write::Stored},
    producer::WholeBatch,
    record::{ConsumedRecord, Record, Unstored},
};

pub(super) struct Round {
    topic: Arc<Topic>,
    key: Bytes,
    /// The calls with a lower ticket began before the round's load did.
    pub(super) first_late_ticket: u64,
    /// The round takes no further decision.
    pub(super) is_closed: bool,
    pub(super) records: Vec<Record>,
    records_max: usize,
    bytes: usize,
    bytes_max: usize,
    unstored: Arc<Unstored>,
    members: Vec<Member>,
}

/// A decision that waits for the publish, also one without records of its own.
struct Member {
    /// How many records the round had after this decision.
    end: usize,
    respond: oneshot::Sender<Verdict>,
}

/// The outcome of a round for one member.
pub(super) struct Verdict {
    /// With the version of the member's last record.
    pub(super) result: Result<Stored, KeyError>,
    /// The publish had records of several decisions.
    pub(super) was_shared: bool,
}

impl Round {
    pub(super) fn new(topic: Arc<Topic>, key: Bytes, first_late_ticket: u64) -> Self {
        let is_compacted = topic.watch.view().compacted;
        let bytes_max = topic.watch.view().batch_bytes_max;
        Self {
            topic,
            key,
            first_late_ticket,
            is_closed: false,
            records: Vec::new(),
            // Without compaction, the next load reads the round's records back in about one page.
            records_max: if is_compacted { COMPACTED_BATCH_RECORDS_MAX as usize } else { HISTORY_PAGE_RECORDS_MAX },
            bytes: HEADER_BYTES,
            bytes_max,
            unstored: Arc::default(),
            members: Vec::new(),
        }
    }

    /// Whether a decision has asked for the offset or the timestamp of one of the round's records.
    pub(super) fn was_asked_for_place(&self) -> bool {
        self.unstored.was_asked()
    }

    /// The first records always fit, so that the publish says what is wrong with them.
    pub(super) fn has_room(&self, records: &[Record]) -> bool {
        let bytes = self.bytes + records.iter().map(Record::bytes_max).sum::<usize>();
        self.records.is_empty() || (self.records.len() + records.len() <= self.records_max && bytes <= self.bytes_max)
    }

    /// Adds a decision, and shows its records to the later ones.
    pub(super) fn join(&mut self, records: Vec<Record>, history: &mut KnownHistory) -> oneshot::Receiver<Verdict> {
        let is_shown = records.is_empty() || self.show(&records, history).is_some();
        self.bytes += records.iter().map(Record::bytes_max).sum::<usize>();
        self.records.extend(records);
        self.is_closed |= !is_shown || self.records.len() >= self.records_max;

        let (respond, verdict) = oneshot::channel();
        self.members.push(Member { end: self.records.len(), respond });
        verdict
    }

    /// Adds the key's records to its history. Returns `None` if the records are invalid, or one of them is a tombstone,
    /// after which the history starts anew.
    fn show(&self, records: &[Record], history: &mut KnownHistory) -> Option<()> {
        let partition = self.topic.partition_id(&self.key);
        let whole = WholeBatch {
            partition: partition.get(),
            options: BatchOptions { max_bytes: self.bytes_max, compression: Compression::None },
            digest: DigestNames::default(),
            is_compacted: false,
            unsplit_records: 0,
        };
        let (encoded, _) = whole.build(records.iter(), ProducerState::NONE, self.topic.cluster.env.unix_ms()).ok()?;
        for (index, view) in (self.records.len() as u64..).zip(batch::records(encoded).ok()?) {
            let mut view = view.ok()?;
            if view.key.as_ref() != Some(&self.key) {
                continue;
            }
            view.value.as_ref()?;
            view.offset = Offset::new(index);
            let record = ConsumedRecord::new(self.topic.watch.name.clone(), partition, view);
            history.push_unstored(KeyRecord { record: record.unstored(self.unstored.clone()), incarnation: 0 });
        }
        Some(())
    }

    /// Tells each member how the publish has ended.
    pub(super) fn finish(self, result: &Result<Stored, KeyError>) {
        let count = self.records.len();
        if let Ok(stored) = result {
            self.unstored.note_stored((stored.version.offset() + 1).saturating_sub(count as u64));
        }

        let was_shared = self.members.first().is_some_and(|first| first.end < count);
        for Member { end, respond } in self.members {
            let own = |stored: Stored| {
                let offset = stored.version.offset().saturating_sub((count - end) as u64);
                Stored { version: Version::new(offset, stored.version.incarnation()), ..stored }
            };
            respond.send(Verdict { result: result.clone().map(own), was_shared }).ok();
        }
    }
}
