//! A follower's progress, as one record of its journal.
//!
//! ```text
//!   1 5f0c..e1 17,0,25 9a41..07 4,3      the version; the source's id and positions; the target's id and positions
//! ```

use std::fmt;

use busbar_proto::TopicId;

use crate::TopicLineage;

const VERSION: &str = "1";

#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Checkpoint {
    /// All earlier records are copied or left out.
    pub(super) source: Positions,
    /// All later copies are stored from here on.
    pub(super) target: Positions,
}

/// An offset in each partition of a topic. Those that are not listed have 0.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Positions {
    pub(super) topic: TopicId,
    offsets: Vec<u64>,
}

impl Checkpoint {
    pub(super) fn parse(value: &[u8]) -> Option<Self> {
        let fields: Vec<&str> = std::str::from_utf8(value).ok()?.splitn(5, ' ').collect();
        let [VERSION, source, read, target, written] = fields[..] else { return None };
        Some(Self { source: Positions::parse(source, read)?, target: Positions::parse(target, written)? })
    }
}

impl fmt::Display for Checkpoint {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{VERSION}")?;
        for Positions { topic, offsets } in [&self.source, &self.target] {
            write!(f, " {topic} {}", offsets.iter().map(u64::to_string).collect::<Vec<_>>().join(","))?;
        }
        Ok(())
    }
}

impl Positions {
    pub(super) fn start(topic: TopicId) -> Self {
        Self { topic, offsets: vec![0] }
    }

    pub(super) fn get(&self, partition: u32) -> u64 {
        self.offsets.get(partition as usize).copied().unwrap_or(0)
    }

    /// Moves to `offset`, unless the position is beyond it.
    pub(super) fn advance(&mut self, partition: u32, offset: u64) {
        let at = partition as usize;
        self.offsets.resize(self.offsets.len().max(at + 1), 0);
        self.offsets[at] = self.offsets[at].max(offset);
    }

    /// The partitions that are beyond 0, with their positions.
    pub(super) fn started(&self) -> impl Iterator<Item = (u32, u64)> {
        (0..).zip(self.offsets.iter().copied()).filter(|&(_, offset)| offset > 0)
    }

    /// The same positions under the topic's current id. A position among records that a restore has lost moves back.
    pub(super) fn carried_to(&self, lineage: &TopicLineage) -> Self {
        let carry = |(partition, &offset): (u32, &u64)| offset.min(lineage.shared_end(self.topic, partition));
        Self { topic: lineage.id(), offsets: (0..).zip(&self.offsets).map(carry).collect() }
    }

    /// Whether a restore has lost records before these positions.
    pub(super) fn exceed(&self, lineage: &TopicLineage) -> bool {
        self.carried_to(lineage).offsets != self.offsets
    }

    fn parse(topic: &str, offsets: &str) -> Option<Self> {
        let offsets = offsets.split(',').map(|offset| offset.parse().ok()).collect::<Option<_>>()?;
        Some(Self { topic: topic.parse().ok()?, offsets })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_stored_form_does_not_change() {
        let [mut source, target] = [1, 2].map(|byte| Positions::start(TopicId::from_bytes([byte; 16])));
        for (partition, offset) in [(2, 25), (0, 17), (2, 3)] {
            source.advance(partition, offset);
        }
        let checkpoint = Checkpoint { source, target };
        let stored = "1 01010101010101010101010101010101 17,0,25 02020202020202020202020202020202 0";
        assert_eq!(checkpoint.to_string(), stored);
        assert_eq!(Checkpoint::parse(stored.as_bytes()), Some(checkpoint));
        for other in [String::new(), format!("2{stored}"), format!("{stored} 1"), format!("{stored},")] {
            assert_eq!(Checkpoint::parse(other.as_bytes()), None, "{other}");
        }
    }
}
