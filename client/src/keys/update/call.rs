//! One update's way through the rounds of its key.
//!
//! Invariants: a call ends with its function's result only if all that the function saw was the key's history at some
//! time during the call. A publish whose outcome is unknown is never repeated, because a decision would be applied twice.

use std::{sync::Arc, time::Duration};

use busbar_proto::{Reason, Refusal};
use futures::future::BoxFuture;
use tokio::{sync::oneshot, time::Instant};

use super::{
    Update, UpdateError,
    queue::{Invitation, KeyQueue, State},
    round::Verdict,
};
use crate::{
    FromJob,
    context::spans::SendSpan,
    error::{ClientError, KeyError},
    keys::{Version, write::end_spans},
    record::Record,
};

/// Without [`Update::max_attempts`], a call gives up once it has had both.
const ATTEMPTS_MIN: u32 = 50;
const PATIENCE: Duration = Duration::from_secs(20);

pub(super) struct Call {
    update: Update,
    queue: Arc<KeyQueue>,
    ticket: u64,
    began: Instant,
    attempts: u32,
    /// A publish with the records of several calls was refused. Publishing alone shows whose records were the cause.
    is_alone: bool,
}

/// A decision that may come to hold.
pub(super) enum Decision {
    /// It has no records, and has seen only what a load during the call returned.
    Confirmed,
    /// It holds if its round is stored. It has one span for each of its own records.
    InRound { verdict: oneshot::Receiver<Verdict>, spans: Vec<SendSpan> },
}

pub(super) enum Outcome {
    /// With the version of the decision's last record.
    Holds(Option<Version>),
    DecideAgain,
}

impl Call {
    pub(super) fn new(update: Update) -> Self {
        let topics = &update.keys.topics;
        let queue = topics.updates.queue((update.keys.topic.clone(), update.key.clone()));
        let began = topics.cluster.env.now();
        Self { ticket: queue.take_ticket(), update, queue, began, attempts: 0, is_alone: false }
    }

    pub(super) fn wait_for_turn(&self) -> BoxFuture<'static, Result<Invitation, UpdateError>> {
        let invitation = self.queue.enter(&self.update.keys, &self.update.key, self.ticket);
        Box::pin(async move {
            let invited = invitation.await.unwrap_or(Err(KeyError::Failed(ClientError::RuntimeEnded)));
            invited.map_err(UpdateError::Key)
        })
    }

    /// Calls the function in the open round. Returns `None` if the call must wait for a later round.
    pub(super) fn decide<A: FromJob + Send + 'static>(
        &self,
        _invitation: Invitation,
        decide: impl FnOnce(&[A]) -> Vec<Record>,
    ) -> Result<Option<Decision>, UpdateError> {
        let mut state = self.queue.state.lock();
        let State { history, round: Some(round), .. } = &mut *state else { return Ok(None) };
        if round.is_closed {
            return Ok(None);
        }

        let is_first = round.records.is_empty();
        // Otherwise only the publish can show that the history is current.
        let is_current = is_first && self.ticket < round.first_late_ticket;
        let seen = match history.truncated_at() {
            Some(log_start) if !self.update.accepts_truncation => Err(UpdateError::Truncated { log_start }),
            _ => history.decode::<A>().map_err(UpdateError::Key),
        };
        let mut records = match seen {
            Ok(seen) if is_first || !self.is_alone => decide(seen),
            Err(error) if is_current => return Err(error),
            _ => {
                round.is_closed = true;
                return Ok(None);
            }
        };
        if records.is_empty() && is_current {
            return Ok(Some(Decision::Confirmed));
        }

        for record in &mut records {
            record.key.get_or_insert_with(|| self.update.key.clone());
        }
        // A record's deadline would fail the records of other calls too.
        let is_alone = self.is_alone || records.iter().any(|record| record.send_before_ms.is_some());
        let can_join = if is_first { !records.is_empty() } else { !is_alone && !round.was_asked_for_place() };
        if !can_join || !round.has_room(&records) {
            round.is_closed = true;
            return Ok(None);
        }

        let spans = self.update.keys.begin_spans(&mut records);
        round.is_closed = is_alone;
        Ok(Some(Decision::InRound { verdict: round.join(records, history), spans }))
    }

    pub(super) fn outcome(&mut self, decision: Decision) -> BoxFuture<'_, Result<Outcome, UpdateError>> {
        Box::pin(async move {
            let Decision::InRound { verdict, spans } = decision else { return Ok(Outcome::Holds(None)) };
            let has_records = !spans.is_empty();
            let Verdict { result, was_shared } = verdict.await.unwrap_or_else(|_| {
                let message = format!("the records may or may not be stored: {}", ClientError::RuntimeEnded);
                let error = KeyError::Unknown(Refusal::new(Reason::OutcomeUnknown, message).into());
                Verdict { result: Err(error), was_shared: false }
            });
            end_spans(spans, &result);

            match result {
                Ok(stored) => return Ok(Outcome::Holds(has_records.then_some(stored.version))),
                Err(_) if !has_records => {}
                Err(KeyError::Mismatch { .. }) => self.count_conflict()?,
                Err(KeyError::Failed(error)) if was_shared && !error.is_retryable() => self.is_alone = true,
                Err(error) => return Err(error.into()),
            }
            Ok(Outcome::DecideAgain)
        })
    }

    fn count_conflict(&mut self) -> Result<(), UpdateError> {
        self.attempts = self.attempts.saturating_add(1);
        let gives_up = match self.update.max_attempts {
            Some(attempts_max) => self.attempts >= attempts_max,
            None => self.attempts >= ATTEMPTS_MIN && self.update.keys.topics.cluster.env.now() >= self.began + PATIENCE,
        };
        if gives_up { Err(UpdateError::Conflict { attempts: self.attempts }) } else { Ok(()) }
    }
}
