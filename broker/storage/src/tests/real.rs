//! Tests with the engine's own threads: on a real directory, and on a simulated disk that loses power.

use std::path::Path;
use std::sync::Arc;
use std::sync::mpsc::channel;

use parking_lot::Mutex;

use super::basic::{DIR, block, entry, options};
use crate::sim::{Loss, SimVfs};
use crate::vfs::real::RealVfs;
use crate::*;

fn threaded() -> LogOptions {
    LogOptions { threading: Threading::Threads, ..options() }
}

fn runtime() -> tokio::runtime::Runtime {
    tokio::runtime::Builder::new_multi_thread().worker_threads(2).enable_all().build().unwrap()
}

/// Appends and waits until it is durable.
async fn append(log: &GroupLog, entries: Vec<Entry>) {
    let last = entries.last().map_or(0, |e| e.index);
    log.append(entries, Box::new(|_| ())).unwrap();
    log.wait_durable(last).await.unwrap();
}

#[test]
fn a_real_directory_keeps_acknowledged_entries() {
    for promote_files in [false, true] {
        write_and_reopen(promote_files);
    }
}

fn write_and_reopen(promote_files: bool) {
    let dir = tempfile::tempdir().unwrap();
    let path = dir.path().join("node");
    let options = LogOptions { direct_io: true, promote_files, ..threaded() };
    runtime().block_on(async {
        let (engine, _) = LogEngine::open(Arc::new(RealVfs::default()), &path, options.clone()).unwrap();
        let tasks: Vec<_> = (0..8u64)
            .map(|id| {
                let log = engine.group(GroupId(id)).unwrap();
                tokio::spawn(async move {
                    for i in (1..=200).step_by(2) {
                        append(&log, vec![entry(i, 1, 700), entry(i + 1, 1, 5000)]).await;
                        log.save_committed(Some(Position { term: 1, index: i + 1 }));
                        let read = log.read(i / 2 + 1, i + 2, 20_000, ReadMode::Full).await.unwrap();
                        assert_eq!(read[0].index, i / 2 + 1);
                    }
                    log.save_vote(Vote { term: id, node: 1, committed: true }, Box::new(|_| ())).unwrap();
                })
            })
            .collect();
        for task in tasks {
            task.await.unwrap();
        }
        // With promotion, it depends on timing whether any entry is copied.
        let stats = engine.stats();
        assert!(stats.retired_bytes > 0 || (promote_files && stats.promoted_bytes > 0), "{stats:?}");
        engine.close();
        assert!(engine.group(GroupId(1)).is_err(), "closed");
    });
    runtime().block_on(async {
        let (engine, report) = LogEngine::open(Arc::new(RealVfs::default()), &path, options).unwrap();
        assert!(report.clean, "{report:?}");
        assert!(report.torn.is_none(), "{report:?}");
        assert!(report.damaged.is_empty(), "{report:?}");
        for id in 0..8u64 {
            let log = engine.group(GroupId(id)).unwrap();
            assert_eq!(log.read_vote(), Some(Vote { term: id, node: 1, committed: true }));
            let all = log.read(1, 201, usize::MAX, ReadMode::Full).await.unwrap();
            let want: Vec<Entry> = (1..=200).map(|i| entry(i, 1, if i % 2 == 1 { 700 } else { 5000 })).collect();
            assert!(all == want, "group {id}");
            assert!(log.size_bytes() > 500_000);
        }
        engine.remove_group(GroupId(3)).unwrap();
        assert!(!engine.groups().contains(&GroupId(3)));
    });
    assert!(path.join("groups").exists());
}

/// Entry point of the second process of the test below; does nothing on its own.
#[test]
fn second_process() {
    let Ok(dir) = std::env::var("BUSBAR_STORAGE_TEST_SECOND") else { return };
    match LogEngine::open(Arc::new(RealVfs::default()), Path::new(&dir), threaded()) {
        Err(error @ OpenError::Locked(_)) => assert!(error.to_string().contains("in use by another process")),
        other => panic!("{other:?}"),
    }
}

#[test]
fn a_second_process_is_refused() {
    let dir = tempfile::tempdir().unwrap();
    let (engine, _) = LogEngine::open(Arc::new(RealVfs::default()), dir.path(), threaded()).unwrap();
    assert!(matches!(LogEngine::open(Arc::new(RealVfs::default()), dir.path(), threaded()), Err(OpenError::Locked(_))));
    let second = std::process::Command::new(std::env::current_exe().unwrap())
        .args(["--exact", "tests::real::second_process"])
        .env("BUSBAR_STORAGE_TEST_SECOND", dir.path())
        .output()
        .unwrap();
    let stdout = String::from_utf8_lossy(&second.stdout);
    assert!(second.status.success(), "{stdout}");
    // A filter that matches no test succeeds too.
    assert!(stdout.contains("1 passed"), "{stdout}");
    engine.close();
    LogEngine::open(Arc::new(RealVfs::default()), dir.path(), threaded()).unwrap();
}

#[test]
fn callbacks_may_append() {
    let vfs = SimVfs::new();
    let (engine, _) = LogEngine::open(Arc::new(vfs), Path::new(DIR), threaded()).unwrap();
    let log = engine.group(GroupId(1)).unwrap();
    let (sender, receiver) = channel();
    let again = log.clone();
    let first = move |result: std::io::Result<()>| {
        result.unwrap();
        let done = Box::new(move |result| sender.send(result).unwrap());
        again.append(vec![entry(2, 1, 10)], done).unwrap();
    };
    log.append(vec![entry(1, 1, 10)], Box::new(first)).unwrap();
    receiver.recv().unwrap().unwrap();
    assert_eq!(log.durable_index(), Some(2));
}

#[test]
fn waiting_ends_when_the_entry_is_cut_or_the_engine_closes() {
    let vfs = SimVfs::new();
    let (engine, _) = LogEngine::open(Arc::new(vfs), Path::new(DIR), options()).unwrap();
    let log = engine.group(GroupId(1)).unwrap();
    log.append(vec![entry(1, 1, 10), entry(2, 1, 10)], Box::new(|_| ())).unwrap();
    runtime().block_on(async {
        let waits = [1, 2].map(|index| {
            let log = log.clone();
            tokio::spawn(async move { log.wait_durable(index).await })
        });
        tokio::task::yield_now().await;
        log.truncate_after(Some(1)).unwrap();
        engine.drive();
        let [first, second] = waits;
        assert!(first.await.unwrap().is_ok());
        assert!(second.await.unwrap().is_err());
    });
    engine.close();
    assert!(block(log.wait_durable(1)).is_ok());
}

/// Length of the trace at the acknowledgement, group, last index.
type Acks = Arc<Mutex<Vec<(usize, u64, u64)>>>;

/// Three writers race with the journal and maintenance threads, and power is lost at random points of the trace. Every
/// acknowledged entry survives and is readable.
#[test]
fn power_loss_under_racing_threads() {
    for round in 0..6u64 {
        let vfs = SimVfs::new();
        vfs.record();
        let (engine, _) = LogEngine::open(Arc::new(vfs.clone()), Path::new(DIR), threaded()).unwrap();
        let acks = Acks::default();
        let tasks: Vec<_> = (0..3u64)
            .map(|id| {
                let log = engine.group(GroupId(id)).unwrap();
                let vfs = vfs.clone();
                let acks = Arc::clone(&acks);
                std::thread::spawn(move || drive_one(&log, &vfs, &acks, id, round))
            })
            .collect();
        tasks.into_iter().for_each(|task| task.join().unwrap());
        drop(engine);
        let len = vfs.trace_len();
        for crash in 0..150u64 {
            let changes = (crash * 7919 + round * 31) as usize % (len + 1);
            let loss = match crash % 3 {
                0 => Loss::All,
                1 => Loss::None,
                _ => Loss::Some(crash * 17 + round),
            };
            let found = Arc::new(vfs.crashed_at(changes, loss));
            let (engine, report) = LogEngine::open(found, Path::new(DIR), options()).unwrap();
            assert!(report.damaged.is_empty());
            for id in 0..3u64 {
                let log = engine.group(GroupId(id)).unwrap();
                let acked = acks.lock().iter().filter(|a| a.0 <= changes && a.1 == id).map(|a| a.2).max().unwrap_or(0);
                let last = log.state().last.map_or(0, |at| at.index);
                assert!(
                    last >= acked,
                    "round {round}, {changes} of {len}, {loss:?}: group {id} ends at {last} < {acked}"
                );
                super::basic::read_all(&log);
            }
        }
    }
}

/// Appends entries, and commits and purges behind them. Occasionally truncates unacknowledged entries.
fn drive_one(log: &GroupLog, vfs: &SimVfs, acks: &Acks, id: u64, round: u64) {
    let mut next = 1u64;
    let mut term = 1u64;
    for step in 0..120u64 {
        let entries: Vec<Entry> = (next..next + 3).map(|i| entry(i, term, 200 + (i * 97 % 900) as usize)).collect();
        next += 3;
        let (sender, receiver) = channel();
        let acks = Arc::clone(acks);
        let vfs = vfs.clone();
        let last = next - 1;
        let done = move |result: std::io::Result<()>| {
            result.unwrap();
            acks.lock().push((vfs.trace_len(), id, last));
            let _ = sender.send(());
        };
        if (step + round) % 9 == 8 {
            // Never acknowledged, and truncated right away.
            log.append_lazy(entries, Box::new(|_| ())).unwrap();
            log.truncate_after(Some(next - 4)).unwrap();
            next -= 3;
            term += 1;
            continue;
        }
        log.append(entries, Box::new(done)).unwrap();
        if step % 4 != 3 {
            receiver.recv().unwrap();
            log.save_committed(Some(Position { term, index: next - 1 }));
            if step % 10 == 5 && next > 40 {
                log.purge(Position { term, index: next - 40 });
            }
        } else {
            receiver.recv().unwrap();
        }
    }
}

/// Damage to the last batch looks like a torn write, although the batch may have been acknowledged. Once the idle
/// writer confirms the batch, the damage is recognized.
#[test]
fn the_last_batch_is_confirmed_when_the_journal_is_idle() {
    let vfs = SimVfs::new();
    let (engine, _) = LogEngine::open(Arc::new(vfs.clone()), Path::new(DIR), threaded()).unwrap();
    let (sender, receiver) = channel();
    let disk = vfs.clone();
    let running = engine.clone();
    // The writer itself runs this, so it can't confirm the batch first.
    let done = move |result: std::io::Result<()>| {
        result.unwrap();
        sender.send((disk.fork(), running.stats().journal_bytes)).unwrap();
    };
    engine.group(GroupId(1)).unwrap().append(vec![entry(1, 1, 900)], Box::new(done)).unwrap();
    let (killed, written) = receiver.recv().unwrap();
    while engine.stats().journal_bytes == written {
        std::thread::sleep(std::time::Duration::from_millis(20));
    }
    let proved = vfs.fork();
    let name = Path::new(DIR).join("journal/0000.journal");
    for (vfs, is_known) in [(killed, false), (proved, true)] {
        let mut bytes = vfs.content(&name).unwrap();
        let at = bytes.windows(900).position(|window| window == &entry(1, 1, 900).payload[..]).unwrap();
        bytes[at + 100..at + 200].fill(0);
        vfs.set_content(&name, bytes);
        let (_, report) = LogEngine::open(Arc::new(vfs), Path::new(DIR), options()).unwrap();
        assert_eq!((report.torn.is_some(), report.damaged.len()), (!is_known, usize::from(is_known)));
    }
}

/// One switch to the blocking pool per entry would make opening replicas after a kill take seconds.
#[tokio::test]
async fn scattered_entries_are_read_in_few_calls_to_the_blocking_pool() {
    let dir = tempfile::tempdir().unwrap();
    let options = || LogOptions { file_bytes: 8 << 20, ..LogOptions::default() };
    let open = || LogEngine::open(Arc::new(RealVfs::default()), dir.path(), options()).unwrap().0;
    let engine = open();
    for index in 1..=100 {
        for (group, bytes) in [(1, 100), (2, 20 << 10)] {
            let log = engine.group(GroupId(group)).unwrap();
            log.append(vec![entry(index, 1, bytes)], Box::new(|_| ())).unwrap();
            log.wait_durable(index).await.unwrap();
        }
    }
    engine.close();
    drop(engine);

    let engine = open();
    let log = engine.group(GroupId(1)).unwrap();
    let mut read = std::pin::pin!(log.read(1, 101, 1 << 20, ReadMode::Full));
    let mut polls = 0;
    let counted = std::future::poll_fn(|cx| {
        polls += 1;
        read.as_mut().poll(cx)
    });
    assert_eq!(counted.await.unwrap(), (1..=100).map(|index| entry(index, 1, 100)).collect::<Vec<_>>());
    assert!(polls <= 5, "{polls}");
}
