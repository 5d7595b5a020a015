//! Where a replay sends each dead letter: to the group that gave the record up, or to a topic.

use busbar_proto::{Refusal, derived::ReplayTopic};
use bytes::Bytes;

use super::{DeadLetterError, DeadLetterMetadata, DeadLetterReader, record::Origin};
use crate::error::ClientError;

/// The options of [`DeadLetters::replay_to_group`](crate::DeadLetters::replay_to_group).
///
/// ```no_run
/// # async fn example(dead: busbar_client::DeadLetters) -> Result<(), busbar_client::DeadLetterError> {
/// use busbar_client::{DeadLetterFilter, GroupReplay};
///
/// let letter = DeadLetterFilter::pending().in_partition(0).at_offset(7);
/// dead.replay_to_group(letter, GroupReplay::default().value("7.25")).await?;
/// # Ok(()) }
/// ```
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct GroupReplay {
    value: Option<Bytes>,
    trusted: Option<String>,
}

impl GroupReplay {
    /// Corrects the record's value. The filter must select no more than one dead letter.
    #[must_use]
    pub fn value(mut self, value: impl Into<Bytes>) -> Self {
        self.value = Some(value.into());
        self
    }

    /// Replays the dead letters from this topic even if they are [unverified](crate::ReplayReport::unverified).
    #[must_use]
    pub fn trust(mut self, topic: impl Into<String>) -> Self {
        self.trusted = Some(topic.into());
        self
    }
}

#[derive(Debug)]
pub(super) enum Target {
    /// The replay topic of each dead letter's topic and group.
    Group(GroupReplay),
    /// Each dead letter's original topic.
    Origin,
    Topic(String),
}

impl Target {
    pub(super) fn topic_or_group(to: Option<String>) -> Self {
        to.map_or_else(|| Self::Group(GroupReplay::default()), Self::Topic)
    }

    /// The topic that a dead letter is published to. Fails if the group can't have a replay topic.
    pub(super) fn topic_for(&self, letter: &DeadLetterMetadata) -> Result<String, Refusal> {
        match self {
            Self::Group(_) => Ok(ReplayTopic { origin: &letter.topic, group: &letter.group }.name()?.to_string()),
            Self::Origin => Ok(letter.topic.clone()),
            Self::Topic(topic) => Ok(topic.clone()),
        }
    }

    /// Whether the caller has named `topic` or its origin, so that no forged record has chosen where records go.
    pub(super) fn names(&self, topic: &str) -> bool {
        match self {
            Self::Group(options) => options.trusted.as_deref() == Some(origin_of(topic)),
            Self::Origin => false,
            Self::Topic(named) => named == topic,
        }
    }

    /// The topic that the caller has named, unless it is the dead letter's origin, `topic`, or a replay topic of that.
    pub(super) fn foreign_topic(&self, topic: &str, origin: Origin) -> Option<&str> {
        let Self::Topic(named) = self else { return None };
        (origin.is_deleted() || origin_of(named) != topic).then_some(named.as_str())
    }

    /// Whether a dead letter goes back to readers of its origin, `topic`.
    pub(super) fn returns_to(&self, topic: &str, origin: Origin) -> bool {
        !origin.is_deleted() && self.foreign_topic(topic, origin).is_none()
    }

    /// Whether every reader of a topic gets the records, and not one group alone.
    pub(super) fn reaches_all_groups(&self) -> bool {
        match self {
            Self::Group(_) => false,
            Self::Origin => true,
            Self::Topic(named) => ReplayTopic::of(named).is_none(),
        }
    }

    pub(super) fn corrected_value(&self) -> Option<&Bytes> {
        if let Self::Group(options) = self { options.value.as_ref() } else { None }
    }
}

/// The origin of a replay topic. Any other topic is its own origin.
pub(super) fn origin_of(topic: &str) -> &str {
    ReplayTopic::of(topic).map_or(topic, |replays| replays.origin)
}

/// Refuses to give several records the same corrected value. Returns the position of the only one.
pub(super) async fn only_letter(mut letters: DeadLetterReader) -> Result<Option<(u32, u64)>, DeadLetterError> {
    let Some(first) = letters.next().await? else { return Ok(None) };
    let Some(second) = letters.next().await? else { return Ok(Some((first.partition(), first.offset()))) };

    let found = format!("given for both {} and {}", first.location(), second.location());
    let rule = "select a single dead letter, by its partition and offset";
    Err(ClientError::InvalidOption { option: "value", found, rule }.into())
}
