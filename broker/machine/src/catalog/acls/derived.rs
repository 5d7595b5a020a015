//! The names that the client's patterns derive from a topic's name. Rights on them follow from the rights on that topic.
//!
//! | name | used for |
//! |---|---|
//! | topic `T.dlq` | the dead letters of `T` |
//! | topic `T.dlq.replays` | the journal of their replays |
//! | topic `T.for-group.G.replay` | the dead letters of `T` that were replayed to the group `G` alone |
//! | topic `T.replies.TAG` | the replies to one principal's requests on `T` |
//! | producer `dlq-replay.D` | the writer of the journal of the dead-letter topic `D` |
//! | producer `dlq-letters.N.D.T` | the replay of `D`, whose name has `N` bytes, to `T` |
//! | producer `RELAY.T` | an outbox relay that publishes to `T` |
//! | producer `RELAY.` | the outbox relay of that name that started last |

use std::fmt::Write as _;

use busbar_proto::replay_topic::ReplayTopic;
use serde::{Deserialize, Serialize};
use sha2::{Digest as _, Sha256};

const DEAD_LETTERS_SUFFIX: &str = ".dlq";
const JOURNAL_SUFFIX: &str = ".replays";
const REPLIES_INFIX: &str = ".replies.";
const TAG_BYTES: usize = 16;
/// A longer name is not classified. A decision recurses once for each suffix, and a request may name any text. This is
/// above a topic's limit, so that a valid name with a suffix too many is refused for its length and not denied.
const NAME_BYTES_MAX: usize = 2 * busbar_proto::limits::TOPIC_NAME_BYTES_MAX;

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
        format!("{REPLIES_INFIX}{}", self.0)
    }

    /// The tag as text.
    pub fn as_str(&self) -> &str {
        &self.0
    }
}

/// A topic whose name is derived from that of its `origin`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum DerivedTopic<'a> {
    /// Dead letters.
    DeadLetters {
        /// The topic whose records they are.
        origin: &'a str,
    },
    /// A replay journal.
    Journal {
        /// The dead-letter topic.
        origin: &'a str,
    },
    /// The dead letters that were replayed to one group.
    Replays {
        /// The topic whose records they are.
        origin: &'a str,
        /// The group that gets them.
        group: &'a str,
    },
    /// One principal's replies.
    Replies {
        /// The request topic.
        origin: &'a str,
        /// The principal's tag.
        tag: &'a str,
    },
}

impl<'a> DerivedTopic<'a> {
    /// Classifies a topic's name; `None` for an ordinary topic.
    pub fn of(name: &'a str) -> Option<Self> {
        if name.len() > NAME_BYTES_MAX {
            return None;
        }

        let is_tag = |tag: &str| {
            tag.len() == 2 * TAG_BYTES && tag.bytes().all(|digit| matches!(digit, b'0'..=b'9' | b'a'..=b'f'))
        };
        let derived = if let Some(origin) = name.strip_suffix(DEAD_LETTERS_SUFFIX) {
            Self::DeadLetters { origin }
        } else if let Some(origin) = name.strip_suffix(JOURNAL_SUFFIX) {
            // Only a dead-letter topic has a journal.
            if !origin.ends_with(DEAD_LETTERS_SUFFIX) {
                return None;
            }
            Self::Journal { origin }
        } else if let Some(ReplayTopic { origin, group }) = ReplayTopic::of(name) {
            Self::Replays { origin, group }
        } else {
            let (origin, tag) = name.rsplit_once(REPLIES_INFIX).filter(|(_, tag)| is_tag(tag))?;
            Self::Replies { origin, tag }
        };
        (!derived.origin().is_empty()).then_some(derived)
    }

    /// The name of a topic's default dead-letter topic.
    pub fn dead_letters_of(topic: &str) -> String {
        format!("{topic}{DEAD_LETTERS_SUFFIX}")
    }

    /// The name of a dead-letter topic's replay journal.
    pub fn journal_of(dead_letters: &str) -> String {
        format!("{dead_letters}{JOURNAL_SUFFIX}")
    }

    /// The topic from whose name this one's is derived.
    pub fn origin(self) -> &'a str {
        match self {
            Self::DeadLetters { origin }
            | Self::Journal { origin }
            | Self::Replays { origin, .. }
            | Self::Replies { origin, .. } => origin,
        }
    }

    /// The number of derivations that lead from an ordinary topic to this one.
    pub(super) fn depth(self) -> usize {
        std::iter::successors(Some(self), |derived| Self::of(derived.origin())).count()
    }
}

/// What a producer of a dead-letter replay works on.
pub(super) struct ReplayProducer<'a> {
    pub(super) dead_letters: &'a str,
    /// The topic that it replays to; `None` for the writer of the journal.
    pub(super) target: Option<&'a str>,
}

impl<'a> ReplayProducer<'a> {
    pub(super) fn of(name: &'a str) -> Option<Self> {
        if let Some(dead_letters) = name.strip_prefix("dlq-replay.") {
            return Some(Self { dead_letters, target: None });
        }
        let (digits, topics) = name.strip_prefix("dlq-letters.")?.split_once('.')?;
        // One spelling for each pair of topics, or the right would cover any number of names.
        let length = digits.parse::<usize>().ok().filter(|length| length.to_string() == digits)?;
        let (dead_letters, target) = topics.split_at_checked(length)?;
        Some(Self { dead_letters, target: Some(target.strip_prefix('.')?) })
    }

    pub(super) fn journal(&self) -> String {
        DerivedTopic::journal_of(self.dead_letters)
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
