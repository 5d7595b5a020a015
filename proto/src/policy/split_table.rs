//! Selects the side of a split for a record. Pure: the caller supplies randomness.
//!
//! A record's *bucket* is a hash of its key, or random without a key.
//!
//! The first entry that matches wins. Entries without a filter take consecutive ranges of buckets, starting at 0:
//!
//! ```text
//!  [ first entry ][ second entry ][ the producer's own topic ...................... ]
//!  0                                                                          999,999
//! ```
//! Invariant: when a percentage rises, keys move only towards earlier entries.

use super::{Percent, Split};
use crate::filter::{Filter, FilterError};

/// The entries of a split, each with its destination.
#[derive(Debug)]
pub struct SplitTable<T> {
    entries: Vec<Entry<T>>,
    /// The end of the ranges so far.
    buckets_taken: u32,
}

#[derive(Debug)]
struct Entry<T> {
    when: Option<Filter>,
    /// The entry matches the buckets below this number, unless an earlier entry has matched.
    buckets_end: u32,
    destination: T,
}

impl<T> Default for SplitTable<T> {
    fn default() -> Self {
        Self { entries: Vec::new(), buckets_taken: 0 }
    }
}

impl<T> SplitTable<T> {
    /// The table of the entries whose filters parse.
    pub fn new(entries: &[Split], destination: impl Fn(&Split) -> T) -> Self {
        let mut table = Self::default();
        for split in entries {
            let _ignored = table.push(split, || destination(split));
        }
        table
    }

    /// Appends an entry.
    ///
    /// # Errors
    /// The entry's filter does not parse, perhaps because it is for a newer client.
    pub fn push(&mut self, split: &Split, destination: impl FnOnce() -> T) -> Result<(), FilterError> {
        let when = split.when.as_deref().map(str::parse).transpose()?;
        let buckets_end = if when.is_some() {
            split.percent.unwrap_or(Percent::ALL).per_million()
        } else {
            self.buckets_taken = self.buckets_taken.saturating_add(split.percent.unwrap_or_default().per_million());
            self.buckets_taken
        };

        self.entries.push(Entry { when, buckets_end, destination: destination() });
        Ok(())
    }

    /// Whether the table selects no record.
    pub fn is_empty(&self) -> bool {
        self.entries.is_empty()
    }

    /// The destination of the record with this key; `None` if no entry selects it. `header` returns the value of the
    /// record's last header with a given name.
    pub fn select<'a>(
        &self,
        key: Option<&[u8]>,
        header: impl Fn(&str) -> Option<&'a [u8]>,
        random: impl FnOnce() -> u64,
    ) -> Option<&T> {
        if self.entries.is_empty() {
            return None;
        }

        let any_bucket = || (random() % u64::from(Percent::ALL.per_million())) as u32;
        let bucket = key.map_or_else(any_bucket, Split::bucket_of_key);
        let matches = |entry: &&Entry<T>| {
            bucket < entry.buckets_end && entry.when.as_ref().is_none_or(|when| when.matches(&header))
        };
        self.entries.iter().find(matches).map(|entry| &entry.destination)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// A table whose destinations are the entries' positions.
    fn table(json: &str) -> SplitTable<usize> {
        let mut table = SplitTable::default();
        for (position, split) in serde_json::from_str::<Vec<Split>>(json).expect("a split").iter().enumerate() {
            table.push(split, || position).expect("a filter");
        }
        table
    }

    #[test]
    fn raising_a_percentage_moves_keys_only_towards_earlier_entries() {
        let sides = |first: u32, second: u32| {
            let table = table(&format!(r#"[{{"topic":"a","percent":{first}}}, {{"topic":"b","percent":{second}}}]"#));
            let side = |key: u32| *table.select(Some(key.to_string().as_bytes()), |_| None, || 0).unwrap_or(&2);
            (0..10_000).map(side).collect::<Vec<_>>()
        };
        let before = sides(20, 30);
        let count = |side| before.iter().filter(|found| **found == side).count();
        assert!((1800..=2200).contains(&count(0)));
        assert!((2800..=3200).contains(&count(1)));
        for after in [sides(25, 30), sides(20, 80)] {
            assert_ne!(after, before);
            assert!(after.iter().zip(&before).all(|(after, before)| after <= before));
        }
    }

    #[test]
    fn the_first_entry_that_matches_wins() {
        let table = table(
            r#"[{"topic": "a", "when": "region = 'eu'"}, {"topic": "b", "when": "exists(test)", "percent": 50},
                {"topic": "c", "percent": 10}]"#,
        );
        for (name, value, bucket, want) in [
            ("region", "eu", 999_999, Some(0)),
            ("region", "us", 100_000, None),
            ("test", "", 499_999, Some(1)),
            ("test", "", 500_000, None),
            ("other", "", 99_999, Some(2)),
        ] {
            let header = |wanted: &str| (wanted == name).then_some(value.as_bytes());
            assert_eq!(table.select(None, header, || bucket).copied(), want, "{name}={value} in bucket {bucket}");
        }
    }
}
