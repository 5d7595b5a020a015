//! The pause of a consumer group.
//!
//! `busbar group pause` stores a policy of its own, so the group's other policies keep their versions.

use std::sync::Arc;

use twox_hash::XxHash64;

use super::{ActivePolicy, Policy, PolicySet, limits::NAME_BYTES_MAX};
use crate::{NamePattern, TopicName};

impl Policy {
    /// The policy that pauses exactly `group`, and sets nothing else. `None` if no selector can name the group, for
    /// example because the name has a `*`.
    pub fn group_pause(group: &str) -> Option<Self> {
        let selector = group.parse::<NamePattern>().ok().filter(|pattern| pattern.prefix().is_none())?;

        // A group's name can be longer than a policy's, and Kafka clients may use any character.
        let mut name = format!("pause.{group}");
        if name.len() > NAME_BYTES_MAX || name.parse::<TopicName>().is_err() {
            name = format!("pause-{:016x}", XxHash64::oneshot(0, group.as_bytes()));
        }
        Some(Self { name, groups: vec![selector], paused: true, ..Self::default() })
    }

    /// Whether this policy is one that [`Self::group_pause`] returns, with or without an end.
    pub fn is_group_pause(&self) -> bool {
        let pause = self.groups.first().and_then(|group| Self::group_pause(group.as_str()));
        pause.is_some_and(|pause| Self { paused_until_ms: self.paused_until_ms, ..pause } == *self)
    }

    /// Whether this policy pauses `group`.
    pub fn pauses(&self, group: &str) -> bool {
        self.paused && self.groups.iter().any(|pattern| pattern.matches(group))
    }
}

impl PolicySet {
    /// The first of the policies that pause `group`.
    pub fn pause_of(&self, group: &str) -> Option<&Arc<ActivePolicy>> {
        self.policies().iter().find(|active| active.policy.pauses(group))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_pause_has_the_key_paused() {
        let pause = Policy::group_pause("billing").expect("a policy");
        assert_eq!(pause.to_json(), r#"{"name":"pause.billing","groups":["billing"],"paused":true}"#);
        assert_eq!(Policy { paused: false, ..pause }.to_json(), r#"{"name":"pause.billing","groups":["billing"]}"#);
    }

    #[test]
    fn a_pause_with_an_end_is_still_the_groups_pause() {
        let pause = Policy { paused_until_ms: Some(7), ..Policy::group_pause("g").expect("a policy") };
        assert_eq!(pause.to_json(), r#"{"name":"pause.g","groups":["g"],"paused":true,"paused_until_ms":7}"#);
        assert!(pause.is_group_pause());
    }

    #[test]
    fn a_pause_selects_only_its_group_and_has_a_valid_name() {
        for group in ["g", "team: jobs", &"g".repeat(200)] {
            let pause = Policy::group_pause(group).expect("a policy");
            assert!(pause.pauses(group));
            assert!(!pause.pauses(&format!("{group}2")));
            assert!(pause.is_group_pause());
            assert!(pause.name.len() <= NAME_BYTES_MAX);
            assert!(pause.name.parse::<TopicName>().is_ok());
        }
        assert_eq!(Policy::group_pause("g*"), None);
    }
}
