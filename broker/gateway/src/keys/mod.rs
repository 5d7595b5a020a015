//! The paths for the keys of a topic with a key index. A key's version is its entity tag.
//!
//! | module | job |
//! |---|---|
//! | `path` | the topic, and the key or the prefix, in a request's address |
//! | `preconditions` | `If-Match` and `If-None-Match` (pure) |
//! | `read` | a key's value, record and history |
//! | `write` | `PUT` and `DELETE`; scheduling and cancelling a timer |
//! | `list`, `watch` | the keys with a prefix, in pages and live |
//! | `holder` | who holds a lock |
//! | `documents`, `stream` | a record with its version; the response of a watch |
//!
//! All `Keys` of a client share their calls to the brokers, so the concurrent requests of one caller do too.

mod documents;
mod holder;
mod list;
mod path;
mod preconditions;
mod read;
#[cfg(test)]
mod store_tests;
mod stream;
#[cfg(test)]
mod tests;
mod watch;
mod write;

use axum::http::{HeaderName, header::ETAG};
use busbar_client::{KeyError, Reason, Version};
use busbar_views::keys::{mismatch_text, too_large_text};
use utoipa_axum::{router::OpenApiRouter, routes};

pub(crate) use self::{
    path::{from_base64, is_key_path},
    watch::LOADS_MAX,
};
use crate::{problem::Problem, state::Gateway};

pub(crate) fn router() -> OpenApiRouter<Gateway> {
    OpenApiRouter::new()
        .routes(routes!(read::get_value, write::put_value, write::delete_key))
        .routes(routes!(read::get_key, write::put_key))
        .routes(routes!(read::get_key_history))
        .routes(routes!(write::schedule))
        .routes(routes!(write::cancel))
        .routes(routes!(list::list_keys))
        .routes(routes!(watch::watch_keys))
        .routes(routes!(watch::watch_key))
        .routes(routes!(holder::get_holder))
        .routes(routes!(holder::watch_holder))
}

/// The response header that has a key's version.
pub(crate) fn entity_tag(version: Version) -> [(HeaderName, String); 1] {
    [(ETAG, format!("\"{version}\""))]
}

impl From<KeyError> for Problem {
    fn from(error: KeyError) -> Self {
        match error {
            KeyError::Mismatch { key, current } => Self::mismatch(mismatch_text(&key, current), current),
            KeyError::Failed(cause) => {
                let problem = Self::from(cause);
                let is_retryable = problem.is_retryable();
                let has_no_side_effects = true;
                problem.with_outcome(is_retryable, has_no_side_effects)
            }
            unknown @ KeyError::Unknown(_) => Self::new(Reason::OutcomeUnknown, unknown),
            undecodable @ KeyError::Decode { .. } => Self::new(Reason::FailedPrecondition, undecodable),
            KeyError::TooLarge { limit, .. } => Self::new(Reason::LimitReached, too_large_text(limit)),
            other => Self::new(Reason::Internal, other),
        }
    }
}
