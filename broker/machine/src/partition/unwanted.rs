//! Which records a partition must lose: those below its log start, and those that an erasure names.
//!
//! ```text
//!  0        log_start       offsets                keys_below          end of the log
//!  |── all ─────|──────────[── all ──)─────────────────|─────────────────────|
//!  |────────── the records with one of the keys ───────|
//! ```
//! Invariant: a rule holds no key, and two erasures have different tags for one key.

use std::{
    collections::{BTreeMap, BTreeSet},
    fmt,
    ops::{Range, RangeInclusive},
    sync::Arc,
};

use busbar_proto::{Offset, compaction::KeyHash};
use serde::{Deserialize, Deserializer, Serialize, Serializer, de::Error as _};
use sha2::{Digest as _, Sha256};

/// The bits of a tag that come from the SHA-256.
const DIGEST_MASK: u128 = u128::MAX >> 32;
/// An odd number near 2^128 divided by the golden ratio, which spreads every bit over the prefix.
const PREFIX_FACTOR: u128 = 0x9e37_79b9_7f4a_7c15_f39c_c060_5ced_c835;

/// All that one partition must lose. Cheap to clone.
#[derive(Clone, Debug, Default)]
pub struct Unwanted {
    /// Every record below this offset is deleted.
    pub log_start: Offset,
    /// The rules of the erasures.
    pub rules: Arc<[Rule]>,
}

impl Unwanted {
    /// The records below a log start.
    pub fn below(log_start: Offset) -> Self {
        Self { log_start, rules: Arc::default() }
    }

    /// No record at or above this offset matches.
    pub fn end(&self) -> Offset {
        self.rules.iter().map(|rule| rule.partition.end()).fold(self.log_start, Offset::max)
    }

    /// Whether a record among these offsets may match.
    pub fn may_touch(&self, offsets: Range<Offset>) -> bool {
        let is_touched = |rule: &Rule| rule.partition.may_touch(&offsets);
        !offsets.is_empty() && (offsets.start < self.log_start || self.rules.iter().any(is_touched))
    }

    /// Whether all these offsets match, whatever their keys.
    pub fn covers(&self, offsets: Range<Offset>) -> bool {
        let mut next = offsets.start.max(self.log_start);
        while next < offsets.end {
            let Some(end) = self.rules.iter().find_map(|rule| rule.partition.end_of_range_at(next)) else {
                return false;
            };
            next = end;
        }
        true
    }

    /// Whether a record matches.
    pub fn has(&self, offset: Offset, key: Option<KeyHash>) -> bool {
        offset < self.log_start || self.rules.iter().any(|rule| rule.has(offset, key))
    }

    /// All records of the key below this offset match.
    pub fn key_start(&self, key: KeyHash) -> Offset {
        self.rules.iter().map(|rule| rule.key_start(key)).fold(self.log_start, Offset::max)
    }
}

/// One erasure, as a partition applies it.
#[derive(Clone, Debug)]
pub struct Rule {
    /// The salt of the tags.
    pub salt: Salt,
    /// The keys that go below [`PartitionRule::keys_below`].
    pub keys: Arc<BTreeSet<KeyTag>>,
    /// The partition's own part.
    pub partition: PartitionRule,
}

impl Rule {
    fn has(&self, offset: Offset, key: Option<KeyHash>) -> bool {
        self.partition.end_of_range_at(offset).is_some()
            || key.is_some_and(|key| self.partition.has_keys_at(offset) && offset < self.key_start(key))
    }

    fn key_start(&self, key: KeyHash) -> Offset {
        // A whole tag costs a SHA-256, and its prefix rules out nearly every record.
        let candidates = KeyTag::with_prefix_of(self.salt, key);
        if self.keys.range(candidates.clone()).next().is_none()
            && self.partition.superseded.range(candidates).next().is_none()
        {
            return Offset::ZERO;
        }

        let tag = KeyTag::of(self.salt, key);
        let erased_below = if self.keys.contains(&tag) { self.partition.keys_below } else { Offset::ZERO };
        self.partition.superseded.get(&tag).map_or(erased_below, |below| erased_below.max(*below))
    }
}

/// What one erasure removes from one partition. The serde names are stored data.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct PartitionRule {
    /// Half-open ranges. Invariant: they are sorted and disjoint.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub offsets: Vec<(Offset, Offset)>,
    /// The erasure's keys go below this offset; 0 = none.
    pub keys_below: Offset,
    /// Each of these keys goes below its own offset, so that no older value comes back.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub superseded: BTreeMap<KeyTag, Offset>,
    /// With a key index and no compaction: each erased record's offset, that of its key's next record, and the key.
    /// These remove nothing. A restore that ends between the two offsets must remove the key's older values.
    #[serde(default, skip_serializing_if = "BTreeSet::is_empty")]
    pub successors: BTreeSet<(Offset, Offset, KeyTag)>,
}

impl PartitionRule {
    /// No record at or above this offset matches.
    pub fn end(&self) -> Offset {
        let last_range_end = self.offsets.last().map(|(_, end)| end);
        self.superseded.values().chain(last_range_end).copied().fold(self.keys_below, Offset::max)
    }

    /// Adds all that `other` removes. Its ranges may overlap, and be in any order.
    pub fn merge(&mut self, other: Self) {
        self.keys_below = self.keys_below.max(other.keys_below);
        for (tag, below) in other.superseded {
            let known = self.superseded.entry(tag).or_default();
            *known = below.max(*known);
        }

        self.successors.extend(other.successors);
        self.offsets.extend(other.offsets);
        self.offsets.retain(|(start, end)| start < end);
        self.offsets.sort_unstable();
        self.offsets.dedup_by(|later, earlier| {
            let is_joined = later.0 <= earlier.1;
            if is_joined {
                earlier.1 = earlier.1.max(later.1);
            }
            is_joined
        });
    }

    /// Whether the ranges keep their invariant.
    pub(crate) fn is_valid(&self) -> bool {
        self.offsets.iter().flat_map(|(start, end)| [start, end]).is_sorted_by(|before, after| before < after)
    }

    fn may_touch(&self, offsets: &Range<Offset>) -> bool {
        self.has_keys_at(offsets.start) || self.range_from(offsets.start).is_some_and(|(start, _)| start < offsets.end)
    }

    /// Whether the record at this offset may match by its key.
    fn has_keys_at(&self, offset: Offset) -> bool {
        offset < self.keys_below || self.superseded.values().any(|below| offset < *below)
    }

    fn end_of_range_at(&self, offset: Offset) -> Option<Offset> {
        self.range_from(offset).and_then(|(start, end)| (start <= offset).then_some(end))
    }

    /// The range that has the offset, or else the next one.
    fn range_from(&self, offset: Offset) -> Option<(Offset, Offset)> {
        self.offsets.get(self.offsets.partition_point(|(_, end)| *end <= offset)).copied()
    }
}

/// Stands for a key in one erasure. Tags are stored, so their computation must not change.
///
/// ```text
///  | 4 bytes of a multiplicative hash | 12 bytes of a SHA-256 |      both of the salt and the key's hash
/// ```
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct KeyTag([u8; 16]);

impl KeyTag {
    /// Takes the hash, not the key, because the rows of a key index have only that.
    pub fn of(salt: Salt, key: KeyHash) -> Self {
        let digest = Sha256::digest([salt.0, key.get().to_be_bytes()].as_flattened());
        let digest = u128::from_be_bytes(std::array::from_fn(|index| digest[index]));
        Self((prefix(salt, key) | (digest & DIGEST_MASK)).to_be_bytes())
    }

    /// All tags that begin like that of the key.
    fn with_prefix_of(salt: Salt, key: KeyHash) -> RangeInclusive<Self> {
        let first = prefix(salt, key);
        Self(first.to_be_bytes())..=Self((first | DIGEST_MASK).to_be_bytes())
    }
}

/// A tag without its digest. The prefix is short, because the hash of a short key can be inverted.
fn prefix(salt: Salt, key: KeyHash) -> u128 {
    (key.get() ^ u128::from_be_bytes(salt.0)).wrapping_mul(PREFIX_FACTOR) & !DIGEST_MASK
}

/// The random bytes of one erasure. They also identify its request.
#[derive(Clone, Copy, PartialEq, Eq)]
pub struct Salt(pub [u8; 16]);

/// Both types are stored as 32 hexadecimal digits. `Debug` hides them, because together they confirm a guessed key.
macro_rules! sixteen_bytes {
    ($name:ident) => {
        impl $name {
            /// From its 16 bytes.
            pub const fn from_bytes(bytes: [u8; 16]) -> Self {
                Self(bytes)
            }

            /// From wire bytes; `None` unless there are exactly 16.
            pub fn from_slice(bytes: &[u8]) -> Option<Self> {
                bytes.try_into().ok().map(Self)
            }

            /// The 16 bytes.
            pub const fn as_bytes(&self) -> &[u8; 16] {
                &self.0
            }
        }

        impl fmt::Debug for $name {
            fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                f.write_str(stringify!($name))
            }
        }

        impl Serialize for $name {
            fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
                serializer.collect_str(&format_args!("{:032x}", u128::from_be_bytes(self.0)))
            }
        }

        impl<'de> Deserialize<'de> for $name {
            fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
                let text = String::deserialize(deserializer)?;
                let number = u128::from_str_radix(&text, 16).ok().filter(|_| text.len() == 32);
                let number = number.ok_or_else(|| D::Error::custom("expected 32 hexadecimal digits"))?;
                Ok(Self(number.to_be_bytes()))
            }
        }
    };
}
sixteen_bytes!(KeyTag);
sixteen_bytes!(Salt);
