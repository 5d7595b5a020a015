//! `busbar-bench disk`: measures the disk alone, as a baseline for a cluster on it. It runs one sequential writer per
//! replica, and each repeatedly writes and syncs 1 MiB in a preallocated file. With `--new` the files grow instead, as
//! a log's do; newly allocated blocks take longer to sync.
//!
//! A cluster whose replicas share one disk writes each record once per replica, so its throughput is at most that of
//! *one* writer.

use std::{
    fs::{self, File},
    io::{Seek as _, SeekFrom, Write as _},
    path::{Path, PathBuf},
    time::Duration,
};

use anyhow::Context as _;
use clap::Args;
use serde::Serialize;

use crate::load::{
    clock::Clock,
    options::{Output, positive_duration},
    payload::{Filler, RunId},
};

/// Measures the disk that holds a directory, with concurrent writers that each repeatedly write and sync 1 MiB
#[derive(Clone, Debug, Args)]
pub(crate) struct Options {
    /// Directory to write in, on the same disk as the brokers' data
    dir: PathBuf,
    /// Number of concurrent writers; use the number of replicas that share the disk
    #[arg(long, default_value_t = 3, value_name = "N", value_parser = clap::value_parser!(u8).range(1..=64))]
    writers: u8,
    /// Write new 64 MiB files instead of overwriting one
    #[arg(long)]
    new: bool,
    /// Measured time, in seconds or as 500ms, 2m, ...
    #[arg(long, default_value = "3", value_name = "TIME", value_parser = positive_duration)]
    duration: Duration,
    /// Output format; json prints one object
    #[arg(short, long, default_value = "text", value_name = "FORMAT")]
    output: Output,
}

/// Measures the disk and returns the output to print.
///
/// # Errors
/// A file can't be written.
pub(crate) fn run(options: &Options) -> anyhow::Result<String> {
    let Options { dir, writers, new, duration, output } = options;
    let baseline = DiskBaseline::measure(&vec![dir.clone(); usize::from(*writers)], *new, *duration)?;
    Ok(match output {
        Output::Text => baseline.line() + "\n",
        Output::Json => serde_json::to_string(&baseline).context("write the results as JSON")? + "\n",
    })
}

/// The size of each write. Every write is synced.
const WRITE_BYTES: usize = 1 << 20;
/// The size of each writer's file. The writer wraps around at the end.
const FILE_BYTES: u64 = 64 << 20;

/// The throughput of the disk alone.
#[derive(Clone, Copy, Debug, PartialEq, Serialize)]
pub(crate) struct DiskBaseline {
    /// The number of concurrent writers.
    pub(crate) writers: usize,
    /// Whether they wrote new files.
    pub(crate) new: bool,
    /// The synced throughput of all writers, in millions of bytes per second.
    pub(crate) megabytes_per_second: f64,
    /// The synced writes per second of all writers.
    pub(crate) syncs_per_second: f64,
}

impl DiskBaseline {
    /// The throughput of one writer, which is the most that a cluster on this disk can acknowledge.
    pub(crate) fn each(&self) -> f64 {
        self.megabytes_per_second / self.writers.max(1) as f64
    }

    /// The result as text.
    pub(crate) fn line(&self) -> String {
        format!(
            "disk: {} sequential writers at once, 1 MiB and fdatasync each{}: {:.1} MB/s together, {:.1} MB/s each, \
             {:.0} syncs/s",
            self.writers,
            if self.new { ", new files" } else { "" },
            self.megabytes_per_second,
            self.each(),
            self.syncs_per_second
        )
    }

    /// Runs one writer in each directory, overwriting one file or writing `new` ones. Blocks for a little longer than
    /// `time`.
    ///
    /// # Errors
    /// A file can't be written.
    pub(crate) fn measure(dirs: &[PathBuf], new: bool, time: Duration) -> anyhow::Result<Self> {
        let pattern = Filler::new(RunId::random().0, 0).bytes();
        let mut files = Vec::new();
        for (index, dir) in dirs.iter().enumerate() {
            files.push(Scratch::filled(dir, index)?);
        }
        let clock = Clock::start();
        let results = std::thread::scope(|scope| {
            let write = |scratch| scope.spawn(|| write_until(scratch, &pattern, new, (clock, time)));
            let threads: Vec<_> = files.iter_mut().map(write).collect();
            threads.into_iter().map(|thread| thread.join()).collect::<Vec<_>>()
        });
        let mut rates = Vec::new();
        for result in results {
            let written = result.map_err(|_| anyhow::Error::msg("a disk writer panicked"))?;
            rates.push(written.context("measure the disk")?);
        }
        let syncs_per_second: f64 = rates.iter().sum();
        Ok(Self {
            writers: rates.len(),
            new,
            megabytes_per_second: syncs_per_second * WRITE_BYTES as f64 / 1e6,
            syncs_per_second,
        })
    }
}

/// Writes and syncs for `time`. Returns the synced writes per second of the actual duration.
fn write_until(
    scratch: &mut Scratch,
    pattern: &[u8],
    new: bool,
    (clock, time): (Clock, Duration),
) -> std::io::Result<f64> {
    let begin = clock.now();
    let end = begin.after(time);
    let mut writes = 0u64;
    loop {
        let at = (writes * WRITE_BYTES as u64) % FILE_BYTES;
        if new && at == 0 {
            scratch.file.set_len(0)?;
        }
        scratch.file.seek(SeekFrom::Start(at))?;
        // Use a different part of the pattern each time, so that no storage layer can deduplicate the blocks.
        let from = (writes as usize * 4_099) % (pattern.len() - WRITE_BYTES);
        scratch.file.write_all(&pattern[from..from + WRITE_BYTES])?;
        scratch.file.sync_data()?;
        writes += 1;
        let now = clock.now();
        if now >= end {
            return Ok(writes as f64 / Duration::from_nanos(now.since(begin)).as_secs_f64());
        }
    }
}

/// A temporary file that is deleted on drop.
struct Scratch {
    file: File,
    path: PathBuf,
}

impl Scratch {
    /// Creates and syncs a file of zeros, so that its blocks are allocated before the measurement.
    fn filled(dir: &Path, index: usize) -> anyhow::Result<Self> {
        let path = dir.join(format!(".busbar-bench-{}-{index}", std::process::id()));
        let file = File::create(&path).with_context(|| format!("create {}", path.display()))?;
        let mut scratch = Self { file, path };
        let zeros = vec![0u8; WRITE_BYTES];
        for _ in 0..FILE_BYTES / WRITE_BYTES as u64 {
            scratch.file.write_all(&zeros).with_context(|| format!("fill {}", scratch.path.display()))?;
        }
        scratch.file.sync_all().with_context(|| format!("sync {}", scratch.path.display()))?;
        Ok(scratch)
    }
}

impl Drop for Scratch {
    fn drop(&mut self) {
        // It does not matter if the file is already gone.
        let _ = fs::remove_file(&self.path);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_disk_is_measured_and_left_as_it_was() {
        let dir = tempfile::tempdir().expect("a directory");
        let both = [dir.path().to_path_buf(), dir.path().to_path_buf()];
        for new in [false, true] {
            let result = DiskBaseline::measure(&both, new, Duration::from_millis(20)).expect("measured");
            assert_eq!(result.writers, 2);
            assert!(result.megabytes_per_second > 0.0);
            assert!(result.each() * 2.0 <= result.megabytes_per_second * 1.001);
            assert_eq!(fs::read_dir(dir.path()).expect("still there").count(), 0);
        }
        let missing = dir.path().join("missing");
        assert!(DiskBaseline::measure(&[missing], false, Duration::ZERO).is_err(), "no such directory");
    }

    #[test]
    fn the_line_names_both_figures() {
        let baseline = DiskBaseline { writers: 3, new: false, megabytes_per_second: 300.0, syncs_per_second: 286.1 };
        let want = "disk: 3 sequential writers at once, 1 MiB and fdatasync each: 300.0 MB/s together, 100.0 MB/s each, \
                    286 syncs/s";
        assert_eq!(baseline.line(), want);
    }
}
