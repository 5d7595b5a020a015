//! Fuzzes log recovery. The input changes bytes in a valid log directory, truncates or deletes files, and may fix up
//! the checksums. The engine must open the directory or return an error. If it opens, it reads, writes, closes and
//! reopens. It must never panic, hang, or allocate by a length in a file.
//!
//! Input: one byte (odd: fix the checksums), then changes. Each change is a file (1 byte), a position in the used part
//! of the file (2 bytes), a count (1 byte) and that many bytes. Counts of 250 and above select other file operations.
#![no_main]

use std::{
    path::{Path, PathBuf},
    pin::pin,
    sync::{Arc, LazyLock},
    task::{Context, Poll, Waker},
    time::Duration,
};

use busbar_storage::{
    Entry, GroupId, LogEngine, LogOptions, Position, ReadMode, Threading, Vote,
    sim::{SimVfs, forge},
    vfs::Vfs,
};
use bytes::Bytes;
use libfuzzer_sys::fuzz_target;

const DIR: &str = "/log";

fn options() -> LogOptions {
    LogOptions {
        file_bytes: 64 << 10,
        files_min: 2,
        files_max: 6,
        segment_bytes: 64 << 10,
        index_interval_bytes: 1024,
        tail_cache_bytes: 4 << 10,
        retire_step_bytes: 8 << 10,
        append_wait: Duration::ZERO,
        threading: Threading::Manual,
        ..LogOptions::default()
    }
}

fn entry(index: u64, term: u64, bytes: usize) -> Entry {
    let payload = Bytes::from(vec![index as u8; bytes]);
    Entry { term, index, kind: 1, mark: index.saturating_mul(10), time_ms: index as i64, head_len: 4, payload }
}

/// Three groups: one with a long log, one with a short log, and one that was truncated and purged and has a vote.
static LOG_DIR: LazyLock<(SimVfs, Vec<PathBuf>)> = LazyLock::new(|| {
    let vfs = SimVfs::new();
    let (engine, _) = LogEngine::open(Arc::new(vfs.clone()), Path::new(DIR), options()).expect("a new directory");
    let logs = [1, 2, 3].map(|id| engine.group(GroupId(id)).expect("a new group"));
    for index in 1..=220 {
        logs[0].append(vec![entry(index, 1 + index / 90, 900)], Box::new(|_| ())).expect("appended");
        logs[0].save_committed(Some(Position { term: 1 + index / 90, index }));
        if index % 40 == 0 {
            logs[1].append(vec![entry(index / 40, 1, 30)], Box::new(|_| ())).expect("appended");
        }
        engine.drive();
    }
    logs[2].append((1..=9).map(|index| entry(index, 2, 50)).collect(), Box::new(|_| ())).expect("appended");
    logs[2].save_vote(Vote { term: 4, node: 2, committed: false }, Box::new(|_| ())).expect("voted");
    logs[2].save_committed(Some(Position { term: 2, index: 5 }));
    logs[2].truncate_after(Some(7)).expect("cut");
    logs[2].purge(Position { term: 2, index: 3 });
    engine.drive();
    engine.close();
    let paths = vfs.paths().into_iter().filter(|path| vfs.content(path).is_some_and(|bytes| !bytes.is_empty()));
    let paths = paths.collect();
    (vfs, paths)
});

fn change(vfs: &SimVfs, input: &[u8]) -> Option<()> {
    let (flags, mut rest) = input.split_first()?;
    while let [file, high, low, count, more @ ..] = rest {
        let path = &LOG_DIR.1[*file as usize % LOG_DIR.1.len()];
        let Some(mut bytes) = vfs.content(path) else { break };
        let used = bytes.iter().rposition(|byte| *byte != 0).map_or(1, |last| last + 1);
        // Steps of four bytes let two input bytes cover the file and hit the start of fields.
        let at = (usize::from(*high) << 8 | usize::from(*low)) * 4 % used;
        rest = more;
        match count {
            250..=251 => drop(vfs.remove_file(path)),
            252..=253 => bytes.truncate(at),
            254..=255 => {
                let end = (at + 4096).min(bytes.len());
                bytes[at..end].fill(0);
            }
            count => {
                let new = more.get(..usize::from(*count))?;
                rest = &more[new.len()..];
                let end = (at + new.len()).min(bytes.len());
                bytes[at..end].copy_from_slice(&new[..end - at]);
            }
        }
        vfs.set_content(path, bytes);
    }
    for path in vfs.paths().iter().filter(|_| flags & 1 == 1) {
        let mut bytes = vfs.content(path)?;
        forge::seal(path, &mut bytes);
        vfs.set_content(path, bytes);
    }
    Some(())
}

/// Reads complete immediately when the engine is driven manually.
fn now<T>(future: impl Future<Output = T>) -> Option<T> {
    match pin!(future).poll(&mut Context::from_waker(Waker::noop())) {
        Poll::Ready(value) => Some(value),
        Poll::Pending => None,
    }
}

fn work(vfs: &SimVfs) -> bool {
    let Ok((engine, _)) = LogEngine::open(Arc::new(vfs.clone()), Path::new(DIR), options()) else { return false };
    for id in engine.groups().into_iter().take(8) {
        let Ok(log) = engine.group(id) else { continue };
        let state = log.state();
        let first = state.first.unwrap_or(0);
        let last = state.last.map_or(0, |at| at.index);
        let mut next = first;
        for _ in 0..400 {
            if next > last {
                break;
            }
            next = match now(log.read(next, last.saturating_add(1), 8 << 10, ReadMode::Full)) {
                Some(Ok(entries)) => next + entries.len() as u64,
                _ => next + 1,
            };
        }
        let _ = now(log.find_mark(state.last_mark.unwrap_or(0) / 2));
        let _ = now(log.find_time(100));
        let _ = now(log.term_of(last));
        let _ = now(log.scrub(None, 1 << 20));
        let _ = log.size_bytes();
        let _ = log.oldest_segments();
        let mut more = entry(last.saturating_add(1), state.last.map_or(1, |at| at.term), 700);
        more.mark = state.last_mark.unwrap_or(0);
        if log.append(vec![more], Box::new(|_| ())).is_ok() {
            log.save_committed(log.state().last);
        }
        engine.drive();
    }
    engine.close();
    true
}

fuzz_target!(|input: &[u8]| {
    let vfs = LOG_DIR.0.fork();
    change(&vfs, input);
    if work(&vfs) {
        work(&vfs);
    }
});
