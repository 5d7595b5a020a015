//! Tells from a record's headers whether it is a copy of given records.
//!
//! | copy | its headers name |
//! |---|---|
//! | dead letter | the original, by the topic's id or else its name. A letter of a letter names both. |
//! | replay | each dead letter that it has been, by the topic's id, or by its name if the replay has no id |
//! | replay to one group | also the original's offset, in the twin partition |
//! | shadow copy | the original, by the topic's name |
//!
//! Invariant: a name counts only where it can't mean an earlier topic of that name. `topic copy` gives each record an
//! origin and keeps the older headers, and the copy may then take its source's name.

use std::collections::BTreeMap;

use busbar_delivery::{
    dead_letter::{ORIGINAL_HEADER, REPLAYED_HEADER, REPLAYED_ID_HEADER, TOPIC_HEADER, TOPIC_ID_HEADER},
    key_expiry::ORIGIN_HEADER,
};
use busbar_machine::catalog::{Catalog, Role};
use busbar_peer::ErasureSource;
use busbar_proto::{Offset, PartitionId, TopicId};
use bytes::Bytes;

use super::{
    calls::{Selection, ranges_of, selection_of},
    family::names_of,
};

/// The records whose copies are wanted, by topic.
pub(super) type Sources = BTreeMap<TopicId, Selection>;

/// Describes `sources` for a search in the topic `searched`.
pub(super) fn describe(catalog: &Catalog, sources: &Sources, searched: TopicId) -> Vec<ErasureSource> {
    let links = catalog.topics().ownership().links_of(searched);
    let mut described = Vec::new();
    for (&id, selection) in sources {
        let has_link = |role: Role| links.iter().any(|link| link.owner == Some(id) && link.role == role);
        described.push(ErasureSource {
            topic_id: Bytes::copy_from_slice(id.as_bytes()),
            names: catalog.topics().stored_by_id(id).into_iter().flat_map(names_of).map(str::to_owned).collect(),
            ranges: ranges_of(selection),
            has_twins: has_link(Role::Replays),
            has_shadows: has_link(Role::Shadow),
        });

        // A dead letter from before a restore has the id that the topic had then.
        for ancestor in catalog.ancestors(id) {
            let mut ranges = ranges_of(selection);
            for range in &mut ranges {
                let shared_end = ancestor.ends.get(&PartitionId::new(range.partition)).copied().unwrap_or_default();
                range.end = range.end.min(shared_end.get());
            }
            let topic_id = Bytes::copy_from_slice(ancestor.id.as_bytes());
            described.push(ErasureSource { topic_id, ranges, ..ErasureSource::default() });
        }
    }
    described
}

/// What a leader compares records with.
pub(super) struct Originals(Vec<Source>);

struct Source {
    id: Option<TopicId>,
    names: Vec<String>,
    offsets: Selection,
    has_twins: bool,
    has_shadows: bool,
}

/// One set of a dead letter's metadata.
#[derive(Default)]
struct Letter<'a> {
    topic: &'a str,
    topic_id: Option<TopicId>,
    partition: Option<u32>,
    offset: Option<u64>,
    /// Set if the letter has a whole batch.
    records: Option<u64>,
}

impl<'a> Letter<'a> {
    /// Takes one header. The topic's name begins a new set.
    fn read(&mut self, name: &str, text: &'a str) {
        match name {
            TOPIC_HEADER => *self = Self { topic: text, ..Self::default() },
            TOPIC_ID_HEADER => self.topic_id = text.parse().ok(),
            "busbar-dlq-partition" => self.partition = text.parse().ok(),
            "busbar-dlq-offset" => self.offset = text.parse().ok(),
            "busbar-dlq-batch-records" => self.records = text.parse().ok(),
            _ => {}
        }
    }
}

impl Originals {
    pub(super) fn new(sources: &[ErasureSource]) -> Self {
        let decode = |source: &ErasureSource| Source {
            id: TopicId::from_slice(&source.topic_id),
            names: source.names.clone(),
            offsets: selection_of(&source.ranges),
            has_twins: source.has_twins,
            has_shadows: source.has_shadows,
        };
        Self(sources.iter().map(decode).collect())
    }

    /// Whether a record of `partition` with these headers is a copy of one of the originals.
    pub(super) fn has_copy<'a>(
        &self,
        partition: u32,
        headers: impl Iterator<Item = (&'a [u8], Option<&'a [u8]>)>,
    ) -> bool {
        let mut letter = Letter::default();
        let mut is_copy = false;
        let mut is_replay = false;
        let mut is_replay_by_id = None;
        let mut is_shadow = false;
        for (name, value) in headers.filter(|(name, _)| name.starts_with(b"busbar-")) {
            let text = value.and_then(|value| str::from_utf8(value).ok()).unwrap_or_default();
            match str::from_utf8(name).unwrap_or_default() {
                TOPIC_HEADER => {
                    is_copy |= self.has_letter(&letter);
                    letter.read(TOPIC_HEADER, text);
                }
                ORIGINAL_HEADER => is_copy |= self.has_twin(partition, text),
                REPLAYED_HEADER => is_replay |= self.0.iter().any(|source| source.has_location(text)),
                REPLAYED_ID_HEADER => {
                    *is_replay_by_id.get_or_insert(false) |= self.0.iter().any(|source| source.has_id_location(text));
                }
                ORIGIN_HEADER => {
                    is_shadow = self.0.iter().any(|source| source.has_shadows && source.has_location(text));
                    is_replay = false;
                }
                name => letter.read(name, text),
            }
        }
        is_copy || is_replay_by_id.unwrap_or(is_replay) || is_shadow || self.has_letter(&letter)
    }

    /// The partition and offset of the original, if these headers are of a dead letter that has left out its key.
    pub(super) fn keyed_original<'a>(
        &self,
        headers: impl Iterator<Item = (&'a [u8], Option<&'a [u8]>)>,
    ) -> Option<(u32, Offset)> {
        let mut letter = Letter::default();
        let mut had_key = false;
        let mut sets = 0;
        for (name, value) in headers.filter(|(name, _)| name.starts_with(b"busbar-dlq-")) {
            let name = str::from_utf8(name).unwrap_or_default();
            let text = value.and_then(|value| str::from_utf8(value).ok()).unwrap_or_default();
            had_key |= name == "busbar-dlq-key-bytes" && text != "0";
            sets += usize::from(name == TOPIC_HEADER);
            // Such a letter has none of its record's headers, so its metadata is the first set.
            if sets <= 1 {
                letter.read(name, text);
            }
        }
        (had_key && self.has_letter(&letter)).then_some((letter.partition?, Offset::new(letter.offset?)))
    }

    fn has_letter(&self, letter: &Letter<'_>) -> bool {
        let (Some(partition), Some(offset)) = (letter.partition, letter.offset) else { return false };
        self.0.iter().any(|source| {
            let is_named = letter.topic_id.map_or_else(|| source.has_name(letter.topic), |id| source.id == Some(id));
            is_named && source.has_any(partition, offset, letter.records.unwrap_or(1))
        })
    }

    fn has_twin(&self, partition: u32, position: &str) -> bool {
        let Some(offset) = position.split(' ').next().and_then(|text| text.parse().ok()) else { return false };
        self.0.iter().any(|source| source.has_twins && source.has_any(partition, offset, 1))
    }
}

impl Source {
    fn has_name(&self, name: &str) -> bool {
        self.names.iter().any(|own| own == name)
    }

    fn has_any(&self, partition: u32, offset: u64, records: u64) -> bool {
        let start = Offset::new(offset);
        let end = Offset::new(offset.saturating_add(records));
        self.offsets.get(&partition).is_some_and(|ranges| ranges.within(start, end).next().is_some())
    }

    /// `location` is `TOPIC/PARTITION/OFFSET`.
    fn has_location(&self, location: &str) -> bool {
        location.split_once('/').is_some_and(|(name, position)| self.has_name(name) && self.has_position(position))
    }

    /// `location` is `TOPIC_ID/PARTITION/OFFSET`.
    fn has_id_location(&self, location: &str) -> bool {
        let has_id = |id: &str| id.parse::<TopicId>().is_ok_and(|id| self.id == Some(id));
        location.split_once('/').is_some_and(|(id, position)| has_id(id) && self.has_position(position))
    }

    fn has_position(&self, position: &str) -> bool {
        let mut fields = position.split('/');
        let partition = fields.next().and_then(|text| text.parse().ok());
        let offset = fields.next().and_then(|text| text.parse().ok());
        partition.zip(offset).is_some_and(|(partition, offset)| self.has_any(partition, offset, 1))
    }
}

#[cfg(test)]
mod tests {
    use busbar_peer::ErasureRange;

    use super::*;

    const ID: TopicId = TopicId::from_bytes([1; 16]);

    /// Whether a record of partition 3 is a copy of `t/3/7`. `headers` has `name=value` pairs, without `busbar-`.
    fn is_copy(headers: &str, is_linked: bool) -> bool {
        let originals = Originals::new(&[ErasureSource {
            topic_id: Bytes::copy_from_slice(ID.as_bytes()),
            names: vec!["t".to_owned(), "former".to_owned()],
            ranges: vec![ErasureRange { partition: 3, start: 7, end: 8 }],
            has_twins: is_linked,
            has_shadows: is_linked,
        }]);
        let pairs = headers.split(", ").filter_map(|pair| pair.split_once('='));
        let pairs: Vec<(String, &str)> = pairs.map(|(name, value)| (format!("busbar-{name}"), value)).collect();
        originals.has_copy(3, pairs.iter().map(|(name, value)| (name.as_bytes(), Some(value.as_bytes()))))
    }

    #[test]
    fn a_dead_letter_names_its_topic_by_id_or_else_by_name() {
        let other = TopicId::from_bytes([2; 16]);
        let at = "dlq-partition=3, dlq-offset=7";
        for (headers, want) in [
            (format!("dlq-topic=t, {at}"), true),
            (format!("dlq-topic=former, {at}"), true),
            (format!("dlq-topic=u, {at}"), false),
            (format!("dlq-topic=u, dlq-topic-id={ID}, {at}"), true),
            (format!("dlq-topic=t, dlq-topic-id={other}, {at}"), false),
            (format!("dlq-topic=t, {at}, dlq-topic=t.dlq, dlq-partition=0, dlq-offset=0"), true),
            (format!("dlq-topic=u, dlq-topic-id={ID}, dlq-partition=0, dlq-offset=0, dlq-topic=u, {at}"), false),
            ("dlq-topic=t, dlq-partition=3, dlq-offset=8".to_owned(), false),
            ("dlq-topic=t, dlq-partition=2, dlq-offset=7".to_owned(), false),
            ("dlq-topic=t, dlq-partition=3, dlq-offset=5, dlq-batch-records=3".to_owned(), true),
            ("dlq-topic=t, dlq-partition=3, dlq-offset=5, dlq-batch-records=2".to_owned(), false),
        ] {
            assert_eq!(is_copy(&headers, false), want, "{headers}");
        }
    }

    #[test]
    fn a_replay_from_an_earlier_topic_of_the_name_is_no_copy() {
        let earlier = TopicId::from_bytes([2; 16]);
        for (headers, want) in [
            (format!("dlq-replayed-id={earlier}/3/7, dlq-replayed=t/3/7"), false),
            (format!("dlq-replayed-id={ID}/3/7, dlq-replayed=u/3/7"), true),
            (format!("dlq-replayed-id={ID}/3/8"), false),
            (format!("dlq-replayed-id={ID}/3/7, dlq-replayed-id={ID}/3/9"), true),
        ] {
            assert_eq!(is_copy(&headers, false), want, "{headers}");
        }
    }

    #[test]
    fn a_position_counts_only_where_it_means_this_topic() {
        for (headers, is_linked, want) in [
            ("dlq-replayed=t/3/7, dlq-replayed=t/3/9", false, true),
            ("dlq-replayed=t/3/7, shadow-origin=u/0/0", false, false),
            ("shadow-origin=u/0/0, dlq-replayed=t/3/7", false, true),
            ("dlq-original=7 1000", true, true),
            ("dlq-original=7 1000", false, false),
            ("shadow-origin=t/3/7", true, true),
            ("shadow-origin=t/3/7", false, false),
            ("shadow-origin=t/3/7, shadow-origin=t/3/9", true, false),
        ] {
            assert_eq!(is_copy(headers, is_linked), want, "{headers}");
        }
    }
}
