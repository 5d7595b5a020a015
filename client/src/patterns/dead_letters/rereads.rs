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
//! Invariant: in doubt, the dead letter is replayed.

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
}

impl Reread {
    /// Why the dead letter is left out, given the highest claim among all dead letters of its group and record.
    pub(super) fn omission(&self, newest_claim: u64) -> Option<Omission> {
        let omission = if self.is_finished { Omission::Finished } else { Omission::DueAgain };
        (newest_claim <= self.claim).then_some(omission)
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
                let Some(&&Candidate { position, job, .. }) = candidate else { continue };
                rereads.push(Reread { position, job, claim: found.claim, is_finished: found.is_finished });
            }
        }
    }
    Ok(rereads)
}

/// Whether the group has finished the record after a reset. `letter` must be its newest dead letter of that record.
pub(crate) async fn is_finished_since(cluster: &Arc<Cluster>, letter: &DeadLetterRecord) -> Result<bool, ClientError> {
    let Some(claim) = letter.claim().filter(|_| letter.origin().id().is_some()) else { return Ok(false) };
    let candidate = Candidate::of(letter);
    let rereads = find(cluster, &[&candidate]).await?;
    Ok(rereads.iter().any(|reread| reread.omission(claim) == Some(Omission::Finished)))
}

fn record_of(candidate: &Candidate) -> prepare_replay_request::Record {
    let mut record = prepare_replay_request::Record::default();
    record.partition = candidate.partition;
    record.offset = candidate.offset;
    record.due_ms = candidate.times.waits_until();
    record
}
