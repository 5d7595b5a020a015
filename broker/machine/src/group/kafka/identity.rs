//! The ids of Kafka members, and how a request finds its member.

use std::collections::BTreeSet;

use busbar_proto::MemberId;

use super::KafkaError;
use crate::group::indexed;

/// How a request names a member.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Identity {
    /// The member id. An operator who removes a static member leaves it empty.
    pub member_id: String,
    /// The `group.instance.id` of a static member.
    pub instance_id: Option<String>,
}

impl Identity {
    /// The member that this names. An instance id takes precedence, and its member must have the id.
    pub(super) fn find(&self, members: &Identities) -> Result<MemberId, KafkaError> {
        if self.instance_id.is_none() {
            return indexed::find(&members.member_ids, self.member_id.clone()).ok_or(KafkaError::UnknownMemberId);
        }
        let number = self.find_instance(members).ok_or(KafkaError::UnknownMemberId)?;
        let has_id = members.member_ids.contains(&(self.member_id.clone(), number));
        if has_id { Ok(number) } else { Err(KafkaError::FencedInstanceId) }
    }

    /// The member with this instance id, whatever its member id.
    pub(super) fn find_instance(&self, members: &Identities) -> Option<MemberId> {
        indexed::find(&members.instance_ids, self.instance_id.clone()?)
    }

    /// The member with this instance id or, failing that, with this member id.
    pub(super) fn find_any(&self, members: &Identities) -> Option<MemberId> {
        self.find_instance(members).or_else(|| indexed::find(&members.member_ids, self.member_id.clone()))
    }

    /// Like [`Self::find`], but an instance id alone is enough.
    pub(super) fn find_leaving(&self, members: &Identities) -> Result<MemberId, KafkaError> {
        if self.member_id.is_empty() {
            self.find_instance(members).ok_or(KafkaError::UnknownMemberId)
        } else {
            self.find(members)
        }
    }

    pub(super) fn bytes(&self) -> usize {
        self.member_id.len() + self.instance_id.as_ref().map_or(0, String::len)
    }
}

fields!(Identity { member_id, instance_id });

/// The numbers of a group's members, by their ids.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(super) struct Identities {
    member_ids: BTreeSet<(String, MemberId)>,
    instance_ids: BTreeSet<(String, MemberId)>,
}

impl Identities {
    pub(super) fn add(&mut self, number: MemberId, identity: &Identity) {
        self.member_ids.insert((identity.member_id.clone(), number));
        self.instance_ids.extend(identity.instance_id.clone().map(|id| (id, number)));
    }

    pub(super) fn remove(&mut self, number: MemberId, identity: &Identity) {
        self.member_ids.remove(&(identity.member_id.clone(), number));
        if let Some(id) = &identity.instance_id {
            self.instance_ids.remove(&(id.clone(), number));
        }
    }
}
