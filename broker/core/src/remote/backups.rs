//! The backups of the catalog and of the shards' offsets: their names, and how the newest readable one is found.
//!
//! Invariant: a name has its writer's epoch, and the log position of the state that it copies. So neither a deposed
//! leader nor a late PUT can make an older state the newest.

use std::{fmt, str::FromStr};

use busbar_machine::{
    codec::DecodeError,
    remote::{Backup, ObjectId},
};

use super::Dir;
use crate::env::BucketError;

/// Above the largest shard, and the largest catalog.
const BACKUP_BYTES_MAX: u64 = 256 << 20;
/// How many of the newest copies are tried.
const CANDIDATES_MAX: usize = 8;
/// How often a directory is listed again because a running cluster has deleted what was listed.
const LISTINGS_MAX: usize = 5;

/// The name of a backup. Later states have higher names.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub struct BackupName {
    /// The epoch of the backup's writer.
    pub generation: u64,
    /// The term and index of an entry that the state includes.
    pub applied: (u64, u64),
    /// A version of the catalog that the writer had.
    pub catalog_version: u64,
}

impl From<BackupName> for ObjectId {
    /// The id that the backup's writer has announced through Raft.
    fn from(name: BackupName) -> Self {
        Self { epoch: name.generation, number: name.applied.1 }
    }
}

impl fmt::Display for BackupName {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { generation, applied: (term, index), catalog_version } = self;
        write!(f, "{generation:04}-{term:010}-{index:012}-{catalog_version:012}")
    }
}

impl FromStr for BackupName {
    type Err = ();

    fn from_str(text: &str) -> Result<Self, ()> {
        let numbers: Vec<u64> = text.splitn(4, '-').map_while(|number| number.parse().ok()).collect();
        let [generation, term, index, catalog_version] = numbers[..] else { return Err(()) };
        let name = Self { generation, applied: (term, index), catalog_version };
        if name.to_string() == text { Ok(name) } else { Err(()) }
    }
}

/// The newest readable object of a directory.
pub struct Newest<T> {
    /// `None` if no readable object was found.
    pub found: Option<T>,
    /// The errors of the newer objects that can't be read.
    pub damage: Vec<BucketError>,
}

impl Dir {
    /// The directory of the catalog's backups, within a cluster's directory.
    #[must_use]
    pub fn catalog(&self) -> Self {
        self.join("catalog")
    }

    /// The directory with a subdirectory of backups for each shard, within a cluster's directory.
    #[must_use]
    pub fn groups(&self) -> Self {
        self.join("groups")
    }

    /// Tries to `load` the highest names in turn, and skips damaged objects. A missing object may have been replaced by
    /// a newer object, so the directory is then listed again.
    pub(super) async fn newest<N: FromStr + Ord, T, F: Future<Output = Result<T, BucketError>>>(
        &self,
        load: impl Fn(N) -> F,
    ) -> Result<Newest<T>, BucketError> {
        'listing: for _ in 0..LISTINGS_MAX {
            let mut damage = Vec::new();
            for name in self.names::<N>().await?.into_iter().rev().take(CANDIDATES_MAX) {
                match load(name).await {
                    Ok(found) => return Ok(Newest { found: Some(found), damage }),
                    Err(BucketError::Missing(_)) => continue 'listing,
                    Err(error @ BucketError::Damaged(_)) => damage.push(error),
                    Err(outage) => return Err(outage),
                }
            }
            return Ok(Newest { found: None, damage });
        }
        Err(BucketError::Unavailable(format!("the objects in {self} are deleted faster than they can be read")))
    }

    /// One backup: its decoded content, and its envelope.
    pub(crate) async fn backup<T>(
        &self,
        name: impl ToString,
        decode: fn(&[u8]) -> Result<T, DecodeError>,
    ) -> Result<(T, Backup), BucketError> {
        let name = name.to_string();
        let backup = Backup::decode(&self.get(&name, BACKUP_BYTES_MAX).await?);
        backup.and_then(|it| Ok((decode(&it.content)?, it))).map_err(|error| self.damaged(&name, error))
    }

    /// The newest readable backup: its content, and when it was written.
    pub(crate) async fn newest_backup<T>(
        &self,
        decode: fn(&[u8]) -> Result<T, DecodeError>,
    ) -> Result<Newest<(T, i64)>, BucketError> {
        let load = |name: BackupName| async move {
            let (content, backup) = self.backup(name, decode).await?;
            Ok((content, backup.written_ms))
        };
        self.newest(load).await
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_name_has_one_spelling_and_the_term_outranks_the_index() {
        let name = |generation, term, index| BackupName { generation, applied: (term, index), catalog_version: 7 };
        let names = [name(0, 2, 900), name(0, 2, 1_000), name(0, 100_002, 5), name(1, 1, 1)];
        assert!(names.is_sorted());
        assert!(names.map(|name| name.to_string()).is_sorted());
        assert_eq!(names.map(|name| name.to_string().parse()), names.map(Ok));
        for text in ["", "0-2-900-7", "0000-0000000002-000000000900", "0000-0000000002-000000000900-000000000007-1"] {
            assert_eq!(text.parse::<BackupName>(), Err(()), "{text}");
        }
    }
}
