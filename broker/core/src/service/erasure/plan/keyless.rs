//! Finds the dead letters of erased keys that have only metadata. Such a letter lacks the key, but its reason may quote
//! the record. Only the original tells whose letter it is, so the request must read that before it is hidden.
//!
//! Invariant: a letter goes only if its original was read with one of the keys.

use busbar_machine::catalog::Role;
use busbar_macros::boxed;
use busbar_peer::prepare_erasure_request::Step;
use busbar_proto::{Offset, Refusal};
use tokio::time::Instant;

use super::{Part, Plan, encode_tags};
use crate::{
    env::clock::timer_now,
    service::erasure::{
        calls::{Selection, ask_leaders, ranges_of, read_ranges, selection_of, skip_read},
        copies::{self, Sources},
    },
};

impl Plan {
    /// Adds those letters, and then the letters of those.
    #[boxed]
    pub(super) async fn add_keyless_letters(&mut self, deadline: Instant) -> Result<(), Refusal> {
        let has_letters = |at: &usize| self.parts[*at].member.role == Some(Role::DeadLetters);
        let searched: Vec<usize> = (0..self.parts.len()).filter(has_letters).collect();
        let with_keys: Vec<usize> = (0..self.parts.len()).filter(|at| self.parts[*at].has_keys).collect();

        let mut sources = Sources::new();
        for &at in &searched {
            for &source in &with_keys {
                if source == at {
                    continue;
                }
                let originals = sources.entry(self.parts[source].member.topic.id).or_default();
                if !self.find_originals(&self.parts[at], &self.parts[source], originals, deadline).await? {
                    self.with_untraced_letters.insert(self.parts[at].member.topic.name.to_string());
                }
            }
        }
        sources.retain(|_, originals| !originals.is_empty());

        while !sources.is_empty() {
            let mut found = Sources::new();
            for &at in &searched {
                let letters = self.add_letters_of(at, &sources).await?;
                if !letters.is_empty() {
                    found.insert(self.parts[at].member.topic.id, letters);
                }
            }
            sources = found;
        }
        Ok(())
    }

    /// Adds to `originals` the records of the keys in `source` that have such a letter in `letters`. Returns whether
    /// every letter was traced to its record.
    async fn find_originals(
        &self,
        letters: &Part,
        source: &Part,
        originals: &mut Selection,
        deadline: Instant,
    ) -> Result<bool, Refusal> {
        let topic = &source.member.topic;
        let whole = |partition: u32| (partition, [(Offset::ZERO, Offset::new(u64::MAX))].into_iter().collect());
        let all = Sources::from([(topic.id, (0..topic.partition_count()).map(whole).collect::<Selection>())]);
        let mut search = self.request(Step::FindOriginals, &letters.member);
        search.sources = self.node.catalog.read(|catalog| copies::describe(catalog, &all, letters.member.topic.id));
        search.ranges = letters.prepared.bounds.clone();
        search.ranges.retain(|range| range.start < range.end);

        let mut is_traced = true;
        // Each page is matched by itself, because the letters of all keys may exceed the limit on ranges.
        while !search.ranges.is_empty() && timer_now() < deadline {
            search.partitions = search.ranges.iter().map(|range| range.partition).collect();
            let page = ask_leaders(&self.node, &letters.member.topic, &search).await?;
            skip_read(&mut search.ranges, &page);

            let named = selection_of(&page.found);
            let mut request = self.request(Step::MatchKeys, &source.member);
            request.partitions = named.keys().copied().collect();
            request.ranges = ranges_of(&named);
            request.key_tags = encode_tags(&self.tags);
            let matched = ask_leaders(&self.node, topic, &request).await?;
            is_traced &= matched.records == request.ranges.iter().map(|range| range.end - range.start).sum::<u64>();
            for range in matched.found {
                originals.entry(range.partition).or_default().insert(Offset::new(range.start), Offset::new(range.end));
            }
        }
        Ok(is_traced && search.ranges.is_empty())
    }

    /// Adds to one part the copies of `sources` that lack the keys, and returns the new ones.
    async fn add_letters_of(&mut self, at: usize, sources: &Sources) -> Result<Selection, Refusal> {
        let part = &self.parts[at];
        let mut request = self.request(Step::Search, &part.member);
        request.ranges = part.prepared.bounds.clone();
        request.sources = self.node.catalog.read(|catalog| copies::describe(catalog, sources, part.member.topic.id));
        request.key_tags = encode_tags(&self.tags);
        request.without_keys = true;
        let (response, _) = read_ranges(&self.node, &part.member.topic, request, None).await?;

        let mut added = Selection::new();
        for (partition, letters) in selection_of(&response.found) {
            let known = self.parts[at].offsets.entry(partition).or_default();
            let new = letters.without(known);
            new.iter().for_each(|(start, end)| known.insert(start, end));
            if new.count() > 0 {
                added.insert(partition, new);
            }
        }
        if !added.is_empty() {
            let is_dry_run = true;
            let mut prepared = self.prepare(&self.parts[at], is_dry_run).await?;
            // A later search must cover all partitions, also those without a find.
            prepared.bounds = std::mem::take(&mut self.parts[at].prepared.bounds);
            self.parts[at].prepared = prepared;
        }
        Ok(added)
    }
}
