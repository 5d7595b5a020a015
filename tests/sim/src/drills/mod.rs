//! Drills: what operators and buckets do to a cluster with remote storage, and the restore that follows.
//!
//! ```text
//!   a shop runs ──▶ the mishap ──▶ the cluster is lost ──▶ another restores it ──▶ records and groups are compared
//! ```
//! Copies of a cluster break the invariants of an ordinary run, so a drill has its own small workload and checks.

mod checks;
mod manifests;
mod mishaps;
mod rehearsal;
mod shop;
mod site;

use std::thread;

use clap::ValueEnum;

use self::rehearsal::Rehearsal;
use crate::{os, summary::Summary};

/// What happens to the cluster.
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub enum Drill {
    /// One of the others, by seed
    Any,
    /// A copy of its disks is started beside it
    Fork,
    /// It starts again from old disks, with or without its bucket
    OldDisks,
    /// The bucket loses objects while it runs
    Loss,
    /// The bucket loses or damages objects after it is gone
    DamagedSource,
    /// It is lost in the middle of transactions and dead letters
    Disaster,
    /// All nodes lose power under a topic that acknowledges from memory
    Power,
    /// Manifests are cut or changed while the cluster runs, and after it is gone
    DamagedManifest,
}

/// Runs a seed on its own thread. Returns its summary and its timeline.
pub fn run(seed: u64, drill: Drill) -> (Summary, String) {
    let ended = thread::scope(|scope| scope.spawn(|| run_here(seed, drill)).join());
    ended.unwrap_or_else(|panic| std::panic::resume_unwind(panic))
}

fn run_here(seed: u64, drill: Drill) -> (Summary, String) {
    os::begin(seed);
    let kinds = &Drill::value_variants()[1..];
    let drill = if drill == Drill::Any { kinds[seed as usize % kinds.len()] } else { drill };
    let mut rehearsal = Rehearsal::new(seed, drill);
    let mut summary = Summary { seed, ..Summary::default() };
    let result = mishaps::rehearse(&mut rehearsal, drill);
    if let Err(error) = &result {
        rehearsal.timeline.note(format!("{error:#}"));
    }
    let timeline = rehearsal.timeline.to_string();
    if result.is_err() {
        summary.exit_code = 1;
        summary.anomalies.insert("drill".to_owned(), 1);
        summary.story.clone_from(&timeline);
    }
    summary.trace = format!("{:016x}", rehearsal.trace.hash());
    summary.seconds = os::elapsed().as_secs_f64();
    summary.acknowledged = rehearsal.acknowledged;
    summary.faults.insert(format!("{drill:?}"), 1);
    summary.remote = std::mem::take(&mut rehearsal.bucket.audit().counts);
    // The teardown is slow, and checks nothing.
    std::mem::forget(rehearsal);
    (summary, timeline)
}
