//! The paths below `/v1/topics/{topic}/keys/{key}`, for a topic with a key index. A key's version is its entity tag.
//!
//! | module | job |
//! |---|---|
//! | `path` | the topic and the key in a request's address |
//! | `preconditions` | `If-Match` and `If-None-Match` (pure) |
//! | `read` | a key's value, record and history |
//! | `write` | `PUT` and `DELETE` |
//!
//! All `Keys` of a client share their calls to the brokers, so the concurrent requests of one caller do too.

mod path;
mod preconditions;
mod read;
#[cfg(test)]
mod tests;
mod write;

use axum::http::{HeaderName, header::ETAG};
use busbar_client::{KeyError, Reason, Version};
use busbar_views::keys::mismatch_text;
use utoipa_axum::{router::OpenApiRouter, routes};

pub(crate) use self::path::is_key_path;
use crate::{problem::Problem, state::Gateway};

pub(crate) fn router() -> OpenApiRouter<Gateway> {
    OpenApiRouter::new()
        .routes(routes!(read::get_value, write::put_value, write::delete_key))
        .routes(routes!(read::get_key, write::put_key))
        .routes(routes!(read::get_key_history))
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
            other => Self::new(Reason::Internal, other),
        }
    }
}
