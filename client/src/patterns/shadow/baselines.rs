//! *Baselines*: the older checkpoints that a shadow follower goes back to if a restore has lost copies. Pure.
//!
//! A shadow follower copies records from a source topic to a target topic, and writes checkpoints of its positions in
//! both to a journal topic. A restore from the bucket gives a topic a new id and may lose the newest records.
//!
//! The journal is compacted, so every record repeats the baselines. They are headers.

use super::checkpoint::Checkpoint;
use crate::{TopicLineage, consumer::ConsumedRecord, patterns::positions::Positions, record::Record};

const FIRST_HEADER: &str = "busbar-shadow-first";
const LATEST_HEADER: &str = "busbar-shadow-latest";

/// A copy names its source only by name. A baseline separates the copies of earlier topics with that name.
#[derive(Debug)]
pub(super) struct Baselines {
    /// Where the first follower of this source started. Earlier records were left out on purpose.
    first: Checkpoint,
    /// The first checkpoint under the source's latest id. Earlier copies may name offsets that a restore has reused.
    latest: Option<Checkpoint>,
}

impl Baselines {
    pub(super) fn new(first: Checkpoint) -> Self {
        Self { first, latest: None }
    }

    /// Reads the journal record that holds `saved`. The stored journals of releases before 0.5.0 have no baselines,
    /// and count as having started at offset 0.
    pub(super) fn read(record: &ConsumedRecord, saved: &Checkpoint) -> Self {
        let header = |name| record.header(name).and_then(|value| Checkpoint::parse(value));
        let first = header(FIRST_HEADER).unwrap_or_else(|| Checkpoint {
            source: Positions::start(saved.source.topic),
            target: Positions::start(saved.target.topic),
        });

        Self { first, latest: header(LATEST_HEADER) }
    }

    pub(super) fn add_to(&self, record: Record) -> Record {
        let record = record.header(FIRST_HEADER, self.first.to_string());
        match &self.latest {
            Some(latest) => record.header(LATEST_HEADER, latest.to_string()),
            None => record,
        }
    }

    /// Notes where a follower starts.
    pub(super) fn note_start(&mut self, start: &Checkpoint) {
        if self.latest.as_ref().is_none_or(|latest| latest.source.topic != start.source.topic) {
            self.latest = Some(start.clone());
        }
    }

    /// Goes back to the newest baseline that counts no copy which the restored `target` lacks.
    ///
    /// Continuing from the last checkpoint would skip the originals of the lost copies. The caller scans the target
    /// from the returned positions, and continues behind the newest copies that have survived. `exceed` tests whether
    /// positions lie beyond the restored records, and `carried_to` moves them back to the end of those records.
    pub(super) fn rewind(&mut self, target: &TopicLineage) -> Checkpoint {
        self.latest.take_if(|latest| latest.target.exceed(target));

        let baseline = self.latest.as_ref().unwrap_or(&self.first);
        Checkpoint { source: baseline.source.clone(), target: baseline.target.carried_to(target) }
    }
}

#[cfg(test)]
mod tests {
    use busbar_proto::TopicId;

    use super::*;

    const TARGET: u8 = 8;
    const RESTORED_TARGET: u8 = 9;

    fn id(byte: u8) -> TopicId {
        TopicId::from_bytes([byte; 16])
    }

    fn at(topic: u8, offset: u64) -> Positions {
        let mut positions = Positions::start(id(topic));
        positions.advance(0, offset);
        positions
    }

    /// Source 1 was followed from offset 5, and then restored as source 2.
    fn baselines() -> Baselines {
        let first = Checkpoint { source: at(1, 5), target: at(TARGET, 10) };
        let mut baselines = Baselines::new(first.clone());
        baselines.note_start(&first);
        baselines.note_start(&Checkpoint { source: at(2, 7), target: at(TARGET, 20) });
        baselines.note_start(&Checkpoint { source: at(2, 17), target: at(TARGET, 30) });
        baselines
    }

    #[test]
    fn a_rewind_goes_to_the_newest_baseline_without_lost_copies() {
        for (restored_end, source, scan_from) in [(25, at(2, 7), 20), (15, at(1, 5), 10), (3, at(1, 5), 3)] {
            let lineage = TopicLineage::new(id(RESTORED_TARGET), vec![(id(TARGET), vec![restored_end])]);
            assert_eq!(baselines().rewind(&lineage), Checkpoint { source, target: at(RESTORED_TARGET, scan_from) });
        }
    }

    #[test]
    fn the_stored_form_does_not_change() {
        let stored = Record::new("")
            .header("busbar-shadow-first", format!("1 {} 5 {} 10", id(1), id(TARGET)))
            .header("busbar-shadow-latest", format!("1 {} 7 {} 20", id(2), id(TARGET)));
        assert_eq!(baselines().add_to(Record::new("")).headers, stored.headers);
    }
}
