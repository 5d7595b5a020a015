//! The entry that a sequencer is assembling: for each partition, the batches that it has accepted and the publishes that
//! wait for them. Offsets and duplicates are decided by the pure [`Sequencer`] of each partition.

use std::collections::{BTreeMap, VecDeque};

use busbar_machine::{
    partition::{Admission, EnvelopeLengths, Payload, Sequencer, Slot, SlotMap, Verdict},
    transaction::{Marker, Outcome},
};
use busbar_planted::{Bug, planted};
use busbar_proto::{
    Offset, ProducerEpoch, Refusal,
    batch::{self, BatchHeader, ChunkedBatch},
    once::Match,
};
use bytes::{BufMut as _, Bytes, BytesMut};
use tokio::sync::OwnedSemaphorePermit;

use super::{
    conditions::unmet,
    key_expiry::{Cause, Decision, Expiries},
    log::entry,
    request::{Publish, Respond, check_deadline},
    sequencer::{InFlight, PublishResult, Stored},
};
use crate::{raft::Proposal, telemetry::PartitionMetrics};

/// The budgets that a write holds. A marker takes none.
type Permits = Option<[OwnedSemaphorePermit; 2]>;

/// A publish that waits for the outcome of a section.
pub(super) struct Waiter {
    stored: Stored,
    respond: Respond,
    _permits: Permits,
}

/// One partition's part of a proposed entry.
pub(super) struct ProposedSection {
    pub(super) slot: Slot,
    pub(super) next_offset: Offset,
    waiters: Vec<Waiter>,
}

impl ProposedSection {
    /// Responds to the publishes that wait, in order.
    pub(super) fn respond(&mut self, result: Result<(), &Refusal>) {
        for waiter in self.waiters.drain(..) {
            (waiter.respond)(result.map(|()| waiter.stored).map_err(Refusal::clone));
        }
    }
}

/// What a batch adds to the entry.
#[derive(Default)]
struct Content {
    records: u32,
    append_time_ms: Option<i64>,
    batch: ChunkedBatch,
    digest: Bytes,
    keys: Bytes,
}

#[derive(Default)]
struct OpenSection {
    body: Vec<(Offset, Content)>,
    waiters: Vec<Waiter>,
}

/// An entry that still takes batches.
#[derive(Default)]
pub(super) struct OpenEntry {
    sections: BTreeMap<Slot, OpenSection>,
    /// The length of the batches and their digests.
    pub(super) body_bytes: usize,
    /// The length of the batches alone.
    pub(super) batch_bytes: usize,
    pub(super) records: u64,
}

impl OpenEntry {
    /// Checks one publish. If it is not accepted, it has had its response, or waits for the entry that it duplicates or
    /// conflicts with.
    ///
    /// `replaced_by` is the epoch of a newer instance of the producer, which fences this one. With `is_new_leader`, an
    /// earlier batch may still be in flight to the previous leader.
    pub(super) fn admit(
        &mut self,
        sequencer: &mut Sequencer,
        publish: Publish,
        (now_ms, replaced_by, is_new_leader): (i64, Option<ProducerEpoch>, bool),
        in_flight: &mut VecDeque<InFlight>,
    ) {
        let Publish {
            slot,
            mut header,
            stamps_time,
            batch,
            digest,
            keys,
            deadline_unix_ms,
            precondition,
            keyed,
            verified,
            quota,
            full,
            respond,
            permits,
        } = publish;
        if let Err(refusal) = check_deadline(deadline_unix_ms, now_ms) {
            return respond(Err(refusal));
        }

        if let Some(precondition) = &precondition
            && let Some(once) = precondition.once()
        {
            // `ConditionBeforeDuplicate` is a deliberate bug for the simulator's self-test.
            if let Some((first, found)) = sequencer.find(once).filter(|_| !planted(Bug::ConditionBeforeDuplicate)) {
                let respond: Respond =
                    Box::new(move |result: PublishResult| respond(result.map(|stored| Stored { found, ..stored })));
                return self.add(slot, first, Content::default(), (respond, Some(permits)), in_flight);
            }

            if once.producer().is_none() {
                let found = Match::Absent { has_older_ids: sequencer.has_older_ids(once) };
                let absent = Stored { base_offset: Offset::ZERO, duplicate: true, found, append_time_ms: None };
                return respond(precondition.check(&header, now_ms).map(|()| absent));
            }
        }

        // A retry passes a full quota or topic, because a refusal would tell the producer that the batch is not stored.
        if (full.is_some() || quota.is_some())
            && !sequencer.is_retry(&header)
            && let Some(refusal) = full.map(|refusal| *refusal).or_else(|| quota.as_ref()?.check().err())
        {
            return respond(Err(refusal));
        }

        // A batch *resumes* if its producer is unknown here and its sequence is above 0. Only a precondition can allow
        // that.
        let resumes = precondition.is_some() && sequencer.would_resume(&header);
        if let Some(precondition) = precondition {
            if let Err(refusal) = precondition.check(&header, now_ms) {
                return respond(Err(refusal));
            }
            if resumes && let Err(refusal) = precondition.check_resume(&header, is_new_leader) {
                return respond(Err(refusal));
            }
        }

        if let Some(prepared) = keyed.as_ref().and_then(|keyed| keyed.conditions.as_ref()) {
            match sequencer.check_conditions(&header, resumes, &prepared.conditions) {
                Verdict::Admit => {}
                // Like a retry, the publish waits for the outcome of the record in flight. Only then can a lookup tell.
                Verdict::Contested(base_offset) if !planted(Bug::UnconfirmedMismatch) => {
                    let respond: Respond = Box::new(move |_: PublishResult| respond(Err(unmet())));
                    let wait = Admission::DuplicateInFlight { base_offset };
                    return self.add(slot, wait, Content::default(), (respond, Some(permits)), in_flight);
                }
                Verdict::Contested(_) | Verdict::Differs | Verdict::Stale => return respond(Err(unmet())),
            }
        }

        let append_time_ms = stamps_time.then_some(now_ms);
        header.max_timestamp_ms = append_time_ms.unwrap_or(header.max_timestamp_ms);
        let length = |bytes: &Bytes| u32::try_from(bytes.len()).unwrap_or(u32::MAX);
        let envelope = EnvelopeLengths { digest_bytes: length(&digest), key_bytes: length(&keys) };

        // Only a transactional batch has `verified`, which names its transaction.
        let admission = match verified {
            None => sequencer.admit_unless(&header, envelope, replaced_by, resumes),
            Some(transaction) => sequencer.admit_in(transaction, &header, envelope, resumes),
        };

        if let Admission::Accept { base_offset } = admission {
            if let Some(quota) = quota {
                quota.add(batch.len() + digest.len() + keys.len());
            }
            if let Some(keyed) = keyed {
                sequencer.remember_keys(base_offset, keyed.hashes);
            }
        }

        let content = Content { records: header.record_count, append_time_ms, batch, digest, keys };
        self.add(slot, admission, content, (respond, Some(permits)), in_flight);
    }

    /// Like [`Self::admit`], for a marker.
    pub(super) fn admit_marker(
        &mut self,
        sequencer: &mut Sequencer,
        (slot, marker, respond): (Slot, Marker, Respond),
        now_ms: i64,
        in_flight: &mut VecDeque<InFlight>,
    ) {
        let batch = batch::marker(marker.producer, marker.epoch, marker.outcome == Outcome::Commit, now_ms);
        let header = BatchHeader::parse(&batch).expect("a marker has a header");
        let content = Content { records: header.record_count, batch: batch.into(), ..Content::default() };
        let admission = sequencer.admit_marker(&marker, &header);
        self.add(slot, admission, content, (respond, None), in_flight);
    }

    /// Like [`Self::admit`], for the tombstones of expired or erased keys. The response is that of a duplicate if no
    /// batch was stored.
    pub(super) fn admit_expiries(
        &mut self,
        sequencer: &mut Sequencer,
        (expiries, respond, permits): (Expiries, Respond, [OwnedSemaphorePermit; 2]),
        (now_ms, metrics): (i64, &PartitionMetrics),
        in_flight: &mut VecDeque<InFlight>,
    ) {
        let slot = expiries.slot();
        let (admission, content, respond) = match expiries.decide(sequencer, now_ms) {
            Ok(Decision::Store(batch, hashes)) => {
                let header = BatchHeader::parse(&batch).expect("a batch that was just built has a header");
                let admission = sequencer.admit(&header);
                if let Admission::Accept { base_offset } = admission
                    && !hashes.is_empty()
                {
                    sequencer.remember_keys(base_offset, hashes);
                }

                let records = header.record_count;
                let expired = if expiries.cause() == Cause::Expired { records } else { 0 };
                let metrics = metrics.clone();
                let respond: Respond = Box::new(move |result: PublishResult| {
                    metrics.record_expired_keys(if result.is_ok() { expired } else { 0 });
                    respond(result);
                });
                let append_time_ms = expiries.stamps_time().then_some(now_ms);
                (admission, Content { records, append_time_ms, batch: batch.into(), ..Content::default() }, respond)
            }
            Ok(Decision::Wait(base_offset)) => {
                (Admission::DuplicateInFlight { base_offset }, Content::default(), respond)
            }
            Ok(Decision::Nothing) => {
                (Admission::DuplicateStored { base_offset: Offset::ZERO }, Content::default(), respond)
            }
            Err(refusal) => return respond(Err(refusal)),
        };
        self.add(slot, admission, content, (respond, Some(permits)), in_flight);
    }

    /// Carries out the sequencer's decision.
    fn add(
        &mut self,
        slot: Slot,
        admission: Admission,
        content: Content,
        (respond, permits): (Respond, Permits),
        in_flight: &mut VecDeque<InFlight>,
    ) {
        let append_time_ms = content.append_time_ms;
        let waiter = |base_offset, duplicate: bool, respond| Waiter {
            stored: Stored {
                base_offset,
                duplicate,
                found: Match::Equal,
                append_time_ms: append_time_ms.filter(|_| !duplicate),
            },
            respond,
            _permits: permits,
        };

        match admission {
            Admission::Accept { base_offset } => {
                self.body_bytes += content.batch.len() + content.digest.len() + content.keys.len();
                self.batch_bytes += content.batch.len();
                self.records += u64::from(content.records);
                let section = self.sections.entry(slot).or_default();
                let duplicate = false;
                section.waiters.push(waiter(base_offset, duplicate, respond));
                section.body.push((base_offset, content));
            }
            Admission::DuplicateStored { base_offset } => {
                respond(Ok(Stored { base_offset, duplicate: true, found: Match::Equal, append_time_ms: None }));
            }
            Admission::DuplicateInFlight { base_offset } => {
                // The original may still fail, so the retry waits for the outcome of the original's section.
                let mut sections = in_flight.iter_mut().flat_map(|entry| &mut entry.sections);
                let waiters = match sections.find(|section| section.slot == slot && base_offset < section.next_offset) {
                    Some(section) => &mut section.waiters,
                    None => &mut self.sections.entry(slot).or_default().waiters, // it is in this entry
                };
                let duplicate = true;
                waiters.push(waiter(base_offset, duplicate, respond));
            }
            Admission::Reject(refusal) => respond(Err(refusal)),
        }
    }

    /// Closes the entry; `None` if it has no batch. `mark` is the group's running count of records after the entry.
    ///
    /// Apart from small chunks of a late message, this makes the leader's only copy of the records between the client
    /// connection and the journal.
    pub(super) fn seal(
        self,
        sequencers: &mut SlotMap<Slot, Sequencer>,
        set_size: u32,
        mark: u64,
        now_ms: i64,
    ) -> Option<(Proposal, Vec<ProposedSection>)> {
        let mut heads = Vec::with_capacity(self.sections.len());
        let mut bodies = Vec::with_capacity(self.sections.len());
        let mut proposed = Vec::with_capacity(self.sections.len());
        for (slot, OpenSection { body, waiters }) in self.sections {
            let sequencer = sequencers.get_mut(slot).expect("a section's batches come from its sequencer");
            heads.push((slot, sequencer.seal(now_ms).expect("a section has a batch")));
            bodies.push((body, sequencer.leader_epoch()));
            proposed.push(ProposedSection { slot, next_offset: sequencer.next_offset(), waiters });
        }

        let time_ms = heads.iter().filter_map(|(_, head)| head.max_timestamp_ms()).max()?;
        let put_body = |at: usize, out: &mut BytesMut| put_body(&bodies[at].0, bodies[at].1, out);
        let Payload { head_len, bytes } = entry::assemble(set_size, heads, put_body);
        Some((Proposal { mark, time_ms, head_len, payload: bytes }, proposed))
    }
}

/// Appends the stamped batches and their digests.
fn put_body(body: &[(Offset, Content)], leader_epoch: i32, out: &mut BytesMut) {
    for (base_offset, Content { append_time_ms, batch, .. }) in body {
        let start = out.len();
        batch.put_to(out);
        batch::stamp(&mut out[start..], *base_offset, leader_epoch);
        if let Some(time_ms) = append_time_ms {
            batch::stamp_append_time(&mut out[start..], *time_ms);
        }
    }
    body.iter().for_each(|(_, content)| out.put_slice(&content.digest));
    body.iter().for_each(|(_, content)| out.put_slice(&content.keys));
}
