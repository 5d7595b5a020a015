//! `busbar log verify | dump | export`: reads the data directory of a stopped node. `remote` reads a bucket.
//!
//! A node has one log for each Raft group. The partitions of a shared group use one log.

mod export;
mod remote;

use std::{path::PathBuf, process::ExitCode, sync::Arc};

use anyhow::{Context, ensure};
use busbar_broker::offline::{Finding, Offline, Offsets, Owner, Part, parts_of};
use busbar_rocks::RocksState;
use busbar_storage::{Entry, InspectedLog};
use clap::Subcommand;
use serde::Serialize;

use crate::output::{Format, OutputArgs, json, line};

/// Bytes of log read at once.
const READ_BYTES: usize = 4 << 20;

#[derive(clap::Args)]
pub(crate) struct Args {
    #[command(subcommand)]
    command: Command,
}

#[derive(Subcommand)]
enum Command {
    /// Check every stored byte of a stopped node, or of a bucket; exit with 1 if any is damaged
    ///
    /// Prints the damage by topic, partition and offset, and that in the state store and the key indexes. A running node
    /// repairs damage by itself from the other replicas. Use this command to inspect the damage first, or to check a suspect disk.
    Verify(VerifyArgs),
    /// Print the log entries of a stopped node, without the records
    Dump(DumpArgs),
    /// Print a topic's records from a stopped node or a bucket, in the JSON of `sub -o json`
    ///
    /// `busbar pub --input json` loads the output. The exit code is 1 if some records can't be read.
    Export(export::ExportArgs),
}

#[derive(clap::Args)]
struct VerifyArgs {
    /// The node's data directory (node.data_dir); the node must be stopped
    #[arg(required_unless_present = "remote")]
    dir: Option<PathBuf>,
    /// With --remote, only this topic
    #[arg(long, value_name = "TOPIC", requires = "remote", conflicts_with = "dir")]
    topic: Option<String>,
    /// With --remote, only this partition
    #[arg(long, value_name = "N", requires = "topic", conflicts_with = "dir")]
    partition: Option<u32>,
    #[command(flatten)]
    output: OutputArgs,
    #[command(flatten)]
    bucket: remote::RemoteArgs,
}

#[derive(clap::Args)]
struct DumpArgs {
    /// The node's data directory (node.data_dir); the node must be stopped
    dir: PathBuf,
    /// Only this topic
    #[arg(long, value_name = "TOPIC")]
    topic: Option<String>,
    /// Only this partition
    #[arg(long, value_name = "N", requires = "topic")]
    partition: Option<u32>,
    /// Only this Raft group; 0 is the catalog
    #[arg(long, value_name = "ID", conflicts_with = "topic")]
    group: Option<u64>,
    /// The first log index to print
    #[arg(long, value_name = "INDEX", default_value_t = 0)]
    from: u64,
    /// The last log index to print [default: the end]
    #[arg(long, value_name = "INDEX", default_value_t = u64::MAX, hide_default_value = true)]
    to: u64,
    #[command(flatten)]
    output: OutputArgs,
}

/// One damaged range of one partition, as JSON. A bucket has no Raft groups and entries.
#[derive(Default, Serialize)]
struct Damage<'a> {
    topic: Option<&'a str>,
    partition: Option<u32>,
    /// The Raft group. Null in a bucket, as the indexes are.
    group: Option<u64>,
    first_index: Option<u64>,
    /// The index after the last damaged entry; equal to the first when nothing is lost.
    next_index: Option<u64>,
    first_offset: Option<u64>,
    next_offset: Option<u64>,
    place: &'a str,
}

/// One entry, or one section of an entry of a shared group, as JSON.
#[derive(Serialize)]
struct Stored<'a> {
    topic: Option<&'a str>,
    /// Null for an entry of a whole Raft group. A shared group gets a line for each partition concerned.
    partition: Option<u32>,
    group: u64,
    index: u64,
    term: u64,
    /// `data`, `blank` or `members`.
    kind: &'static str,
    /// The offset after the last record of the entry or section. In a shared group, only sections with records have
    /// one.
    next_offset: Option<u64>,
    time_ms: i64,
    bytes: usize,
}

pub(crate) fn run(args: Args) -> anyhow::Result<ExitCode> {
    match args.command {
        Command::Verify(args) => verify(&args),
        Command::Dump(args) => dump(&args),
        Command::Export(args) => export::run(&args),
    }
}

pub(crate) fn open(dir: &std::path::Path) -> anyhow::Result<Offline> {
    Offline::open(dir, |dir| Ok(Arc::new(RocksState::open_read_only(dir)?)))
        .with_context(|| format!("can't read {} as a node's data directory", dir.display()))
}

fn verify(args: &VerifyArgs) -> anyhow::Result<ExitCode> {
    let Some(dir) = &args.dir else {
        return crate::block_on(remote::verify(
            &args.bucket,
            args.topic.as_deref(),
            args.partition,
            args.output.format,
        ));
    };

    let offline = open(dir)?;
    let mut logs = 0;
    let mut lost = 0;
    let mut ranges = 0;
    for log in offline.inspection().groups() {
        logs += 1;
        for finding in offline.findings(&log) {
            ranges += 1;
            lost += finding.entries.end - finding.entries.start;
            for (partition, offsets) in finding.offsets.iter().copied() {
                match args.output.format {
                    Format::Text => line(damage_text(&finding, partition, offsets))?,
                    Format::Json => json(&damage_json(&finding, partition, offsets))?,
                }
            }
        }
    }

    let others = damage_beside_logs(&offline);
    for (owner, place) in &others {
        match (args.output.format, owner) {
            (Format::Text, Some(owner)) => line(format_args!("{owner}: {place}"))?,
            (Format::Text, None) => line(place)?,
            (Format::Json, owner) => {
                let topic = owner.as_ref().and_then(|owner| owner.topic.as_deref());
                let partition = owner.as_ref().and_then(Owner::sole_partition);
                let group = owner.as_ref().map(|owner| owner.group.get());
                json(&Damage { topic, partition, group, place, ..Damage::default() })?;
            }
        }
    }

    let is_intact = ranges == 0 && others.is_empty();
    if args.output.format == Format::Text {
        let found = match ranges {
            0 if is_intact => "nothing is damaged".to_owned(),
            0 => "every entry can be read, but other files are damaged".to_owned(),
            _ => format!("{ranges} damaged ranges, {lost} entries can't be read"),
        };
        line(format_args!("{logs} logs: {found}"))?;
    }
    Ok(if is_intact { ExitCode::SUCCESS } else { ExitCode::FAILURE })
}

/// The damage in the identity and in both stores, and the logs whose checkpoint is lost.
fn damage_beside_logs(offline: &Offline) -> Vec<(Option<Owner>, String)> {
    let dir = offline.dir();
    let mut found = Vec::from_iter(offline.identity_damage().map(|damage| (None, damage)));
    for (path, verified) in
        [(dir.state(), RocksState::verify(&dir.state())), (dir.keys(), RocksState::verify_index(&dir.keys()))]
    {
        if let Err(error) = verified {
            found.push((None, format!("{} is damaged, and the node rebuilds it: {}", path.display(), error.0)));
        }
    }

    for log in offline.inspection().groups().iter().filter(|log| offline.lacks_checkpoint(log)) {
        let place = format!("its checkpoint in {} can't be read, so it needs another replica's", dir.state().display());
        found.push((Some(offline.owner(log)), place));
    }
    found
}

fn damage_text(finding: &Finding, partition: Option<u32>, offsets: Offsets) -> String {
    let Finding { owner, entries, place, .. } = finding;
    let owner = match (&owner.topic, partition) {
        (Some(topic), Some(partition)) => format!("{topic}/{partition}"),
        (None, Some(partition)) => format!("{owner}, partition {partition}"),
        (_, None) => owner.to_string(),
    };
    match entries.end - entries.start {
        0 => format!("{owner}: {place}: damaged, but no entry is lost"),
        1 => format!("{owner}: {offsets}, entry {}: damaged in {place}", entries.start),
        _ => format!("{owner}: {offsets}, entries {} to {}: damaged in {place}", entries.start, entries.end - 1),
    }
}

/// Whether a log has this topic and partition, as far as they are given.
fn matches(owner: &Owner, topic: Option<&str>, partition: Option<u32>) -> bool {
    topic.is_none_or(|wanted| owner.topic.as_deref() == Some(wanted))
        && partition.is_none_or(|wanted| owner.partitions.contains(&wanted))
}

fn damage_json(finding: &Finding, partition: Option<u32>, offsets: Offsets) -> Damage<'_> {
    Damage {
        topic: finding.owner.topic.as_deref(),
        partition,
        group: Some(finding.owner.group.get()),
        first_index: Some(finding.entries.start),
        next_index: Some(finding.entries.end),
        first_offset: offsets.0,
        next_offset: offsets.1,
        place: &finding.place,
    }
}

fn dump(args: &DumpArgs) -> anyhow::Result<ExitCode> {
    if args.from > args.to {
        crate::output::diagnose("warning: --from is above --to, so no entry is printed; swap the two");
    }

    let offline = open(&args.dir)?;
    let is_wanted = |owner: &Owner| {
        args.group.is_none_or(|group| owner.group.get() == group)
            && matches(owner, args.topic.as_deref(), args.partition)
    };
    let logs = offline.inspection().groups().into_iter().map(|log| (offline.owner(&log), log));
    let logs: Vec<_> = logs.filter(|(owner, _)| is_wanted(owner)).collect();
    ensure!(!logs.is_empty(), "no log in {} matches that topic, partition or group", args.dir.display());

    let mut is_intact = true;
    for (owner, log) in &logs {
        is_intact &= dump_log(args, owner, log)?;
    }
    Ok(if is_intact { ExitCode::SUCCESS } else { ExitCode::FAILURE })
}

/// Prints one log. Returns false if part of it can't be read.
fn dump_log(args: &DumpArgs, owner: &Owner, log: &InspectedLog) -> anyhow::Result<bool> {
    let state = log.state();
    if args.output.format == Format::Text {
        let index = |at: Option<busbar_storage::Position>| at.map_or("-".to_owned(), |at| at.index.to_string());
        let vote = log.vote().map_or("-".to_owned(), |vote| format!("node {} in term {}", vote.node, vote.term));
        let last = index(state.last);
        let committed = index(log.committed());
        line(format_args!("{owner}: last {last}, committed {committed}, purged {}, vote {vote}", index(state.purged)))?;
    }

    let (Some(first), Some(last)) = (state.first, state.last) else { return Ok(true) };
    let mut is_intact = true;
    let mut next = first.max(args.from);
    let end = last.index.min(args.to).saturating_add(1);
    while next < end {
        match log.read(next, end, READ_BYTES) {
            Ok(entries) => {
                next += entries.len() as u64;
                entries.iter().try_for_each(|entry| print_entry(args, owner, entry))?;
            }
            Err(error) => {
                is_intact = false;
                crate::output::diagnose(format_args!("{owner}: {error}"));
                // Skip only this entry, because the later ones may be readable.
                next += 1;
            }
        }
    }
    Ok(is_intact)
}

fn print_entry(args: &DumpArgs, owner: &Owner, entry: &Entry) -> std::io::Result<()> {
    let kind = match entry.kind {
        0 => "blank",
        1 => "data",
        2 => "members",
        _ => "unknown",
    };

    let Entry { index, term, time_ms, .. } = *entry;
    // A part that belongs to no partition is always printed.
    let is_wanted = |part: &Part| match (part.partition, args.partition) {
        (Some(found), Some(wanted)) => found == wanted,
        _ => true,
    };
    for Part { partition, next_offset, bytes } in parts_of(owner, entry).into_iter().filter(is_wanted) {
        match args.output.format {
            Format::Text => {
                let section = match partition {
                    Some(partition) if owner.sole_partition().is_none() => format!("  partition {partition}"),
                    _ => String::new(),
                };
                let end = next_offset.map(|offset| format!("  next offset {offset}")).unwrap_or_default();
                line(format_args!("  {index}  term {term}  {kind}{section}{end}  {bytes} bytes"))?;
            }
            Format::Json => {
                let topic = owner.topic.as_deref();
                let group = owner.group.get();
                json(&Stored { topic, partition, group, index, term, kind, next_offset, time_ms, bytes })?;
            }
        }
    }
    Ok(())
}
