//! The state store on RocksDB. Only this crate links RocksDB, so that the broker builds and tests without it. Every
//! write is synced, which is not RocksDB's default.
//!
//! After a failed write RocksDB refuses all writes until it is reopened. If the disk was full, the store deletes its
//! reserve file and reopens itself. If that frees too little space, the store only serves reads, and reopens once there
//! is space.
//!
//! The call that finds the state damaged has it rebuilt (`salvage`), and then goes on. [`StateStore::on_lost`] reports a
//! damaged index, and any other failure.

use std::{
    fs::DirBuilder,
    io,
    ops::RangeInclusive,
    os::unix::fs::DirBuilderExt as _,
    path::{Path, PathBuf},
    sync::{
        OnceLock,
        atomic::{AtomicBool, AtomicU64, Ordering::Relaxed},
    },
};

use busbar_env::state::{INDEX_PREFIX_BYTES, LostHook, Pair, StateError, StateStore};
use parking_lot::RwLock;
use rocksdb::{BottommostLevelCompaction, CompactOptions, DB, ReadOptions, WriteBatch, WriteOptions};

use self::{
    damage::{is_damage, is_unreadable},
    profile::Profile,
};

mod damage;
mod files;
mod profile;
mod salvage;
mod space;
#[cfg(test)]
mod tests;

type Keys = RangeInclusive<Vec<u8>>;
type Visitor<'a> = &'a mut dyn FnMut(&[u8], &[u8]) -> bool;

/// The texts in RocksDB's errors for a full disk.
const FULL: [&str; 2] = ["No space left on device", "Disk quota exceeded"];
/// Reopening is tried once this much more space is free than at the last failed attempt.
const REOPEN_BYTES: u64 = 1 << 20;
/// A range with at most this many keys is deleted key by key, because each range tombstone slows all reads.
const KEY_DELETES_MAX: usize = 256;

/// A RocksDB instance in its own directory.
pub struct RocksState {
    dir: PathBuf,
    profile: Profile,
    opened: RwLock<Opened>,
    /// The disk was full, and the store must be reopened before the next write.
    is_full: AtomicBool,
    is_read_only: bool,
    /// The device and inode of `dir` when the store was opened.
    dir_id: Option<(u64, u64)>,
    /// Counts the rebuilds, so that the calls which meet the same damage cause only one.
    rebuilds: AtomicU64,
    has_damaged_copy: AtomicBool,
    /// Whether the log has a warning about the background work of the current instance.
    has_warned: AtomicBool,
    lost: OnceLock<LostHook>,
}

struct Opened {
    /// `None` if reopening has failed.
    db: Option<DB>,
    /// The free bytes on the disk when the store last failed to open for writing; 0 if that sets no threshold.
    too_little: u64,
}

impl Opened {
    /// Opens the store for writing or, on a full disk, for reading. Also returns whether the disk is full.
    fn new(dir: &Path, profile: Profile) -> Result<(Self, bool), StateError> {
        if space::free_bytes(dir) < space::RESERVE_BYTES {
            space::release_reserve(dir);
            space::release_preallocated(dir);
        }

        files::finish_replacement(dir).map_err(|error| io_failed("finish the rebuild of", dir, &error))?;
        let open = || {
            damage::check_closed(dir, profile)?;
            DB::open(&profile.options(), dir).map_err(|error| not_opened(dir, &error))
        };
        let mut result = open();
        if result.as_ref().is_err_and(is_full) {
            space::release_reserve(dir); // a quota does not show in the free space
            result = open();
        }
        if let Err(error) = &result
            && profile == Profile::State
            && is_unreadable(error)
        {
            salvage::rebuild(dir, None, error)?;
            result = open();
        }

        match result {
            Ok(db) => Ok((Self { db: Some(db), too_little: 0 }, false)),
            Err(error) if is_full(&error) => Ok((Self::on_full_disk(dir, profile, error)?, true)),
            Err(error) => Err(error),
        }
    }

    /// Opens the store for reading, after opening it for writing has failed with `error`.
    fn on_full_disk(dir: &Path, profile: Profile, error: StateError) -> Result<Self, StateError> {
        tracing::warn!(%error, "the disk is full: the state store is read-only until space is freed");
        let fail_if_wal_exists = false;
        let db = DB::open_for_read_only(&profile.options(), dir, fail_if_wal_exists).map_err(|_| error)?;

        // If much space is free, a quota is the cause, and the free space can't tell when to try again.
        let free = space::free_bytes(dir);
        let too_little = if free < space::RESERVE_BYTES { free } else { 0 };
        Ok(Self { db: Some(db), too_little })
    }

    fn db(&self) -> Result<&DB, StateError> {
        self.db.as_ref().ok_or_else(|| StateError("it could not be reopened".to_owned()))
    }
}

impl RocksState {
    /// Opens, creates or rebuilds the store in `dir`. An intact store opens on a full disk too.
    ///
    /// # Errors
    /// If RocksDB can't open the store.
    pub fn open(dir: &Path) -> Result<Self, StateError> {
        Self::open_as(dir, Profile::State)
    }

    /// Like [`Self::open`], for the key indexes, which their caller rebuilds.
    ///
    /// # Errors
    /// If RocksDB can't open the store.
    pub fn open_index(dir: &Path) -> Result<Self, StateError> {
        Self::open_as(dir, Profile::Index)
    }

    fn open_as(dir: &Path, profile: Profile) -> Result<Self, StateError> {
        // RocksDB would let every user read the store, and the directory around it may be a mount point that does too.
        let created = DirBuilder::new().recursive(true).mode(0o700).create(dir);
        created.map_err(|error| io_failed("create", dir, &error))?;
        profile.reserve_threads().map_err(failed)?;

        let (opened, is_full) = Opened::new(dir, profile)?;
        if !is_full {
            space::restore_reserve(dir);
        }
        Ok(Self::new(dir, profile, opened, is_full))
    }

    /// Opens an existing store read-only. Writes fail, and visits leave out the rows that are damaged.
    ///
    /// # Errors
    /// If there is no store or RocksDB can't open it.
    pub fn open_read_only(dir: &Path) -> Result<Self, StateError> {
        let db = salvage::open_despite_damage(&files::current(dir))?;
        let is_full = false;
        let store = Self::new(dir, Profile::State, Opened { db: Some(db), too_little: 0 }, is_full);
        Ok(Self { is_read_only: true, ..store })
    }

    /// Reads all of a closed store, and changes nothing. A store that does not exist has no damage.
    ///
    /// # Errors
    /// The first damage, or why the store can't be read.
    pub fn verify(dir: &Path) -> Result<(), StateError> {
        damage::verify(&files::current(dir), Profile::State)
    }

    /// Like [`Self::verify`], for the key indexes.
    ///
    /// # Errors
    /// As [`Self::verify`].
    pub fn verify_index(dir: &Path) -> Result<(), StateError> {
        damage::verify(dir, Profile::Index)
    }

    fn new(dir: &Path, profile: Profile, opened: Opened, is_full: bool) -> Self {
        Self {
            dir: dir.to_owned(),
            profile,
            opened: RwLock::new(opened),
            is_full: is_full.into(),
            is_read_only: false,
            dir_id: files::dir_id(dir).ok(),
            rebuilds: AtomicU64::new(0),
            has_damaged_copy: files::has_damaged_copy(dir).into(),
            has_warned: AtomicBool::new(false),
            lost: OnceLock::new(),
        }
    }

    /// Runs an idempotent write. If the disk is full, releases the reserve, reopens the store and runs `write` once
    /// more.
    fn run_write(&self, write: impl Fn(&DB) -> Result<(), rocksdb::Error>) -> Result<(), StateError> {
        let attempt = || {
            self.reopen_if_full()?;
            let opened = self.opened.read();
            // `is_full` is set while `opened` is locked, so that an old instance's error never marks a reopened
            // instance as full.
            write(opened.db()?).map_err(failed).inspect_err(|error| {
                self.is_full.fetch_or(is_full(error), Relaxed);
            })
        };

        // An I/O error of a write is no damage. It may be a failed sync, after which the process must exit.
        let result = self.run_healing(is_damage, || match attempt() {
            Err(error) if is_full(&error) => attempt(),
            result => result,
        });

        if let Err(error) = &result
            && !is_full(error)
        {
            self.report_lost(&format!("{error}; the store refuses writes until it is reopened"));
        }
        result
    }

    fn report_lost(&self, why: &str) {
        if let Some(lost) = self.lost.get() {
            lost(why);
        }
    }

    /// Runs `call`. If its error shows damage, rebuilds the store and runs `call` once more. `call` must release the
    /// lock of the instance before it returns.
    fn run_healing<T>(
        &self,
        shows_damage: fn(&StateError) -> bool,
        mut call: impl FnMut() -> Result<T, StateError>,
    ) -> Result<T, StateError> {
        let rebuilds = self.rebuilds.load(Relaxed);
        let result = match call() {
            Err(error) if shows_damage(&error) => self.rebuild(rebuilds, error).and_then(|()| call()),
            result => return result,
        };
        if let Err(error) = &result
            && shows_damage(error)
        {
            self.report_lost(&error.0);
        }
        result
    }

    /// Rebuilds the state, unless that has happened since the count was `rebuilds`. An index can't be rebuilt from a
    /// part of its rows, because it would give wrong answers.
    fn rebuild(&self, rebuilds: u64, damage: StateError) -> Result<(), StateError> {
        if self.profile == Profile::Index || self.is_read_only {
            return Err(damage);
        }

        let mut opened = self.opened.write();
        if self.rebuilds.load(Relaxed) != rebuilds {
            return Ok(());
        }
        let rebuilt = salvage::rebuild(&self.dir, opened.db.take(), &damage);
        let reopened = rebuilt.and_then(|()| self.replace_instance(&mut opened));
        self.rebuilds.fetch_add(1, Relaxed);
        reopened.inspect_err(|error| self.report_lost(&error.0))
    }

    /// The flushes and compactions of the current instance that have failed. RocksDB returns no error for those that
    /// ran out of space, and goes on accepting writes.
    fn background_errors(&self) -> Result<u64, StateError> {
        let count = self.opened.read().db()?.property_int_value(rocksdb::properties::BACKGROUND_ERRORS);
        Ok(count.map_err(failed)?.unwrap_or(0))
    }

    /// Visits a range in one direction. After a rebuild, goes on behind the last row that `visitor` has had.
    fn visit_in(&self, direction: Direction, range: &Keys, visitor: Visitor<'_>) -> Result<(), StateError> {
        // Only the state is rebuilt, and an index has too many rows to copy their keys for nothing.
        let may_repeat = self.profile == Profile::State;
        let mut last_seen = None::<Vec<u8>>;
        self.run_healing(is_unreadable, || {
            walk(self.opened.read().db()?, self.profile, direction, range, &mut |key, value| {
                if last_seen.as_deref().is_some_and(|seen| !direction.is_before(seen, key)) {
                    return true;
                }
                if may_repeat {
                    key.clone_into(last_seen.get_or_insert_default());
                }
                visitor(key, value)
            })
        })
    }

    fn replace_instance(&self, opened: &mut Opened) -> Result<(), StateError> {
        opened.db = None; // RocksDB allows one instance for each directory
        let (reopened, is_full) = Opened::new(&self.dir, self.profile)?;
        *opened = reopened;
        self.is_full.store(is_full, Relaxed);
        self.has_damaged_copy.store(files::has_damaged_copy(&self.dir), Relaxed);
        self.has_warned.store(false, Relaxed);
        Ok(())
    }

    /// The keys in the range, or `None` if there are more than [`KEY_DELETES_MAX`].
    fn few_keys(&self, range: &Keys) -> Result<Option<Vec<Vec<u8>>>, StateError> {
        let mut keys = Vec::new();
        self.visit(range.clone(), &mut |key, _| {
            keys.push(key.to_vec());
            keys.len() <= KEY_DELETES_MAX
        })?;
        Ok((keys.len() <= KEY_DELETES_MAX).then_some(keys))
    }

    /// Makes the store writable again after the disk was full.
    fn reopen_if_full(&self) -> Result<(), StateError> {
        if !self.is_full.load(Relaxed) {
            return Ok(());
        }

        let mut opened = self.opened.write();
        if self.is_full.load(Relaxed) {
            space::release_reserve(&self.dir);
            if space::free_bytes(&self.dir) >= opened.too_little + REOPEN_BYTES {
                self.replace_instance(&mut opened)?;
            }
        }

        if self.is_full.load(Relaxed) {
            Err(StateError(format!("can't write to {}: {}", self.dir.display(), FULL[0])))
        } else {
            Ok(())
        }
    }
}

fn is_full(error: &StateError) -> bool {
    FULL.iter().any(|text| error.0.contains(text))
}

fn not_opened(dir: &Path, error: &rocksdb::Error) -> StateError {
    StateError(format!("can't open {}: {error}", dir.display()))
}

fn io_failed(action: &str, dir: &Path, error: &io::Error) -> StateError {
    StateError(format!("can't {action} {}: {error}", dir.display()))
}

/// The exclusive end of a range whose last key is `last`.
fn end_after(last: &[u8]) -> Vec<u8> {
    [last, &[0]].concat()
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
        self.run_healing(is_unreadable, || self.opened.read().db()?.get(key).map_err(failed))
    }

    fn put(&self, key: &[u8], value: &[u8]) -> Result<(), StateError> {
        self.run_write(|db| db.put_opt(key, value, &synced()))
    }

    fn delete_range(&self, range: Keys) -> Result<(), StateError> {
        self.write(&[], &[range])
    }

    fn write(&self, puts: &[Pair], deletes: &[Keys]) -> Result<(), StateError> {
        let mut keys = Vec::new();
        let mut ranges = Vec::new();
        for range in deletes {
            // An index deletes many single rows that it has just read, so looking for them would double the work.
            if self.profile == Profile::Index && range.start() == range.end() {
                keys.push(range.start().clone());
                continue;
            }
            match self.few_keys(range)? {
                Some(few) => keys.extend(few),
                None => ranges.push((range.start().clone(), end_after(range.end()))),
            }
        }

        if puts.is_empty() && keys.is_empty() && ranges.is_empty() {
            return Ok(()); // so that this succeeds on a full disk
        }

        self.run_write(|db| {
            let mut batch = WriteBatch::default();
            keys.iter().for_each(|key| batch.delete(key));
            ranges.iter().for_each(|(start, end)| batch.delete_range(start, end));
            puts.iter().for_each(|(key, value)| batch.put(key, value));
            db.write_opt(batch, &synced())
        })
    }

    fn scan(&self, range: Keys) -> Result<Vec<Pair>, StateError> {
        let mut pairs = Vec::new();
        self.visit(range, &mut |key, value| {
            pairs.push((key.to_vec(), value.to_vec()));
            true
        })?;
        Ok(pairs)
    }

    fn visit(&self, range: Keys, visitor: Visitor<'_>) -> Result<(), StateError> {
        if self.is_read_only {
            return salvage::visit_readable(self.opened.read().db()?, range, visitor).map(drop);
        }
        self.visit_in(Direction::Forward, &range, visitor)
    }

    fn visit_backward(&self, range: Keys, visitor: Visitor<'_>) -> Result<(), StateError> {
        self.visit_in(Direction::Backward, &range, visitor)
    }

    fn size_bytes(&self, range: Keys) -> Result<u64, StateError> {
        let end = end_after(range.end());
        let sizes = self.opened.read().db()?.get_approximate_sizes(&[rocksdb::Range::new(range.start(), &end)]);
        Ok(sizes.into_iter().sum())
    }

    fn compact(&self, range: Keys) -> Result<(), StateError> {
        // After an error, RocksDB may skip a compaction without counting that.
        if self.background_errors()? > 0 {
            self.reopen()?;
        }

        self.run_write(|db| {
            // The flush also deletes the write-ahead log.
            db.flush()?;
            let mut options = CompactOptions::default();
            options.set_bottommost_level_compaction(BottommostLevelCompaction::ForceOptimized);
            db.compact_range_opt(Some(range.start()), Some(range.end()), &options);
            // A compaction returns no error. If it has met damage, the next write does.
            db.write_opt(WriteBatch::default(), &synced())
        })?;

        if self.background_errors()? > 0 {
            return Err(StateError(format!("a compaction in {} has failed: is the disk full?", self.dir.display())));
        }
        Ok(())
    }

    fn reopen(&self) -> Result<(), StateError> {
        let mut opened = self.opened.write();
        let obsolete = damage::unused_tables(&self.dir, opened.db.as_ref());
        self.replace_instance(&mut opened).inspect_err(|error| self.report_lost(&error.0))?;

        // Opening deletes the unused tables, but RocksDB only logs a deletion that fails.
        let unused = damage::unused_tables(&self.dir, opened.db.as_ref())?;
        match obsolete?.intersection(&unused).next() {
            Some(name) => Err(StateError(format!("can't delete {}", self.dir.join(name).display()))),
            None => Ok(()),
        }
    }

    fn maintain(&self) {
        if self.reopen_if_full().is_ok() {
            space::restore_reserve(&self.dir);
        }
    }

    fn check_files(&self) {
        let is_replaced = match files::dir_id(&self.dir) {
            Ok(id) => self.dir_id.is_some_and(|known| known != id),
            Err(error) => error.kind() == io::ErrorKind::NotFound,
        };
        if is_replaced {
            return self.report_lost(&format!("{} was removed or replaced while the node ran", self.dir.display()));
        }

        let checked = self.run_healing(is_damage, || damage::check_open(&self.dir, self.opened.read().db()?));
        if let Err(error) = checked {
            tracing::debug!(%error, "can't check the files of a store");
        }
        if self.background_errors().is_ok_and(|count| count > 0) && !self.has_warned.swap(true, Relaxed) {
            tracing::warn!(dir = %self.dir.display(), "a flush or compaction of RocksDB has failed: is the disk full?");
        }
    }

    fn has_damaged_copy(&self) -> bool {
        self.has_damaged_copy.load(Relaxed)
    }

    fn delete_damaged_copy(&self) -> Result<(), StateError> {
        let _no_rebuild = self.opened.read();
        let deleted = files::delete_damaged_copy(&self.dir);
        deleted.map_err(|error| io_failed("delete the damaged store in", &self.dir, &error))?;
        self.has_damaged_copy.store(false, Relaxed);
        Ok(())
    }

    fn on_lost(&self, hook: LostHook) {
        drop(self.lost.set(hook));
    }
}

#[derive(Clone, Copy)]
enum Direction {
    Forward,
    Backward,
}

impl Direction {
    fn is_before(self, key: &[u8], other: &[u8]) -> bool {
        match self {
            Self::Forward => key < other,
            Self::Backward => key > other,
        }
    }
}

/// Calls `visitor` for the rows in `range`, until it returns false or a row can't be read.
fn walk(db: &DB, profile: Profile, direction: Direction, range: &Keys, visitor: Visitor<'_>) -> Result<(), StateError> {
    let mut options = read_options(profile == Profile::Index, range.start(), range.end());
    // With a bound, the iterator does not step over the deleted keys beyond the range.
    match direction {
        Direction::Forward => options.set_iterate_upper_bound(end_after(range.end())),
        Direction::Backward => options.set_iterate_lower_bound(range.start().clone()),
    }

    let mut pairs = db.raw_iterator_opt(options);
    match direction {
        Direction::Forward => pairs.seek(range.start()),
        Direction::Backward => pairs.seek_for_prev(range.end()),
    }
    while pairs.item().is_some_and(|(key, value)| visitor(key, value)) {
        match direction {
            Direction::Forward => pairs.next(),
            Direction::Backward => pairs.prev(),
        }
    }
    pairs.status().map_err(failed)
}

/// The options for a visit of the keys from `first` to `last`. Only a visit within one prefix may use the Bloom filters.
fn read_options(has_prefixes: bool, first: &[u8], last: &[u8]) -> ReadOptions {
    let has_one_prefix = has_prefixes && first.get(..INDEX_PREFIX_BYTES).is_some_and(|prefix| last.starts_with(prefix));
    let mut options = ReadOptions::default();
    options.set_prefix_same_as_start(has_one_prefix);
    options.set_total_order_seek(!has_one_prefix);
    options
}
