//! How applications share a bounded table, from feature level 11.
//!
//! Clients may all be anonymous, so an application is known by the [`family`] of its names. Anyone may fill a table to
//! its limit. Beyond that is a reserve of a tenth, for the families that have less than is left of the reserve. So the
//! family that filled the table gets none of the reserve, and the next family at most half.
//!
//! Apply depends on all of this, so a change needs a feature level.

use std::{
    cmp::Reverse,
    collections::{BTreeMap, BTreeSet},
};

use busbar_proto::{Reason, Refusal};

const FAMILY_BYTES_MAX: usize = 128;

/// The start of a name, up to the first word that looks generated: `job-` for `job-17-3`, and nothing for a UUID.
pub fn family(name: &str) -> &str {
    let name = &name[..name.floor_char_boundary(FAMILY_BYTES_MAX)];
    let mut start = 0;
    for word in name.as_bytes().split(|byte| !byte.is_ascii_alphanumeric()) {
        if looks_generated(word) {
            return &name[..start];
        }
        start += word.len() + 1;
    }
    name
}

/// Whether a word of a name looks like a counter or a random id.
fn looks_generated(word: &[u8]) -> bool {
    let digits = word.iter().filter(|byte| byte.is_ascii_digit()).count();
    let is_long_hex = word.len() >= 8 && word.iter().all(u8::is_ascii_hexdigit);
    match digits {
        0 => is_long_hex,
        // People write short words with one digit, such as `s3` and `b2b`.
        1 => !(2..=4).contains(&word.len()),
        _ => true,
    }
}

/// A limit with its reserve.
pub const fn with_reserve(limit: usize) -> usize {
    limit.saturating_add(limit / 10)
}

/// Whether a family that has `own` of what is `used` may add an entry.
pub(crate) fn admits(limit: usize, used: usize, own: usize) -> bool {
    used < limit || own < with_reserve(limit).saturating_sub(used)
}

/// The error for a name that is not admitted.
pub(crate) fn no_room(table: &str, name: &str, advice: &str) -> Refusal {
    let family = family(name);
    Refusal::new(Reason::LimitReached, format!("{table} have no room for more names like '{family}*': {advice}"))
}

/// How full a table is, for monitoring. Entries that a new one would replace without harm do not count.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Usage {
    /// The table's label in metrics.
    pub table: &'static str,
    /// The table's entries, or bytes if the label ends in `_bytes`.
    pub used: usize,
    /// The table's limit, without the reserve.
    pub limit: usize,
}

impl Usage {
    /// Whether the operator should be warned about the table. The alert has the same threshold.
    pub fn is_near_limit(&self) -> bool {
        self.used > self.limit - self.limit / 4
    }
}

/// An amount of a table's room.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct Size {
    pub(crate) entries: usize,
    pub(crate) bytes: usize,
}

impl Size {
    /// The millionths of `limit` that this takes, by entries or by bytes, whichever is more.
    pub(crate) fn part_of(self, limit: Self) -> u64 {
        let part = |used: usize, limit: usize| used as u64 * 1_000_000 / limit as u64;
        part(self.entries, limit.entries).max(part(self.bytes, limit.bytes))
    }
}

/// What one name takes of a table.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Tenancy {
    pub(crate) bytes: usize,
    /// `None` while the name is in use.
    pub(crate) idle_since_ms: Option<i64>,
}

/// A key of a table.
pub(crate) trait Name: Clone + Ord {
    fn text(&self) -> &str;
}

/// A table's names by family and by age. It depends only on the entries, so it is not stored.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Occupancy<N> {
    all: Share<N>,
    families: BTreeMap<String, Share<N>>,
}

impl<N> Default for Occupancy<N> {
    fn default() -> Self {
        Self { all: Share::default(), families: BTreeMap::new() }
    }
}

impl<N: Name> Occupancy<N> {
    pub(crate) fn add(&mut self, name: &N, tenancy: Tenancy) {
        self.all.add(name, tenancy);
        self.families.entry(family(name.text()).to_owned()).or_default().add(name, tenancy);
    }

    /// Undoes [`Self::add`].
    pub(crate) fn remove(&mut self, name: &N, tenancy: Tenancy) {
        self.all.remove(name, tenancy);
        let family = family(name.text());
        let Some(share) = self.families.get_mut(family) else { return };
        share.remove(name, tenancy);
        if share.size.entries == 0 {
            self.families.remove(family);
        }
    }

    pub(crate) fn size(&self) -> Size {
        self.all.size
    }

    /// Whether the name's family may add an entry.
    pub(crate) fn admits(&self, name: &str, limit: Size) -> bool {
        let used = self.size();
        let own = self.families.get(family(name)).map(|share| share.size).unwrap_or_default();
        admits(limit.entries, used.entries, own.entries) && admits(limit.bytes, used.bytes, own.bytes)
    }

    /// The idle names with their times, oldest first.
    pub(crate) fn idle(&self) -> impl DoubleEndedIterator<Item = &(i64, N)> {
        self.all.idle.iter()
    }

    /// The names that have been idle since before a time, oldest first.
    pub(crate) fn idle_before(&self, before_ms: i64) -> impl Iterator<Item = &N> {
        self.idle().take_while(move |(since_ms, _)| *since_ms < before_ms).map(|(_, name)| name)
    }

    /// The oldest name that is idle since before `before_ms`, among the families that have over a tenth of the table.
    /// Such names are evicted first, so that an application which churns through names displaces only its own.
    pub(crate) fn oldest_of_large_families(&self, before_ms: i64) -> Option<&N> {
        let used = self.size();
        let is_large = |share: &&Share<N>| share.size.entries > used.entries / 10 || share.size.bytes > used.bytes / 10;
        let (since_ms, name) = self.families.values().filter(is_large).filter_map(|share| share.idle.first()).min()?;
        (*since_ms < before_ms).then_some(name)
    }

    /// The names that are idle since before `before_ms` and may make room: the largest family first, and its oldest
    /// name first.
    ///
    /// A family with up to a tenth of the table is spared, or one application's flood of recent names would displace
    /// the others. But if such families together outweigh the largest one, they are what fills the table.
    pub(crate) fn evictable(&self, before_ms: i64, limit: Size) -> impl Iterator<Item = &N> {
        let part = |share: &Share<N>| share.size.part_of(limit);
        let is_large = |share: &Share<N>| part(share) > part(&self.all) / 10;
        let has_old_name = |share: &&Share<N>| share.idle.first().is_some_and(|(since_ms, _)| *since_ms < before_ms);
        let mut shares: Vec<&Share<N>> = self.families.values().filter(has_old_name).collect();

        let largest = self.families.values().map(part).max().unwrap_or(0);
        let small: u64 = shares.iter().filter(|share| !is_large(share)).map(|share| part(share)).sum();
        if small <= largest {
            shares.retain(|share| is_large(share));
        }

        // Among small families, bytes say nothing about abandonment: a group in use may just have many partitions.
        let weight = |share: &Share<N>| (if is_large(share) { part(share) } else { 0 }, share.size.entries);
        shares.sort_by_cached_key(|&share| (Reverse(weight(share)), share.idle.first()));
        let is_old = move |(since_ms, _): &&(i64, N)| *since_ms < before_ms;
        shares.into_iter().flat_map(move |share| share.idle.iter().take_while(is_old)).map(|(_, name)| name)
    }

    pub(crate) fn idle_count(&self) -> usize {
        self.all.idle.len()
    }

    /// At most `max` idle names. The families get equal parts, as far as they need them, for their last used names.
    pub(crate) fn idle_sample(&self, max: usize) -> Vec<&N> {
        let mut families: Vec<_> = self.families.values().map(|it| &it.idle).filter(|idle| !idle.is_empty()).collect();
        families.sort_by_cached_key(|idle| (idle.len(), Reverse(idle.last().map(|(since_ms, _)| *since_ms))));

        let mut sample = Vec::new();
        for (served, idle) in families.iter().enumerate() {
            let part = (max - sample.len()).div_ceil(families.len() - served);
            sample.extend(idle.iter().rev().take(part).map(|(_, name)| name));
        }
        sample
    }
}

#[derive(Clone, Debug, PartialEq, Eq)]
struct Share<N> {
    size: Size,
    idle: BTreeSet<(i64, N)>,
}

impl<N> Default for Share<N> {
    fn default() -> Self {
        Self { size: Size::default(), idle: BTreeSet::new() }
    }
}

impl<N: Name> Share<N> {
    fn add(&mut self, name: &N, tenancy: Tenancy) {
        self.size.entries += 1;
        self.size.bytes += tenancy.bytes;
        self.idle.extend(tenancy.idle_since_ms.map(|since_ms| (since_ms, name.clone())));
    }

    fn remove(&mut self, name: &N, tenancy: Tenancy) {
        self.size.entries -= 1;
        self.size.bytes -= tenancy.bytes;
        if let Some(since_ms) = tenancy.idle_since_ms {
            self.idle.remove(&(since_ms, name.clone()));
        }
    }
}

impl Name for String {
    fn text(&self) -> &str {
        self
    }
}

impl Name for busbar_proto::GroupName {
    fn text(&self) -> &str {
        self.as_str()
    }
}
