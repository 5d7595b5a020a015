//! The state store on RocksDB. Only this crate links RocksDB, so that the broker builds and tests without it. Every
//! write is synced, which is not RocksDB's default.
//!
//! RocksDB recovers from a full disk by itself. After any other failed write it refuses all writes until it is
//! reopened, even if the disk has recovered. [`StateStore::on_lost`] reports that.

use std::{ops::RangeInclusive, path::Path, sync::OnceLock};

use busbar_broker::env::state::{LostHook, Pair, StateError, StateStore};
use rocksdb::{DB, Direction, IteratorMode, Options, WriteBatch, WriteOptions};

/// The text in RocksDB's error for a full disk.
const FULL: &str = "No space left on device";

/// A RocksDB instance in its own directory.
pub struct RocksState {
    db: DB,
    lost: OnceLock<LostHook>,
}

impl RocksState {
    /// Opens or creates the store in `dir`.
    ///
    /// # Errors
    /// If RocksDB can't open it. The directory may then be deleted: the state is rebuilt from the log.
    pub fn open(dir: &Path) -> Result<Self, StateError> {
        let mut options = Options::default();
        options.create_if_missing(true);
        // The state is small: use little memory, few files and few background threads.
        options.set_write_buffer_size(4 << 20);
        options.set_max_write_buffer_number(2);
        options.set_max_open_files(64);
        options.set_max_total_wal_size(16 << 20);
        options.set_keep_log_file_num(2);
        options.set_max_log_file_size(1 << 20);
        options.set_max_background_jobs(2);
        let db =
            DB::open(&options, dir).map_err(|error| StateError(format!("can't open {}: {error}", dir.display())))?;
        Ok(Self { db, lost: OnceLock::new() })
    }

    /// Opens an existing store read-only. Writes fail.
    ///
    /// # Errors
    /// If there is no store or RocksDB can't open it.
    pub fn open_read_only(dir: &Path) -> Result<Self, StateError> {
        let db = DB::open_for_read_only(&Options::default(), dir, false)
            .map_err(|error| StateError(format!("can't open {}: {error}", dir.display())))?;
        Ok(Self { db, lost: OnceLock::new() })
    }

    fn written(&self, result: Result<(), rocksdb::Error>) -> Result<(), StateError> {
        result.map_err(failed).inspect_err(|error| {
            if let Some(lost) = self.lost.get().filter(|_| !error.0.contains(FULL)) {
                lost(&format!("{error}; the store refuses writes until it is reopened"));
            }
        })
    }
}

fn synced() -> WriteOptions {
    let mut options = WriteOptions::default();
    options.set_sync(true);
    options
}

fn failed(error: rocksdb::Error) -> StateError {
    StateError(error.into_string())
}

impl StateStore for RocksState {
    fn get(&self, key: &[u8]) -> Result<Option<Vec<u8>>, StateError> {
        self.db.get(key).map_err(failed)
    }

    fn put(&self, key: &[u8], value: &[u8]) -> Result<(), StateError> {
        self.written(self.db.put_opt(key, value, &synced()))
    }

    fn delete_range(&self, range: RangeInclusive<Vec<u8>>) -> Result<(), StateError> {
        let mut batch = WriteBatch::default();
        for (key, _) in self.scan(range)? {
            batch.delete(key);
        }
        self.written(self.db.write_opt(batch, &synced()))
    }

    fn scan(&self, range: RangeInclusive<Vec<u8>>) -> Result<Vec<Pair>, StateError> {
        let mut pairs = Vec::new();
        self.visit(range, &mut |key, value| {
            pairs.push((key.to_vec(), value.to_vec()));
            true
        })?;
        Ok(pairs)
    }

    fn visit(
        &self,
        range: RangeInclusive<Vec<u8>>,
        visitor: &mut dyn FnMut(&[u8], &[u8]) -> bool,
    ) -> Result<(), StateError> {
        let (first, last) = range.into_inner();
        for pair in self.db.iterator(IteratorMode::From(&first, Direction::Forward)) {
            let (key, value) = pair.map_err(failed)?;
            if key.as_ref() > last.as_slice() || !visitor(&key, &value) {
                break;
            }
        }
        Ok(())
    }

    fn on_lost(&self, hook: LostHook) {
        drop(self.lost.set(hook));
    }
}

#[cfg(test)]
mod tests {
    use std::sync::mpsc;

    use super::*;

    #[test]
    fn pairs_are_visited_in_order_until_the_visitor_stops() {
        let dir = tempfile::tempdir().unwrap();
        let store = RocksState::open(dir.path()).unwrap();
        for key in [b"a", b"d", b"b", b"c", b"e"] {
            store.put(key, key).unwrap();
        }
        let range = || b"b".to_vec()..=b"d".to_vec();
        let mut seen = Vec::new();
        let visitor = &mut |key: &[u8], value: &[u8]| {
            assert_eq!(key, value);
            seen.extend_from_slice(key);
            key != b"c"
        };
        store.visit(range(), visitor).unwrap();
        assert_eq!(seen, b"bc");
        assert_eq!(store.scan(range()).unwrap().len(), 3);
    }

    /// Without checkpoints no log can be purged, and only a restart helps.
    #[test]
    fn a_permanent_write_failure_is_reported() {
        let dir = tempfile::tempdir().unwrap();
        RocksState::open(dir.path()).unwrap().put(b"a", b"1").unwrap();
        let store = RocksState::open_read_only(dir.path()).unwrap();
        let (report, reports) = mpsc::channel();
        store.on_lost(Box::new(move |why: &str| report.send(why.to_owned()).unwrap()));
        assert_eq!(store.get(b"a").unwrap(), Some(b"1".to_vec()));
        assert!(reports.try_recv().is_err(), "no write has failed yet");
        assert!(store.put(b"a", b"2").is_err());
        assert!(reports.try_recv().is_ok());
    }
}
