//! The name of a *replay topic*, which holds the dead letters of one topic that were replayed to one group.
//!
//! The group reads the replay topic beside its *origin*. A record keeps the number of its partition, so that the two
//! partitions, which are each other's *twins*, have the same keys.

use crate::{GroupName, Reason, Refusal, TopicName, limits};

const INFIX: &str = ".for-group.";
const SUFFIX: &str = ".replay";

/// The parts of a name such as `orders.for-group.billing.replay`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ReplayTopic<'a> {
    /// The topic that the records came from.
    pub origin: &'a str,
    /// The group that gets them.
    pub group: &'a str,
}

impl<'a> ReplayTopic<'a> {
    /// Splits a name; `None` if it is not that of a replay topic.
    pub fn of(name: &'a str) -> Option<Self> {
        let (origin, group) = name.strip_suffix(SUFFIX)?.rsplit_once(INFIX)?;
        (!origin.is_empty() && !group.is_empty()).then_some(Self { origin, group })
    }

    /// The origin, if `topic` is a replay topic of `group`.
    pub fn origin_for(topic: &'a str, group: &str) -> Option<&'a str> {
        Self::of(topic).filter(|replays| replays.group == group).map(|replays| replays.origin)
    }

    /// The topic's name.
    ///
    /// # Errors
    /// [`Reason::InvalidName`] if the name would be invalid, or would stand for another topic and group.
    pub fn name(self) -> Result<TopicName, Refusal> {
        let Self { origin, group } = self;
        let invalid = |cause: String| Refusal::new(Reason::InvalidName, cause);
        origin.parse::<TopicName>().map_err(|error| invalid(format!("a dead letter's topic: {error}")))?;
        group.parse::<GroupName>().map_err(|error| invalid(format!("a dead letter's group: {error}")))?;

        let name = format!("{origin}{INFIX}{group}{SUFFIX}");
        // Rights follow from the parts, so a name must never split in another place.
        if ReplayTopic::of(&name) != Some(self) {
            return Err(invalid(format!("group '{group}' can't get replays, because its name has '{INFIX}' in it")));
        }
        let most = limits::TOPIC_NAME_BYTES_MAX;
        name.parse().map_err(|_| invalid(format!("the name of the replay topic '{name}' would exceed {most} bytes")))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_name_stands_for_one_topic_and_one_group() {
        let replays = ReplayTopic { origin: "shop.orders", group: "billing.dlq" };
        let name = replays.name().expect("a valid name");
        assert_eq!(name.as_str(), "shop.orders.for-group.billing.dlq.replay");
        assert_eq!(ReplayTopic::of(name.as_str()), Some(replays));
        assert_eq!(ReplayTopic::origin_for(name.as_str(), "billing"), None);

        for ordinary in ["orders.replay", ".for-group.g.replay", "t.for-group..replay", "t.for-group.g.replay.dlq"] {
            assert_eq!(ReplayTopic::of(ordinary), None, "{ordinary}");
        }
        for group in ["a.for-group.b", "for-group.b", "a b", "", &"g".repeat(240)] {
            assert!(ReplayTopic { origin: "t", group }.name().is_err(), "{group}");
        }
    }
}
