//! Continues the source's open erasures in the restored topics, because its objects may still have the records.
//! A closed erasure has left nothing in the bucket.
//!
//! Invariant: no rule reaches beyond the pinned ends, where new records will be.

use std::collections::{BTreeMap, BTreeSet};

use busbar_machine::{
    catalog::{Command, Erasure, ErasureCommand, ErasurePiece, Erasures, Target},
    partition::erasure::{PartitionRule, Salt},
};
use busbar_proto::{Offset, PartitionId, TopicId};

use super::topics::PlannedTopic;

/// The commands that give `topics` the source's open erasures and broken histories. Each can be repeated.
pub(super) fn commands(source: &Erasures, topics: &[PlannedTopic]) -> Vec<Command> {
    let mut commands = Vec::new();
    let mut add = |salt: Salt, topic: TopicId, is_quiet: bool, now_ms: i64, piece: ErasurePiece| {
        let command = |piece| Command::Erasure(ErasureCommand::Add { salt, topic, is_quiet, now_ms, piece });
        commands.extend(piece.split().into_iter().map(command));
    };

    for topic in topics {
        let broken = topic.source.and_then(|id| source.broken_histories(id)).into_iter().flatten();
        let restored: BTreeSet<_> =
            broken.filter(|(partition, offset)| *offset < topic.end_of(*partition)).copied().collect();
        if !restored.is_empty() {
            // Such a piece creates no erasure, so its salt and time are not used.
            let piece = ErasurePiece { broken_histories: [(topic.id, restored)].into(), ..ErasurePiece::default() };
            add(Salt(*topic.id.as_bytes()), topic.id, false, 0, piece);
        }
    }

    for erasure in source.iter().filter(|erasure| erasure.is_open()) {
        let piece = restored_piece(erasure, topics);
        let named = topics.iter().find(|topic| topic.source == Some(erasure.topic)).map(|topic| topic.id);
        // The tags need their salt. In an undelete, the salt also makes the topics part of the source's own erasure.
        if let Some(&first) = piece.targets.keys().next() {
            add(erasure.salt, named.unwrap_or(first), erasure.is_quiet, erasure.requested_ms, piece);
        }
    }
    commands
}

/// What an erasure removes from the restored records.
fn restored_piece(erasure: &Erasure, topics: &[PlannedTopic]) -> ErasurePiece {
    let keys = BTreeSet::clone(&erasure.keys);
    let mut piece = ErasurePiece { keys, tombstones: erasure.tombstones, ..ErasurePiece::default() };
    for topic in topics {
        let Some(source) = topic.source else { continue };
        let rules = erasure.targets.get(&source).into_iter().flatten();
        let rules = rules.map(|(partition, rule)| (*partition, cut(rule, topic.end_of(*partition))));
        let target: Target = rules.filter(|(_, rule)| rule.end() > Offset::ZERO).collect();
        if !target.is_empty() {
            piece.targets.insert(topic.id, target);
        }

        if let Some(searched) = erasure.searched.get(&source) {
            let restored = |(partition, end): (&PartitionId, &Offset)| (*partition, topic.end_of(*partition).min(*end));
            piece.searched.insert(topic.id, searched.iter().map(restored).collect());
        }
    }
    piece
}

/// The part of a rule below `end`. If an erased record becomes its key's last, the older values go too: the restore
/// lacks the key's tombstone, and has no key to write another.
fn cut(rule: &PartitionRule, end: Offset) -> PartitionRule {
    let offsets = rule.offsets.iter().filter(|(from, _)| *from < end).map(|&(from, to)| (from, to.min(end))).collect();
    let mut superseded: BTreeMap<_, _> = rule.superseded.iter().map(|(tag, below)| (*tag, end.min(*below))).collect();
    for (erased, _, tag) in rule.successors.iter().filter(|(erased, next, _)| *erased < end && end <= *next) {
        let below = superseded.entry(*tag).or_default();
        *below = erased.advance(1).max(*below);
    }
    let successors = rule.successors.iter().filter(|(_, next, _)| *next < end).copied().collect();
    PartitionRule { offsets, keys_below: rule.keys_below.min(end), superseded, successors }
}

#[cfg(test)]
mod tests {
    use busbar_machine::partition::erasure::KeyTag;

    use super::*;

    #[test]
    fn older_values_go_only_if_the_erased_record_would_be_its_keys_last() {
        let at = Offset::new;
        let tag = KeyTag::from_bytes([1; 16]);
        let successors = [(at(3), at(6), tag)].into();
        let rule = PartitionRule { offsets: vec![(at(3), at(4))], successors, ..PartitionRule::default() };
        for (end, want) in [(3, None), (4, Some(at(4))), (6, Some(at(4))), (7, None)] {
            assert_eq!(cut(&rule, at(end)).superseded.get(&tag).copied(), want, "{end}");
        }
    }
}
