//! The sections for splits and shadows. A *split* diverts a share of a topic's records to a *target* topic, and a
//! *shadow* copies records to one.

use serde::{Deserialize, Serialize};

use super::{Percent, Policy, Scope};

/// Records that producers publish to another topic instead.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[non_exhaustive]
pub struct Split {
    /// The topic that gets them.
    pub topic: String,
    /// The share of keys, or of records without a key. With `when`, the share of those that match; default 100.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub percent: Option<Percent>,
    /// A filter on headers that selects the records.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub when: Option<String>,
}

/// Copies that producers also publish to another topic.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[non_exhaustive]
pub struct Shadow {
    /// The topic that gets them.
    pub topic: String,
    /// The share of records. Default 100.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub percent: Option<Percent>,
}

impl Split {
    /// A key's bucket, from 0 to 999,999: its XXH64 with seed 0, modulo 1,000,000. The hash is unrelated to the one
    /// that chooses a partition, so each side of a split uses all its partitions.
    pub fn bucket_of_key(key: &[u8]) -> u32 {
        (twox_hash::XxHash64::oneshot(0, key) % u64::from(Percent::ALL.per_million())) as u32
    }
}

impl Shadow {
    /// The header that marks a copy. Its value is the topic that the record was sent to.
    pub const HEADER: &str = "busbar-shadow";
}

impl Policy {
    /// Whether the split or the shadow writes to `topic`. Neither applies to the producers of such a topic.
    pub fn routes_to(&self, topic: &str) -> bool {
        self.split.iter().any(|split| split.topic == topic) || self.shadow.iter().any(|shadow| shadow.topic == topic)
    }

    /// Whether the policy has a shadow for some producers of `topic`.
    pub fn shadows(&self, topic: &str) -> bool {
        let is_selected = self.topics.is_empty() || self.topics.iter().any(|pattern| pattern.matches(topic));
        self.shadow.is_some() && is_selected && !self.routes_to(topic)
    }

    /// Whether the policy has a split for the producers of `scope`.
    pub fn splits(&self, scope: Scope<'_>) -> bool {
        !self.split.is_empty() && !self.routes_to(scope.topic) && scope.is_selected_by(self)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::partition_of_key;

    #[test]
    fn buckets_never_change() {
        assert_eq!(u64::from(Split::bucket_of_key(b"")), 0xef46_db37_51d8_e999 % 1_000_000);
        assert_eq!(u64::from(Split::bucket_of_key(b"abc")), 0x44bc_2cf5_ad77_0999 % 1_000_000);
    }

    #[test]
    fn a_fifth_of_the_buckets_has_a_fifth_of_the_keys_in_every_partition() {
        for prefix in ["", "key-", "customer/"] {
            let keys = (0..10_000).map(|number| format!("{prefix}{number}"));
            let mut by_partition = [0; 5];
            for key in keys.filter(|key| Split::bucket_of_key(key.as_bytes()) < 200_000) {
                by_partition[partition_of_key(key.as_bytes(), 5).get() as usize] += 1;
            }
            assert!((1800..=2200).contains(&by_partition.iter().sum()), "{prefix}: {by_partition:?}");
            assert!(by_partition.iter().all(|count| (320..=480).contains(count)), "{prefix}: {by_partition:?}");
        }
    }
}
