//! Canary versions: the members that name one version get a limited share of each topic's partitions.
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

use busbar_proto::{GroupName, MemberId, Reason, Refusal, policy::Percent};
use bytes::{BufMut as _, BytesMut};

use super::{Group, GroupShard, Outcome, command::NAME_BYTES_MAX, refusal};
use crate::codec::{DecodeError, Reader, put_bytes, put_signed, put_unsigned};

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
    /// Their share of each topic's partitions.
    pub percent: Percent,
}

/// Why a canary has lost its share.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct CanaryRollback {
    /// When, in milliseconds since the Unix epoch.
    pub at_ms: i64,
    /// The recent deliveries to its members.
    pub deliveries: u64,
    /// The failed ones among them.
    pub failures: u64,
    /// The failure rate that the policy allowed.
    pub limit: Percent,
}

/// A group's canary.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Canary {
    /// The rule in force.
    pub rule: CanaryRule,
    /// Set once it has lost its share.
    pub rollback: Option<CanaryRollback>,
}

impl Canary {
    /// How many of a topic's partitions the canary members get while it has other members too: the nearest number, but
    /// at least one, and all only at 100 % or if there is just one.
    pub fn share_of(&self, partitions: u32) -> u32 {
        let (part, whole) = (u64::from(self.rule.percent.per_million()), u64::from(Percent::ALL.per_million()));
        if part == 0 || self.rollback.is_some() {
            return 0;
        }
        let nearest = u32::try_from((u64::from(partitions) * part + whole / 2) / whole).unwrap_or(partitions);
        nearest.min(partitions.saturating_sub(u32::from(part < whole))).max(1).min(partitions)
    }

    pub(super) fn bytes(&self) -> usize {
        CANARY_BYTES + self.rule.policy.len() + self.rule.version.len()
    }
}

impl Group {
    /// Its canary, if a policy sets one.
    pub fn canary(&self) -> Option<&Canary> {
        self.canary.as_ref()
    }

    /// Whether a member names the canary's version.
    pub fn is_canary(&self, member: MemberId) -> bool {
        self.canary.as_ref().zip(self.members.get(&member)).is_some_and(|(c, member)| member.version == c.rule.version)
    }

    pub(super) fn set_canary(&mut self, canary: Option<Canary>) {
        self.bytes += canary.as_ref().map_or(0, Canary::bytes);
        self.bytes -= std::mem::replace(&mut self.canary, canary).as_ref().map_or(0, Canary::bytes);
    }

    /// Divides a topic's partitions between its canary and its stable subscribers. The canary gets the first ones, so a
    /// partition stays on its side when the topic grows or members change.
    pub(super) fn divide(&self, partitions: u32, subscribers: Vec<MemberId>) -> [(Range<u32>, Vec<MemberId>); 2] {
        let (canaries, stable): (Vec<_>, Vec<_>) = subscribers.into_iter().partition(|member| self.is_canary(*member));
        let share = match self.canary.as_ref().map_or(0, |canary| canary.share_of(partitions)) {
            _ if canaries.is_empty() => 0,
            share if share > 0 && stable.is_empty() => partitions,
            share => share,
        };
        [(0..share, canaries), (share..partitions, stable)]
    }
}

impl GroupShard {
    /// The revision of the policies that the last change of a canary rule came from; 0 if there was none.
    pub fn policies_revision(&self) -> u64 {
        self.policies_revision
    }

    pub(super) fn set_canary(
        &mut self,
        name: &GroupName,
        revision: u64,
        rule: Option<CanaryRule>,
    ) -> Result<Outcome, Refusal> {
        if revision < self.policies_revision.max(1) {
            return Err(refusal(Reason::NoLeader, format!("revision {revision} of the policies is outdated")));
        }
        if self.require(name)?.canary().map(|canary| &canary.rule) == rule.as_ref() {
            return Ok(Outcome::CanaryChanged(false));
        }
        let canary = rule.map(|rule| Canary { rule, rollback: None });
        self.check_capacity(canary.as_ref().map_or(0, Canary::bytes))?;
        self.policies_revision = revision;
        self.change(name, |group, _| group.set_canary(canary));
        self.rebalance(name);
        Ok(Outcome::CanaryChanged(true))
    }

    /// Does nothing if the rule has changed since the failures were counted, or if the canary is rolled back already.
    pub(super) fn roll_back_canary(&mut self, name: &GroupName, rule: &CanaryRule, why: CanaryRollback) -> Outcome {
        let canary = self.groups.get_mut(name).and_then(|group| group.canary.as_mut());
        let Some(canary) = canary.filter(|canary| canary.rule == *rule && canary.rollback.is_none()) else {
            return Outcome::CanaryChanged(false);
        };
        canary.rollback = Some(why);
        self.rebalance(name);
        Outcome::CanaryChanged(true)
    }

    /// Whether a checkpoint needs [`Self::put_canaries`]. Every canary has set the revision.
    pub(super) fn has_canary_state(&self) -> bool {
        let mut members = self.groups.values().flat_map(|group| group.members.values());
        self.policies_revision > 0 || members.any(|member| !member.version.is_empty())
    }

    /// The end of a checkpoint: `revision`, and for each group `[ member's version ] rule?(1) [ rule rollback?(1)
    /// [ rollback ] ]`.
    pub(super) fn put_canaries(&self, out: &mut BytesMut) {
        put_unsigned(out, self.policies_revision);
        for group in self.groups.values() {
            group.members.values().for_each(|member| put_bytes(out, member.version.as_bytes()));
            out.put_u8(u8::from(group.canary.is_some()));
            if let Some(Canary { rule, rollback }) = &group.canary {
                put_rule(out, rule);
                out.put_u8(u8::from(rollback.is_some()));
                rollback.iter().for_each(|rollback| put_rollback(out, rollback));
            }
        }
    }

    pub(super) fn read_canaries(&mut self, reader: &mut Reader<'_>) -> Result<(), DecodeError> {
        self.policies_revision = reader.unsigned("policies revision")?;
        for group in self.groups.values_mut() {
            self.bytes -= group.bytes;
            for member in group.members.values_mut() {
                member.version = version(reader)?;
                group.bytes += member.version.len();
            }
            if reader.flag("canary")? {
                let rule = rule(reader)?;
                let rollback = reader.flag("rolled back")?.then(|| rollback(reader)).transpose()?;
                group.set_canary(Some(Canary { rule, rollback }));
            }
            self.bytes += group.bytes;
            if group.canary.is_some() && self.policies_revision == 0 {
                return Err(reader.invalid("policies revision", 0));
            }
        }
        Ok(())
    }
}

pub(super) fn version(reader: &mut Reader<'_>) -> Result<String, DecodeError> {
    reader.text("version", busbar_proto::policy::Canary::VERSION_BYTES_MAX)
}

fn percent(reader: &mut Reader<'_>) -> Result<Percent, DecodeError> {
    let per_million: u32 = reader.narrow("percent")?;
    Percent::try_from(f64::from(per_million) / 10_000.0).map_err(|_| reader.invalid("percent", per_million))
}

pub(super) fn put_rule(out: &mut BytesMut, CanaryRule { policy, policy_version, version, percent }: &CanaryRule) {
    put_bytes(out, policy.as_bytes());
    put_unsigned(out, *policy_version);
    put_bytes(out, version.as_bytes());
    put_unsigned(out, percent.per_million().into());
}

pub(super) fn rule(reader: &mut Reader<'_>) -> Result<CanaryRule, DecodeError> {
    Ok(CanaryRule {
        policy: reader.text("policy", NAME_BYTES_MAX)?,
        policy_version: reader.unsigned("policy version")?,
        version: version(reader)?,
        percent: percent(reader)?,
    })
}

pub(super) fn put_rollback(out: &mut BytesMut, CanaryRollback { at_ms, deliveries, failures, limit }: &CanaryRollback) {
    put_signed(out, *at_ms);
    put_unsigned(out, *deliveries);
    put_unsigned(out, *failures);
    put_unsigned(out, limit.per_million().into());
}

pub(super) fn rollback(reader: &mut Reader<'_>) -> Result<CanaryRollback, DecodeError> {
    Ok(CanaryRollback {
        at_ms: reader.signed("time")?,
        deliveries: reader.unsigned("deliveries")?,
        failures: reader.unsigned("failures")?,
        limit: percent(reader)?,
    })
}
