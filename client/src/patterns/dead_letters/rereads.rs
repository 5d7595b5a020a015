//! Finds the dead letters whose record a reset has given to their group again.
//!
//! A group's progress alone can't tell, because giving a record up finishes it too. So the group's coordinator
//! remembers the resets, each with the group's highest claim at that time, and a dead letter has the claim under which
//! it was written. Claims only rise, so they order the two without a clock.
//!
//! ```text
//!   claim 4: fails, letter A │ reset │ claim 5: succeeds           A is left out
//!   claim 4: fails, letter A │ reset │ claim 5: fails, letter B    one of A and B is replayed
//!   claim 4: fails, letter A │ reset │ no member yet               A is left out for now
//!   claim 4: fails, letter A │ reset │ a reset skips the record    A is replayed
//! ```
//! A dead letter from before 0.8.0 has no claim. And after a deletion of a group or its offsets, nobody knows where the
//! group has started to read. Such dead letters are left out as uncertain if the group may have finished their records.
//!
//! Invariant: a dead letter is called finished only if that is certain.

use std::{collections::BTreeMap, sync::Arc};

use busbar_proto::{
    limits::REREAD_RECORDS_MAX,
    ops::{PrepareReplayRequest, prepare_replay_request},
};

use super::{
    audience::is_about_group,
    candidate::{Candidate, Position},
    originals::is_denied,
    record::DeadLetterRecord,
    survey::Omission,
};
use crate::{cluster::Cluster, error::ClientError, patterns::scan::bounds};

/// A record that a reset has given to its group again.
pub(super) struct Reread {
    /// The dead letter.
    pub(super) position: Position,
    pub(super) job: u128,
    /// The reset came after the dead letters with this claim or a lower one.
    claim: u64,
    is_finished: bool,
    is_certain: bool,
}

/// The claims of all dead letters of one group and record.
#[derive(Clone, Copy, Default)]
pub(super) struct Claims {
    newest: u64,
    /// A dead letter without a claim may have been written at any time.
    has_unknown: bool,
}

impl Claims {
    pub(super) fn add(&mut self, claim: Option<u64>) {
        self.newest = self.newest.max(claim.unwrap_or(0));
        self.has_unknown |= claim.is_none();
    }
}

impl Reread {
    /// Why the dead letter is left out.
    pub(super) fn omission(&self, claims: Claims) -> Option<Omission> {
        let omission = match (self.is_certain && !claims.has_unknown, self.is_finished) {
            (false, _) => Omission::Uncertain,
            (true, true) => Omission::Finished,
            (true, false) => Omission::DueAgain,
        };
        (claims.newest <= self.claim).then_some(omission)
    }
}

/// Asks the coordinators of the candidates' groups.
pub(super) async fn find(cluster: &Arc<Cluster>, candidates: &[&Candidate]) -> Result<Vec<Reread>, ClientError> {
    let mut by_reader: BTreeMap<(&str, &str), Vec<&Candidate>> = BTreeMap::new();
    // If a restore has lost the original, its offset belongs to another record.
    for candidate in candidates.iter().copied().filter(|it| it.offset < it.origin.shared_end()) {
        by_reader.entry((candidate.group.as_str(), candidate.topic.as_str())).or_default().push(candidate);
    }

    let mut rereads = Vec::new();
    for ((group, topic), candidates) in by_reader {
        for chunk in candidates.chunks(REREAD_RECORDS_MAX) {
            let mut request = PrepareReplayRequest::default();
            request.group = group.to_owned();
            request.topic = topic.to_owned();
            request.dry_run = true;
            request.records = chunk.iter().map(|candidate| record_of(candidate)).collect();

            let response = match cluster.ask("look for resets of the group", &request).await {
                // The replay itself reports these causes, if they concern it.
                Err(error) if error.reason().is_some_and(is_about_group) || is_denied(&error) => break,
                response => response?,
            };
            if !response.was_reset {
                break;
            }

            // The group passes over a removed or expired record, which finishes it without a success.
            let (spans, _) = bounds(cluster, topic).await?;
            let now_ms = cluster.time_ms_unless_wrong();
            let is_deliverable = |candidate: &Candidate| {
                let stored = spans.iter().find(|span| span.partition == candidate.partition);
                stored.is_some_and(|span| span.from <= candidate.offset) && !candidate.times.is_expired(now_ms)
            };
            for found in response.rereads {
                let candidate = chunk.get(found.record as usize).filter(|candidate| is_deliverable(candidate));
                let Some(&&Candidate { position, job, claim, .. }) = candidate else { continue };
                // A dead letter without a claim may be from any time, so also from before a deletion.
                if claim.is_some_and(|claim| claim > found.claim) {
                    continue;
                }
                let is_certain = claim.is_some() && !(found.is_start_unknown && found.is_finished);
                rereads.push(Reread { position, job, claim: found.claim, is_finished: found.is_finished, is_certain });
            }
        }
    }
    Ok(rereads)
}

/// Whether the group has finished the record after a reset. `letter` must be its newest dead letter of that record.
pub(crate) async fn is_finished_since(cluster: &Arc<Cluster>, letter: &DeadLetterRecord) -> Result<bool, ClientError> {
    let candidate = Candidate::of(letter);
    let Some(newest) = candidate.claim else { return Ok(false) };
    let claims = Claims { newest, has_unknown: false };
    let rereads = find(cluster, &[&candidate]).await?;
    Ok(rereads.iter().any(|reread| reread.omission(claims) == Some(Omission::Finished)))
}

fn record_of(candidate: &Candidate) -> prepare_replay_request::Record {
    let mut record = prepare_replay_request::Record::default();
    record.partition = candidate.partition;
    record.offset = candidate.offset;
    record.due_ms = candidate.times.waits_until();
    record
}
