//! The derived names that only access control needs. [`busbar_proto::derived`] has the others.
//!
//! | name | used for |
//! |---|---|
//! | producer `RELAY.T` | an outbox relay that publishes to `T` |
//! | producer `RELAY.` | the outbox relay of that name that started last |

use std::fmt::Write as _;

use busbar_proto::derived::{self, ReplayProducer, TAG_BYTES};
use serde::{Deserialize, Serialize};
use sha2::{Digest as _, Sha256};

/// Stands for a principal where its name would not fit: the first half of the name's SHA-256, in hexadecimal.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(transparent)]
pub struct PrincipalTag(String);

impl PrincipalTag {
    /// The tag of a principal.
    pub fn of(principal: &str) -> Self {
        let mut text = String::with_capacity(2 * TAG_BYTES);
        for byte in &Sha256::digest(principal)[..TAG_BYTES] {
            let _ = write!(text, "{byte:02x}"); // writing to a `String` can't fail
        }
        Self(text)
    }

    /// The suffix that turns a request topic's name into that of the principal's reply topic.
    pub fn reply_suffix(&self) -> String {
        derived::replies_of("", Some(&self.0))
    }

    /// The tag as text.
    pub fn as_str(&self) -> &str {
        &self.0
    }
}

/// Whether a producer name is one that dead-letter replays use.
pub fn is_replay_producer(name: &str) -> bool {
    ReplayProducer::of(name).is_some()
}

/// The topic that an outbox relay with this producer name publishes to. A relay's own name has no dot.
pub(super) fn relay_topic(name: &str) -> Option<&str> {
    name.split_once('.').filter(|_| !is_replay_producer(name)).map(|(_, topic)| topic)
}
