//! Tests of the store on real files.

use std::{fs, sync::mpsc};

use busbar_env::state::all_keys;
use rocksdb::DBCompressionType;

use super::*;

#[test]
fn a_new_store_is_private() {
    let parent = tempfile::tempdir().unwrap();
    let dir = parent.path().join("state");
    drop(RocksState::open(&dir).unwrap());
    assert_eq!(std::os::unix::fs::MetadataExt::mode(&dir.metadata().unwrap()) & 0o777, 0o700);
}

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

#[test]
fn a_write_deletes_short_and_long_ranges_before_it_stores() {
    let key = |n: u16| n.to_be_bytes().to_vec();
    for last in [20, 20 + KEY_DELETES_MAX as u16] {
        let dir = tempfile::tempdir().unwrap();
        let store = RocksState::open(dir.path()).unwrap();
        store.write(&(9..=last + 1).map(|n| (key(n), vec![1])).collect::<Vec<_>>(), &[]).unwrap();
        store.write(&[(key(15), vec![2])], &[key(10)..=key(last), key(0)..=key(5)]).unwrap();
        drop(store);
        let left = RocksState::open(dir.path()).unwrap().scan(key(0)..=key(u16::MAX)).unwrap();
        assert_eq!(left, [(key(9), vec![1]), (key(15), vec![2]), (key(last + 1), vec![1])]);
    }
}

/// Version 0.2.0 wrote LZ4 if it linked an installed RocksDB.
#[test]
fn compressed_files_are_read_and_never_written() {
    let dir = tempfile::tempdir().unwrap();
    let value = vec![7; 1 << 16];
    let file_sizes = |db: &DB| {
        db.flush().unwrap();
        let mut sizes: Vec<_> = db.live_files().unwrap().iter().map(|file| file.size).collect();
        sizes.sort_unstable();
        sizes
    };
    let mut compressing = Profile::State.options();
    compressing.set_compression_type(DBCompressionType::Lz4);
    let db = DB::open(&compressing, dir.path()).unwrap();
    db.put(b"old", &value).unwrap();
    assert!(file_sizes(&db)[0] < value.len());
    drop(db);

    let store = RocksState::open(dir.path()).unwrap();
    assert_eq!(store.get(b"old").unwrap().as_ref(), Some(&value));
    store.put(b"new", &value).unwrap();
    assert!(file_sizes(store.opened.read().db().unwrap())[1] > value.len());
}

fn index_key(prefix: u8, suffix: u8) -> Vec<u8> {
    [&[prefix; INDEX_PREFIX_BYTES][..], &[suffix]].concat()
}

/// An index whose rows are in a table file: three prefixes with three suffixes each.
fn filled_index(dir: &Path) -> RocksState {
    let store = RocksState::open_index(dir).unwrap();
    let keys = b"ace".iter().flat_map(|prefix| (1..=3).map(move |suffix| index_key(*prefix, suffix)));
    store.write(&keys.map(|key| (key, vec![0])).collect::<Vec<_>>(), &[]).unwrap();
    store.compact(all_keys()).unwrap();
    store
}

fn files_with(dir: &Path, bytes: &[u8]) -> Vec<PathBuf> {
    let paths = fs::read_dir(dir).unwrap().map(|entry| entry.unwrap().path());
    let paths = paths.filter(|path| !path.ends_with("reserve"));
    paths.filter(|path| fs::read(path).is_ok_and(|it| it.windows(bytes.len()).any(|it| it == bytes))).collect()
}

#[test]
fn an_index_is_visited_in_both_directions_within_and_across_prefixes() {
    let dir = tempfile::tempdir().unwrap();
    let store = filled_index(dir.path());
    for (range, want) in [
        (index_key(b'c', 2)..=index_key(b'c', 9), vec![index_key(b'c', 2), index_key(b'c', 3)]),
        (index_key(b'b', 0)..=index_key(b'b', 9), vec![]),
        (index_key(b'b', 0)..=index_key(b'c', 1), vec![index_key(b'c', 1)]),
        (index_key(b'c', 3)..=index_key(b'e', 1), vec![index_key(b'c', 3), index_key(b'e', 1)]),
    ] {
        let forward: Vec<_> = store.scan(range.clone()).unwrap().into_iter().map(|(key, _)| key).collect();
        let mut backward = Vec::new();
        let visitor = &mut |key: &[u8], _: &[u8]| {
            backward.insert(0, key.to_vec());
            true
        };
        store.visit_backward(range, visitor).unwrap();
        assert_eq!((&forward, &backward), (&want, &want));
    }
    assert!(store.size_bytes(all_keys()).unwrap() > 0);
}

/// RocksDB's own manifest names the first and the last key of each file.
#[test]
fn an_erased_key_is_in_no_file_of_an_index() {
    let dir = tempfile::tempdir().unwrap();
    let store = filled_index(dir.path());
    let erased = [b'a'; INDEX_PREFIX_BYTES];
    assert!(!files_with(dir.path(), &erased).is_empty());

    let rows: Vec<_> = (1..=3).map(|suffix| index_key(b'a', suffix)..=index_key(b'a', suffix)).collect();
    store.write(&[], &rows).unwrap();
    store.compact(all_keys()).unwrap();
    store.reopen().unwrap();
    assert_eq!(files_with(dir.path(), &erased), Vec::<PathBuf>::new());
    assert_eq!(store.scan(all_keys()).unwrap().len(), 6);
}

#[test]
fn a_damaged_index_is_reported_as_lost() {
    let dir = tempfile::tempdir().unwrap();
    drop(filled_index(dir.path()));
    let mut files = files_with(dir.path(), &[b'c'; INDEX_PREFIX_BYTES]).into_iter();
    let table = files.find(|path| path.extension().is_some_and(|kind| kind == "sst")).unwrap();
    let mut bytes = fs::read(&table).unwrap();
    bytes[10] ^= 1;
    fs::write(&table, bytes).unwrap();

    let store = RocksState::open_index(dir.path()).unwrap();
    let (report, reports) = mpsc::channel();
    store.on_lost(Box::new(move |why: &str| report.send(why.to_owned()).unwrap()));
    assert!(store.scan(all_keys()).is_err());
    assert!(reports.try_recv().is_ok());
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

/// A row like a checkpoint, which takes a block of its own.
fn row(number: u64) -> Pair {
    ([&b"cp"[..], &number.to_be_bytes(), &[0, 0, 0, 0, 0, 0, 0, 9]].concat(), vec![number as u8; 5_000])
}

const TABLE_ROWS: u64 = 200;
const LOG_ROWS: u64 = 40;

/// A closed store whose first rows are in one table, and the others in the write-ahead log.
fn filled_state(dir: &Path) {
    RocksState::open(dir).unwrap().write(&(0..TABLE_ROWS).map(row).collect::<Vec<_>>(), &[]).unwrap();
    let store = RocksState::open(dir).unwrap();
    for (key, value) in (TABLE_ROWS..TABLE_ROWS + LOG_ROWS).map(row) {
        store.put(&key, &value).unwrap();
    }
}

fn file_named(dir: &Path, part: &str) -> PathBuf {
    dir.join(files::names(dir).unwrap().into_iter().find(|name| name.contains(part)).unwrap())
}

fn flip(path: &Path, percent: usize) {
    let mut bytes = fs::read(path).unwrap();
    let at = (bytes.len() - 1) * percent / 100;
    bytes[at] ^= 1;
    fs::write(path, bytes).unwrap();
}

fn halve(path: &Path) {
    let file = fs::File::options().write(true).open(path).unwrap();
    file.set_len(file.metadata().unwrap().len() / 2).unwrap();
}

fn remove(path: &Path) {
    fs::remove_file(path).unwrap();
}

/// How many rows of [`filled_state`] the store lacks. Those that it has must be right, and visited once.
fn lost_rows(store: &RocksState) -> u64 {
    let found = store.scan(all_keys()).unwrap();
    let all: Vec<Pair> = (0..TABLE_ROWS + LOG_ROWS).map(row).collect();
    assert!(found.is_sorted_by(|before, after| before.0 < after.0));
    assert!(found.iter().all(|pair| all.contains(pair)));
    (all.len() - found.len()) as u64
}

#[test]
fn a_damaged_state_is_found_and_keeps_each_readable_row() {
    type Damage = fn(&Path);
    let cases: [(&str, Damage, RangeInclusive<u64>); 14] = [
        (".sst", |path| flip(path, 0), 1..=1),
        (".sst", |path| flip(path, 50), 1..=1),
        (".sst", |path| [20, 21, 70].into_iter().for_each(|percent| flip(path, percent)), 3..=5),
        (".sst", |path| flip(path, 100), TABLE_ROWS..=TABLE_ROWS),
        (".sst", halve, TABLE_ROWS..=TABLE_ROWS),
        (".sst", remove, TABLE_ROWS..=TABLE_ROWS),
        // RocksDB drops the rest of a block of 32 KiB.
        (".log", |path| flip(path, 10), 1..=8),
        (".log", remove, LOG_ROWS..=LOG_ROWS),
        ("MANIFEST", |path| flip(path, 50), 0..=0),
        ("MANIFEST", halve, 0..=0),
        ("MANIFEST", remove, 0..=0),
        ("CURRENT", |path| flip(path, 80), 0..=0),
        ("CURRENT", halve, 0..=0),
        ("CURRENT", remove, 0..=0),
    ];
    for (case, (file, damage, lost)) in cases.into_iter().enumerate() {
        let dir = tempfile::tempdir().unwrap();
        let dir = dir.path();
        filled_state(dir);
        RocksState::verify(dir).unwrap();
        damage(&file_named(dir, file));
        assert!(RocksState::verify(dir).is_err(), "case {case}");

        let store = RocksState::open(dir).unwrap();
        let found = lost_rows(&store);
        assert!(lost.contains(&found), "case {case} has lost {found} rows");
        assert!(store.has_damaged_copy(), "case {case}");
        store.put(b"new", b"row").unwrap();
        drop(store);
        RocksState::verify(dir).unwrap();

        let store = RocksState::open(dir).unwrap();
        assert!(store.has_damaged_copy(), "case {case}");
        store.delete_damaged_copy().unwrap();
        assert!(!dir.join("damaged").exists(), "case {case}");
        assert!(store.get(b"new").unwrap().is_some(), "case {case}");
    }
}

#[test]
fn a_newer_row_within_the_keys_of_a_bad_block_is_kept() {
    let dir = tempfile::tempdir().unwrap();
    filled_state(dir.path());
    flip(&file_named(dir.path(), ".sst"), 0);
    let (key, _) = row(0);
    RocksState::open(dir.path()).unwrap().put(&key, b"newer").unwrap();

    let store = RocksState::open(dir.path()).unwrap();
    let rows = store.scan(all_keys()).unwrap();
    assert!(store.has_damaged_copy());
    assert_eq!(rows[0], (key, b"newer".to_vec()));
    assert_eq!(rows.len() as u64, TABLE_ROWS + LOG_ROWS);
}

#[test]
fn a_reader_skips_damaged_rows_and_changes_nothing() {
    let dir = tempfile::tempdir().unwrap();
    filled_state(dir.path());
    flip(&file_named(dir.path(), ".sst"), 50);
    let before = files::names(dir.path()).unwrap();
    assert_eq!(lost_rows(&RocksState::open_read_only(dir.path()).unwrap()), 1);
    assert_eq!(files::names(dir.path()).unwrap(), before);
}

#[test]
fn a_rebuild_survives_a_crash_after_any_step() {
    let mut crash_after = 0;
    loop {
        let dir = tempfile::tempdir().unwrap();
        let dir = dir.path();
        filled_state(dir);
        flip(&file_named(dir, ".sst"), 50);
        let damaged_table = fs::read(file_named(dir, ".sst")).unwrap();

        // The steps of a rebuild, with those of `finish_replacement` file by file.
        let mut steps = 0;
        let mut is_alive = || {
            steps += 1;
            steps <= crash_after
        };
        salvage::build(dir, None).unwrap();
        let rebuilt = dir.join("rebuilt");
        let new_names = files::names(&dir.join("rebuilding")).unwrap();
        if is_alive() {
            files::commit_replacement(dir).unwrap();
        }
        for name in files::names(dir).unwrap().iter().filter(|_| is_alive()) {
            remove(&dir.join(name));
        }
        for name in new_names.iter().filter(|_| is_alive()) {
            fs::hard_link(rebuilt.join(name), dir.join(name)).unwrap();
        }
        if is_alive() {
            fs::rename(&rebuilt, dir.join("rebuilding")).unwrap();
        }

        assert_eq!(lost_rows(&RocksState::open_read_only(dir).unwrap()), 1, "{crash_after}");
        assert_eq!(lost_rows(&RocksState::open(dir).unwrap()), 1, "{crash_after}");
        RocksState::verify(dir).unwrap();
        assert!(fs::read(file_named(&dir.join("damaged/1"), ".sst")).unwrap() == damaged_table, "{crash_after}");
        assert!(!dir.join("rebuilding").exists(), "{crash_after}");
        if steps <= crash_after {
            break;
        }
        crash_after += 1;
    }
}

#[test]
fn an_open_state_keeps_its_rows_when_its_files_are_removed() {
    for part in [".log", ".sst", "MANIFEST", "CURRENT", ""] {
        let dir = tempfile::tempdir().unwrap();
        let dir = dir.path();
        filled_state(dir);
        let store = RocksState::open(dir).unwrap();
        store.put(b"a", b"only in the write-ahead log").unwrap();
        store.scan(all_keys()).unwrap();
        store.check_files();
        assert!(!store.has_damaged_copy());

        files::names(dir).unwrap().iter().filter(|name| name.contains(part)).for_each(|name| remove(&dir.join(name)));
        store.check_files();
        drop(store);
        let rows = RocksState::open(dir).unwrap().scan(all_keys()).unwrap();
        assert_eq!(rows.len() as u64, TABLE_ROWS + LOG_ROWS + 1, "{part:?}");
    }
}

fn lost_reports(store: &RocksState) -> mpsc::Receiver<String> {
    let (report, reports) = mpsc::channel();
    store.on_lost(Box::new(move |why: &str| drop(report.send(why.to_owned()))));
    reports
}

#[test]
fn a_store_whose_directory_is_replaced_is_lost() {
    let parent = tempfile::tempdir().unwrap();
    let dir = parent.path().join("state");
    let store = RocksState::open(&dir).unwrap();
    let reports = lost_reports(&store);
    fs::rename(&dir, parent.path().join("old")).unwrap();
    store.check_files();
    assert!(reports.try_recv().unwrap().contains("removed or replaced"));
    assert!(!dir.exists());

    fs::create_dir(&dir).unwrap();
    store.check_files();
    assert!(reports.try_recv().unwrap().contains("removed or replaced"));
}

/// An index without some of its rows would say that their keys do not exist.
#[test]
fn an_index_never_opens_without_some_of_its_writes() {
    type Damage = fn(&Path);
    let cases: [(&str, Damage); 3] = [(".log", |path| flip(path, 30)), (".log", remove), ("CURRENT", remove)];
    for (file, damage) in cases {
        let dir = tempfile::tempdir().unwrap();
        let store = filled_index(dir.path());
        (1..=9).for_each(|suffix| store.put(&index_key(b'g', suffix), &[0]).unwrap());
        drop(store);
        RocksState::verify_index(dir.path()).unwrap();
        damage(&file_named(dir.path(), file));
        assert!(RocksState::verify_index(dir.path()).is_err(), "{file}");
        assert!(RocksState::open_index(dir.path()).is_err(), "{file}");
    }
}

/// The next tables of the store are links to a device that is always full.
#[test]
#[cfg(target_os = "linux")]
fn a_compaction_that_runs_out_of_space_fails_and_succeeds_later() {
    let dir = tempfile::tempdir().unwrap();
    let store = filled_index(dir.path());
    let reports = lost_reports(&store);
    let erased = [b'a'; INDEX_PREFIX_BYTES];
    store.write(&[], &[index_key(b'a', 1)..=index_key(b'a', 3)]).unwrap();
    store.opened.read().db().unwrap().flush().unwrap();

    let tables = (1..100).map(|number| dir.path().join(format!("{number:06}.sst")));
    let full: Vec<_> = tables.filter(|table| std::os::unix::fs::symlink("/dev/full", table).is_ok()).collect();
    let error = store.compact(all_keys()).unwrap_err();
    assert!(error.0.contains("has failed"), "{error}");
    assert!(reports.try_recv().is_err(), "the index is intact");

    full.iter().for_each(|table| drop(fs::remove_file(table)));
    store.compact(all_keys()).unwrap();
    store.reopen().unwrap();
    assert_eq!(files_with(dir.path(), &erased), Vec::<PathBuf>::new());
}

#[test]
#[cfg(target_os = "linux")]
fn the_state_has_threads_that_the_indexes_cannot_take() {
    let dir = tempfile::tempdir().unwrap();
    let _index = filled_index(dir.path());
    let threads = |pool: &str| {
        let names = fs::read_dir("/proc/self/task").unwrap().flatten().map(|task| task.path().join("comm"));
        names.filter(|name| fs::read_to_string(name).is_ok_and(|name| name.starts_with(pool))).count()
    };
    assert_eq!(threads("rocksdb:high"), 2);
    assert_eq!(threads("rocksdb:low"), 3);
}
