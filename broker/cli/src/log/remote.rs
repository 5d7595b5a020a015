//! `busbar log verify --remote` and `busbar log export --remote`: read a bucket, without a cluster.
//!
//! A *diverged* history is uploaded records that were set aside when the cluster continued without them.

use std::{
    io::{self, BufWriter, Write as _},
    process::ExitCode,
    sync::Arc,
};

use anyhow::{anyhow, ensure};
use busbar_broker::{
    offline::{RemoteFinding, RemoteGroup, Scanned, Selection, remote_groups, verify_backups},
    remote::{ClusterChoice, RemoteStore, SourceCluster},
};
use busbar_env::{Clock as _, SystemClock, Tasks};

use super::{Damage, export::print_batch};
use crate::{
    bucket,
    config_flags::BucketConfigArgs,
    output::{Format, count, diagnose, json, line, printable},
};

#[derive(clap::Args)]
#[command(next_help_heading = "Reading a bucket")]
pub(super) struct RemoteArgs {
    /// Read this remote.url in place of a data directory; the cluster may be running
    #[arg(long, value_name = "URL", conflicts_with = "dir")]
    remote: Option<String>,
    /// The cluster's id, if the URL has several
    #[arg(long, value_name = "ID", requires = "remote", conflicts_with = "dir")]
    cluster: Option<String>,
    /// Read the histories that the cluster has lost, in place of its current one
    #[arg(long, requires = "remote", conflicts_with = "dir")]
    diverged: bool,
    #[command(flatten)]
    config: BucketConfigArgs,
}

impl RemoteArgs {
    /// The cluster, and its Raft groups that may have this topic and partition.
    async fn open(
        &self,
        topic: Option<&str>,
        partition: Option<u32>,
    ) -> anyhow::Result<(SourceCluster, Vec<RemoteGroup>)> {
        let url = self.remote.as_deref().unwrap_or_default();
        let config = self.config.load(url)?;
        let buckets = Arc::new(bucket::own_buckets(&config.remote));
        let store = RemoteStore::new(buckets, &config, Arc::new(SystemClock), Tasks::new());
        let choice = ClusterChoice { wanted: self.cluster.as_deref(), own: None, now_ms: SystemClock.unix_ms() };
        let source = SourceCluster::find(&store.root(url), choice).await.map_err(|refusal| anyhow!(refusal.message))?;

        let mut groups = remote_groups(&source, topic).await.map_err(|cause| anyhow!(cause))?;
        if let Some((topic, only)) = topic.zip(partition) {
            // `partitions` is empty if the metadata's backup lacks the topic. Such a group may have any partition.
            groups.retain(|group| group.partitions.is_empty() || group.partitions.contains(&only));
            ensure!(!groups.is_empty(), "topic {topic} has no partition {only} in {}", source.dir);
        }
        Ok((source, groups))
    }
}

/// Reads all selected objects of the bucket, and prints each fault. Exits with 1 if there is any.
pub(super) async fn verify(
    args: &RemoteArgs,
    topic: Option<&str>,
    partition: Option<u32>,
    format: Format,
) -> anyhow::Result<ExitCode> {
    let (source, groups) = args.open(topic, partition).await?;

    let mut manifests = 0;
    let mut backups = 0;
    let mut batches = 0_u64;
    let mut faults = 0_u64;

    // Backups belong to the whole cluster, so a check of one topic or of the diverged histories leaves them out.
    if topic.is_none() && !args.diverged {
        let (checked, findings) = verify_backups(&source).await?;
        for finding in &findings {
            faults += 1;
            print_damage(finding, format)?;
        }
        backups = checked;
    }

    for group in &groups {
        let each = |scanned| {
            match scanned {
                Scanned::Batch { .. } => batches += 1,
                Scanned::Damage(finding) => {
                    faults += 1;
                    print_damage(&finding, format)?;
                }
            }
            anyhow::Ok(())
        };
        manifests += group.scan(Selection { partition, is_diverged: args.diverged }, each).await?;
    }

    if format == Format::Text {
        let found = if faults == 0 { "nothing is damaged".to_owned() } else { count(faults, "fault") };
        let backups = count(backups as u64, "backup");
        let manifests = count(manifests as u64, "manifest");
        let noun = if batches == 1 { "batch" } else { "batches" };
        line(format_args!("{}: {backups}, {manifests}, {batches} intact {noun}: {found}", source.dir))?;
    }
    Ok(if faults == 0 { ExitCode::SUCCESS } else { ExitCode::FAILURE })
}

pub(super) async fn export(args: &RemoteArgs, topic: &str, partition: Option<u32>) -> anyhow::Result<ExitCode> {
    let (source, groups) = args.open(Some(topic), partition).await?;
    source.catalog.damage.iter().for_each(|damage| diagnose(format_args!("warning: {damage}")));

    let mut out = BufWriter::new(io::stdout().lock());
    let mut is_complete = true;
    let mut manifests = 0;
    for group in &groups {
        let each = |scanned| {
            match scanned {
                Scanned::Batch { partition, batch, from } => {
                    if let Err(error) = print_batch(&mut out, topic, partition, batch, from.get())? {
                        is_complete = false;
                        diagnose(format_args!(
                            "records are missing: {topic}/{partition}: a batch can't be decoded: {error}"
                        ));
                    }
                }
                Scanned::Damage(finding) => {
                    for damage in damage_lines(&finding) {
                        is_complete = false;
                        diagnose(format_args!("records are missing: {damage}"));
                    }
                }
            }
            anyhow::Ok(())
        };
        manifests += group.scan(Selection { partition, is_diverged: args.diverged }, each).await?;
    }

    out.flush()?;
    let lacks_lost_history = args.diverged && manifests == 0 && is_complete;
    ensure!(!lacks_lost_history, "topic {topic} has no lost history in {}", source.dir);
    Ok(if is_complete { ExitCode::SUCCESS } else { ExitCode::FAILURE })
}

/// Prints one line for each partition that the finding affects.
fn print_damage(finding: &RemoteFinding, format: Format) -> io::Result<()> {
    if format == Format::Text {
        return damage_lines(finding).try_for_each(line);
    }

    let topic = finding.topic.as_deref();
    let place = &finding.cause;
    for &(partition, offsets) in &finding.offsets {
        json(&Damage {
            topic,
            partition,
            first_offset: offsets.0,
            next_offset: offsets.1,
            place,
            ..Damage::default()
        })?;
    }
    Ok(())
}

fn damage_lines(finding: &RemoteFinding) -> impl Iterator<Item = String> {
    let RemoteFinding { topic, offsets, cause } = finding;
    offsets.iter().map(move |(partition, offsets)| {
        printable(&match (topic, partition) {
            (Some(topic), Some(partition)) => format!("{topic}/{partition}: {offsets}: {cause}"),
            (Some(topic), None) => format!("{topic}: {cause}"),
            (None, _) => cause.clone(),
        })
    })
}
