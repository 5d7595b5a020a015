//! Overwrites a part of a queue's stored state, so that an erased record leaves no quote there. Needs feature level 15.
//!
//! The state is opaque to the shard, so the proposer computes the new bytes. The change reaches every copy of the
//! state: the commit, the passes, and the hidden offsets of a topic in the trash.
//!
//! Invariant: a state keeps its length and its claim, so the partition's leader goes on undisturbed.

use busbar_proto::{GroupName, Offset};
use bytes::Bytes;
use sha2::{Digest as _, Sha256};

use super::{Committed, Group, GroupShard, PartitionKey, Pass};

/// New bytes for each of a partition's states that begins with the expected ones. A leader may have appended since.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct StateOverwrite {
    group: GroupName,
    key: PartitionKey,
    /// The SHA-256 of the old bytes, which have the length of the new ones.
    expected: Bytes,
    bytes: Bytes,
}

fields!(StateOverwrite { group, key, expected, bytes });

impl StateOverwrite {
    /// Replaces `old` with `new`, which has the same length.
    pub fn new(group: GroupName, key: PartitionKey, old: &[u8], new: Bytes) -> Self {
        Self { group, key, expected: Bytes::copy_from_slice(&Sha256::digest(old)), bytes: new }
    }

    /// The queue, which may be a consumer group by now.
    pub fn group(&self) -> &GroupName {
        &self.group
    }

    pub(super) fn apply(&self, shard: &mut GroupShard) {
        shard.change(&self.group, |group, _| {
            if let Some(position) = group.partitions.get_mut(&self.key) {
                self.apply_to(&mut position.committed, &mut position.passes);
            }
            if let Some(hidden) = group.hidden.get_mut(&self.key.topic).and_then(|it| it.offsets.get_mut(&self.key)) {
                self.apply_to(&mut hidden.committed, &mut hidden.passes);
            }
        });
    }

    fn apply_to(&self, committed: &mut Option<Committed>, passes: &mut [Pass]) {
        let of_passes = passes.iter_mut().flat_map(|pass| std::iter::once(&mut pass.start).chain(&mut pass.end));
        for state in of_passes.map(|(_, state)| state).chain(committed.iter_mut().map(|it| &mut it.state)) {
            if let Some((old, appended)) = state.split_at_checked(self.bytes.len())
                && Sha256::digest(old)[..] == self.expected[..]
            {
                *state = [&self.bytes[..], appended].concat().into();
            }
        }
    }
}

impl Group {
    /// Every state that a [`StateOverwrite`] reaches, with its partition and its committed offset.
    pub fn stored_states(&self) -> impl Iterator<Item = (PartitionKey, Offset, &Bytes)> {
        let shown = self.partitions.iter().map(|(key, it)| (*key, &it.committed, &it.passes));
        let hidden = self.hidden.values().flat_map(|it| &it.offsets).map(|(key, it)| (*key, &it.committed, &it.passes));
        shown.chain(hidden).flat_map(|(key, committed, passes)| {
            let of_passes = passes.iter().flat_map(|pass| std::iter::once(&pass.start).chain(&pass.end));
            let states = of_passes.map(|(offset, state)| (*offset, state));
            let states = states.chain(committed.iter().map(|it| (it.offset, &it.state)));
            states.map(move |(offset, state)| (key, offset, state))
        })
    }
}
