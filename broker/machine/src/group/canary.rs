//! Canary versions: the members that name one version get a limited share of each topic's partitions.
//!
//! Those members are the *canary*. A *canary rollback* takes that share away after too many failed deliveries. The
//! policy stays as it is, unlike in a policy rollback. The members of all other versions are *stable*.
//!
//! ```text
//!   no canary ──SetCanary──▶ active ──RollBackCanary──▶ rolled back: no partitions
//!                              ▲──── SetCanary with another rule ────┘
//! ```
//! The shard's leader copies the rules from the policies, and decides on rollbacks. Both commands need feature level 3.
//!
//! Invariant: a rollback stays until the group's rule changes. A leader whose policies are older than those that the
//! shard has seen can't change a rule.

use std::ops::Range;

use busbar_proto::{MemberId, policy::Percent};
use bytes::BytesMut;

use super::command::NAME_BYTES_MAX;
use crate::{
    codec::{DecodeError, Reader, put_unsigned},
    field::Field,
};

/// Upper bound on a canary's encoded size, without its texts.
const CANARY_BYTES: usize = 64;

/// A policy's canary section.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct CanaryRule {
    /// The policy's name.
    pub policy: String,
    /// The policy's version.
    pub policy_version: u64,
    /// The version that the canary members name.
    pub version: String,
    /// The canary members' share of each topic's partitions.
    pub percent: Percent,
}

/// Why a canary has lost its share.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct CanaryRollback {
    /// When, in milliseconds since the Unix epoch.
    pub at_ms: i64,
    /// The recent deliveries to the canary members.
    pub deliveries: u64,
    /// How many of `deliveries` have failed.
    pub failures: u64,
    /// The failure rate that the policy allowed.
    pub limit: Percent,
}

/// A group's canary.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Canary {
    /// The rule in force.
    pub rule: CanaryRule,
    /// Set once the canary has lost its share.
    pub rollback: Option<CanaryRollback>,
}

impl Canary {
    /// How many of a topic's partitions the canary members get while the topic has stable subscribers too: the nearest
    /// number, but at least one, and all only at 100 % or if there is just one.
    pub fn share_of(&self, partitions: u32) -> u32 {
        let part = u64::from(self.rule.percent.per_million());
        let whole = u64::from(Percent::ALL.per_million());
        if part == 0 || self.rollback.is_some() {
            return 0;
        }
        let nearest = u32::try_from((u64::from(partitions) * part + whole / 2) / whole).unwrap_or(partitions);
        let most = if part < whole { partitions.saturating_sub(1) } else { partitions };
        let least = partitions.min(1);
        nearest.min(most).max(least)
    }

    pub(super) fn bytes(&self) -> usize {
        CANARY_BYTES + self.rule.policy.len() + self.rule.version.len()
    }
}

/// Divides a topic's partitions between its canary and its stable subscribers, which come with their versions. The
/// canary gets the first ones, so a partition stays on its side when the topic grows or members change.
pub(super) fn divide<'a>(
    canary: Option<&Canary>,
    partitions: u32,
    subscribers: impl Iterator<Item = (MemberId, &'a str)>,
) -> [(Range<u32>, Vec<MemberId>); 2] {
    let mut canaries = Vec::new();
    let mut stable = Vec::new();
    for (member, version) in subscribers {
        if canary.is_some_and(|canary| canary.rule.version == version) {
            canaries.push(member)
        } else {
            stable.push(member)
        }
    }

    let allowed = canary.map_or(0, |canary| canary.share_of(partitions));
    let share = if canaries.is_empty() || allowed == 0 {
        0
    } else if stable.is_empty() {
        // No other member would read the rest.
        partitions
    } else {
        allowed
    };
    [(0..share, canaries), (share..partitions, stable)]
}

pub(super) fn version(reader: &mut Reader<'_>) -> Result<String, DecodeError> {
    reader.text("version", busbar_proto::policy::Canary::VERSION_BYTES_MAX)
}

fn percent(reader: &mut Reader<'_>) -> Result<Percent, DecodeError> {
    let per_million: u32 = reader.narrow("percent")?;
    Percent::try_from(f64::from(per_million) / 10_000.0).map_err(|_| reader.invalid("percent", per_million))
}

impl Field for CanaryRule {
    fn put(&self, out: &mut BytesMut) {
        self.policy.put(out);
        self.policy_version.put(out);
        self.version.put(out);
        self.percent.put(out);
    }

    fn get(reader: &mut Reader<'_>, _: &'static str) -> Result<Self, DecodeError> {
        Ok(Self {
            policy: reader.text("policy", NAME_BYTES_MAX)?,
            policy_version: reader.unsigned("policy version")?,
            version: version(reader)?,
            percent: percent(reader)?,
        })
    }
}

primitives! {
    Percent: |value, out| put_unsigned(out, value.per_million().into()), |reader, _| percent(reader);
}
fields!(CanaryRollback { at_ms, deliveries, failures, limit });
fields!(Canary { rule, rollback });
