//! The partitions that a connection fetches, and its fetch session (KIP-227). With a session, a request lists only the
//! partitions that have changed, and so does its response.
//!
//! A connection has at most one session, which ends with it. No client can then use or evict another's session. The
//! cursors are kept with and without a session.

use std::collections::HashMap;

use busbar_broker::service::{fetch::Cursor, topic_lookup::TopicKey};
use busbar_kafka::{ErrorCode, messages::fetch::*};
use busbar_proto::limits;
use tokio::sync::OwnedSemaphorePermit;

use super::{passed_over::PassedOver, racks::Redirects};
use crate::kafka::{Call, topics};

/// The first version that names topics by id.
const TOPIC_IDS_VERSION: i16 = 13;
/// The epochs of a full request: one that asks for a new session, and one that wants none.
const INITIAL_EPOCH: i32 = 0;
const FINAL_EPOCH: i32 = -1;

/// One partition that a connection fetches.
pub(super) struct FetchSlot {
    pub(super) topic: TopicKey,
    pub(super) wanted: FetchPartition,
    pub(super) cursor: Option<Box<Cursor>>,
    /// The log start, last stable offset and high watermark that the client was last told.
    pub(super) reported: Option<[i64; 3]>,
    /// The fetch offset that last got an empty batch.
    pub(super) empty_at: Option<i64>,
    /// Tells whether the topic was renamed since the last request.
    pub(super) name_mark: Option<u64>,
}

#[derive(Clone, Copy)]
struct Session {
    id: i32,
    next_epoch: i32,
    uses_ids: bool,
}

/// What a connection remembers between its fetches.
#[derive(Default)]
pub(in crate::kafka) struct Fetcher {
    pub(super) slots: Vec<FetchSlot>,
    pub(super) passed_over: PassedOver,
    /// The slot that is read first after `passed_over`. The start rotates, so that partitions share full responses.
    pub(super) first: usize,
    pub(super) redirects: Redirects,
    positions: HashMap<(TopicKey, i32), usize>,
    session: Option<Session>,
    last_session_id: i32,
    /// Counts the slots against the node's limit on subscriptions.
    permit: Option<OwnedSemaphorePermit>,
}

impl Fetcher {
    /// Updates the slots from a request, and returns whether it is incremental.
    pub(super) fn begin(&mut self, request: &FetchRequest, version: i16) -> Result<bool, ErrorCode> {
        // A name is hashed, and may be sent back, once for each partition. Valid names stay below this.
        const NAME_BYTES_MAX: usize = 32 << 20;
        let wanted = request.topics.iter().map(|it| it.topic.len() * it.partitions.len());
        let forgotten = request.forgotten_topics_data.iter().map(|it| it.topic.len() * it.partitions.len());
        if wanted.chain(forgotten).sum::<usize>() > NAME_BYTES_MAX {
            return Err(ErrorCode::INVALID_REQUEST);
        }

        let uses_ids = version >= TOPIC_IDS_VERSION;
        if matches!(request.session_epoch, INITIAL_EPOCH | FINAL_EPOCH) {
            self.replace(request, uses_ids);
            if request.session_epoch == INITIAL_EPOCH {
                self.last_session_id = next_number(self.last_session_id);
                self.session = Some(Session { id: self.last_session_id, next_epoch: 1, uses_ids });
            } else {
                self.session = None;
            }
            return Ok(false);
        }

        let session = self.session.as_mut().filter(|session| session.id == request.session_id);
        let session = session.ok_or(ErrorCode::FETCH_SESSION_ID_NOT_FOUND)?;
        if session.next_epoch != request.session_epoch {
            return Err(ErrorCode::INVALID_FETCH_SESSION_EPOCH);
        }
        if session.uses_ids != uses_ids {
            return Err(ErrorCode::FETCH_SESSION_TOPIC_ID_ERROR);
        }

        session.next_epoch = next_number(session.next_epoch);
        self.update(request, uses_ids);
        self.forget(request, uses_ids);
        Ok(true)
    }

    /// Returns the session id for the response, or 0 for none. Ends the session if it is empty, or too much to keep.
    pub(super) fn end(&mut self, call: &Call) -> i32 {
        let count = self.slots.len();
        if self.permit.as_ref().is_none_or(|permit| permit.num_permits() != count) {
            // Release the old permit first, so that it does not count against the new one.
            self.permit = None;
            self.permit = call.broker.fetch.admit_many(count).ok();
        }

        let is_oversized =
            |slot: &FetchSlot| matches!(&slot.topic, TopicKey::Name(name) if name.len() > limits::TOPIC_NAME_BYTES_MAX);
        let count_max = call.broker.config().limits.subscriptions_per_stream_max as usize;
        let may_keep_slots =
            self.permit.is_some() && (1..=count_max).contains(&count) && !self.slots.iter().any(is_oversized);
        if !may_keep_slots {
            let redirects = std::mem::take(&mut self.redirects);
            *self = Self { last_session_id: self.last_session_id, redirects, ..Self::default() };
        }
        self.session.map_or(0, |session| session.id)
    }

    fn replace(&mut self, request: &FetchRequest, uses_ids: bool) {
        let earlier = std::mem::take(&mut self.slots);
        self.positions.clear();
        self.first = 0;
        self.update(request, uses_ids);

        for FetchSlot { topic, wanted, cursor, empty_at, name_mark, .. } in earlier {
            if let Some(at) = self.positions.get(&(topic, wanted.partition)) {
                self.slots[*at].cursor = cursor;
                self.slots[*at].empty_at = empty_at;
                self.slots[*at].name_mark = name_mark;
            }
        }
    }

    fn update(&mut self, request: &FetchRequest, uses_ids: bool) {
        for FetchTopic { topic, topic_id, partitions } in &request.topics {
            let topic = topics::key(uses_ids, topic, *topic_id);
            for wanted in partitions.iter().cloned() {
                let at = *self.positions.entry((topic.clone(), wanted.partition)).or_insert(self.slots.len());
                match self.slots.get_mut(at) {
                    Some(slot) => slot.wanted = wanted,
                    None => self.slots.push(FetchSlot {
                        topic: topic.clone(),
                        wanted,
                        cursor: None,
                        reported: None,
                        empty_at: None,
                        name_mark: None,
                    }),
                }
            }
        }
    }

    fn forget(&mut self, request: &FetchRequest, uses_ids: bool) {
        for ForgottenTopic { topic, topic_id, partitions } in &request.forgotten_topics_data {
            let topic = topics::key(uses_ids, topic, *topic_id);
            for partition in partitions {
                let Some(at) = self.positions.remove(&(topic.clone(), *partition)) else { continue };
                self.slots.swap_remove(at);
                if let Some(moved) = self.slots.get(at) {
                    self.positions.insert((moved.topic.clone(), moved.wanted.partition), at);
                }
            }
        }
    }
}

/// Ids and epochs are positive, and wrap.
fn next_number(number: i32) -> i32 {
    number.checked_add(1).unwrap_or(1)
}
