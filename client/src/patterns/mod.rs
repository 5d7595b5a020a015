//! Messaging patterns built on producers and consumers: request/reply, the transactional outbox, dead-letter replay
//! and the shadow follower.

mod access;
pub(crate) mod dead_letters;
mod journal_topic;
pub(crate) mod outbox;
mod positions;
pub(crate) mod request;
mod resumable;
mod scan;
pub(crate) mod shadow;
mod stored_records;

pub use self::{
    dead_letters::{
        DeadLetterError, DeadLetterFilter, DeadLetterMetadata, DeadLetterReader, DeadLetterRecord, DeadLetters,
        DiscardReport, GroupReplay, ReplayReport,
    },
    outbox::{
        MemoryOutbox, OUTBOX_SEQUENCE_HEADER, OutboxFull, OutboxRow, OutboxStore, Relay, RelayBuilder, RelayError,
        RelayHandle, RelayStats,
    },
    request::{
        Replier, ReplierStats, ReplyError, Request, RequestError, RequestReport, RequestStatus, Requester,
        RequesterBuilder, RequesterStats, Responder, ResponderBuilder, ResponderError,
    },
    shadow::{ShadowBuilder, ShadowError, ShadowFollower, ShadowStats},
};
