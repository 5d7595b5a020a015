//! Tests of an engine whose files are changed under it, in a real directory.

use std::fs;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::mpsc::channel;

use super::basic::{entry, options};
use crate::vfs::real::RealVfs;
use crate::*;

/// Appends and commits enough entries to recycle journal files and to fill segments, with a check after each.
fn fill(engine: &LogEngine, watch: &mut FileWatch) {
    let log = engine.group(GroupId(1)).unwrap();
    for index in 1..=300 {
        log.append(vec![entry(index, 1, 5000)], Box::new(drop)).unwrap();
        log.save_committed(Some(Position { term: 1, index }));
        if index == 150 {
            log.purge(Position { term: 1, index: 100 });
        }
        engine.drive();
        assert!(watch.check(), "the engine's own changes must not stop it");
    }
}

fn file_in(dir: &Path, extension: &str) -> PathBuf {
    let paths = fs::read_dir(dir).unwrap().map(|entry| entry.unwrap().path());
    paths.filter(|path| path.extension().is_some_and(|found| found == extension)).min().unwrap()
}

#[test]
fn an_engine_stops_when_its_files_are_removed_replaced_or_truncated() {
    fn journal(dir: &Path) -> PathBuf {
        file_in(&dir.join("journal"), "journal")
    }
    let changes: [fn(&Path); 8] = [
        |dir| fs::remove_dir_all(dir).unwrap(),
        |dir| fs::rename(dir, dir.with_extension("moved")).unwrap(),
        |dir| fs::remove_dir_all(dir.join("groups")).unwrap(),
        |dir| fs::remove_file(dir.join("LOCK")).unwrap(),
        |dir| fs::remove_file(journal(dir)).unwrap(),
        |dir| fs::write(journal(dir), "").unwrap(),
        |dir| {
            fs::copy(journal(dir), dir.join("copy")).unwrap();
            fs::rename(dir.join("copy"), journal(dir)).unwrap();
        },
        |dir| fs::remove_file(file_in(&dir.join(format!("groups/{:016x}", 1)), "log")).unwrap(),
    ];
    for (case, change) in changes.into_iter().enumerate() {
        let parent = tempfile::tempdir().unwrap();
        let dir = parent.path().join("log");
        let options = LogOptions { promote_files: false, ..options() };
        let (engine, _) = LogEngine::open(Arc::new(RealVfs::default()), &dir, options).unwrap();
        let (report, reports) = channel();
        engine.on_fatal(move |reason| report.send(reason.to_owned()).unwrap());
        let mut watch = FileWatch::new(&engine);
        fill(&engine, &mut watch);

        change(&dir);
        assert!((0..10).any(|_| !watch.check()), "case {case}");
        assert!(reports.try_recv().unwrap().contains("while the node ran"), "case {case}");
        let log = engine.find(GroupId(1)).unwrap();
        assert!(log.append(vec![entry(301, 1, 10)], Box::new(drop)).is_err(), "case {case}");
    }
}

#[test]
fn a_write_that_misses_a_file_before_the_watch_names_the_same_cause() {
    let dir = tempfile::tempdir().unwrap();
    let options = LogOptions { promote_files: false, ..options() };
    let (engine, _) = LogEngine::open(Arc::new(RealVfs::default()), &dir.path().join("log"), options).unwrap();
    let (report, reports) = channel();
    engine.on_fatal(move |reason| report.send(reason.to_owned()).unwrap());

    engine.core().poison("move entries into segments", &std::io::Error::from(std::io::ErrorKind::NotFound));
    assert!(reports.try_recv().unwrap().contains("while the node ran. Put back"));
}
