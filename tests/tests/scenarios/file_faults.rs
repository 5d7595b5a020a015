//! Damages, truncates, removes and write-protects each kind of file in a data directory, while a node of three runs and
//! while it is stopped. Each time, the node recovers by itself or stops with advice that works, no acknowledged record
//! is lost, and `log verify` agrees with the node.
//!
//! `FILE_FAULTS_SEED` chooses the order of the cases, and their nodes, files and bits. `FILE_FAULTS_ONLY` selects the
//! soak's cases whose names contain one of its comma-separated texts.

use std::{
    collections::BTreeMap,
    fs,
    os::unix::fs::{FileExt as _, MetadataExt as _, PermissionsExt as _},
    path::{Path, PathBuf},
    time::Duration,
};

use anyhow::{Context, bail, ensure};
use busbar_client::{Client, Compression, Record, StartAt, TopicOptions};
use busbar_tests::{
    cli::{self, Busbar, CommandOutput},
    node::{ServerNode, busbar},
    process::ProcessCluster,
    topic,
    verify::{Outcome, Published, RecordId, verify},
    wait::eventually,
    wire,
    workload::{outcome_of, read_everything, value_of},
};
use rand::{
    RngExt as _, SeedableRng as _,
    rngs::StdRng,
    seq::{IndexedRandom as _, SliceRandom as _},
};

/// Two partitions in one Raft group, so the state store has a section index.
const ORDERS: &str = "orders";
/// It has a key index and is trimmed, so its log can't start without a checkpoint.
const KEYED: &str = "keyed";
const LIMIT: Duration = Duration::from_secs(90);
/// The time that a running node gets to notice a fault. One that it misses is left to its next start.
const NOTICE_TIME: Duration = Duration::from_millis(2500);
const SETTINGS: &[(&str, &str)] = &[
    ("log.segment_bytes", "1MiB"),
    ("compaction.check_interval_ms", "200"),
    ("scrub.every_ms", "1s"),
    ("scrub.bytes_per_second", "1GiB"),
];

/// Each kind of file: its directory, and a part of its name. The first that matches counts, and a file that matches
/// none fails the test.
const KINDS: &[(&str, &str)] = &[
    ("log/journal", ".journal"),
    ("log/journal", "witness"),
    ("log/groups", ".log"),
    ("log/groups", ".index"),
    ("log/groups", ""),
    ("log", "counters"),
    ("log", "LOCK"),
    ("state", ".sst"),
    ("state", ".log"),
    ("state", "MANIFEST"),
    ("state", "CURRENT"),
    ("state", ""),
    ("keys", ".sst"),
    ("keys", ".log"),
    ("keys", "MANIFEST"),
    ("keys", "CURRENT"),
    ("keys", ""),
    ("", "node.json"),
];

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Fault {
    FlipBit,
    Truncate,
    Remove,
    WriteProtect,
}

#[derive(Clone, Copy, Debug)]
struct Case {
    kind: (&'static str, &'static str),
    fault: Fault,
    is_running: bool,
}

impl Case {
    fn name(self) -> String {
        let (dir, part) = self.kind;
        format!("{dir}/*{part} {:?} {}", self.fault, if self.is_running { "running" } else { "stopped" })
    }
}

/// What it took to get the node back, from the least to the most.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum Remedy {
    Nothing,
    Restart,
    GrantAccess,
    DeleteIdentity,
    ReplaceNode,
}

fn all_cases(rng: &mut StdRng) -> Vec<Case> {
    let mut cases = Vec::new();
    for &kind in KINDS {
        for fault in [Fault::FlipBit, Fault::Truncate, Fault::Remove, Fault::WriteProtect] {
            cases.extend([true, false].map(|is_running| Case { kind, fault, is_running }));
        }
    }
    cases.shuffle(rng);
    cases
}

fn seeded_rng() -> anyhow::Result<StdRng> {
    Ok(StdRng::seed_from_u64(std::env::var("FILE_FAULTS_SEED").map_or(Ok(1), |seed| seed.parse::<u64>())?))
}

fn files_under(dir: &Path) -> Vec<PathBuf> {
    let paths = fs::read_dir(dir).into_iter().flatten().flatten().map(|entry| entry.path());
    let mut files: Vec<_> =
        paths.flat_map(|path| if path.is_dir() { files_under(&path) } else { vec![path] }).collect();
    files.sort();
    files
}

/// The files of one kind. A damaged store that the node still keeps is of no kind.
fn files_of(node: &ServerNode, kind: (&str, &str)) -> anyhow::Result<Vec<PathBuf>> {
    let data = node.data();
    let mut files = Vec::new();
    for path in files_under(&data) {
        let name = path.file_name().unwrap_or_default().to_string_lossy();
        if name.ends_with(".new") || name.starts_with("torn-") || path.starts_with(data.join("state/damaged")) {
            continue;
        }
        let found = KINDS.iter().find(|(dir, part)| path.starts_with(data.join(dir)) && name.contains(part));
        if *found.with_context(|| format!("{} is of no known kind", path.display()))? == kind {
            files.push(path);
        }
    }
    Ok(files)
}

fn inflict(fault: Fault, path: &Path, rng: &mut StdRng) -> anyhow::Result<()> {
    // Journal files are longer than their contents.
    let bytes = fs::read(path)?;
    let written = bytes.iter().rposition(|byte| *byte != 0).unwrap_or(0);
    let at = rng.random_range(0..=written);
    let file = fs::File::options().write(true).open(path)?;
    match fault {
        Fault::FlipBit => {
            let flipped = bytes.get(at).unwrap_or(&0) ^ (1_u8 << rng.random_range(0..8_u8));
            file.write_all_at(&[flipped], at as u64)?;
        }
        Fault::Truncate => file.set_len(at as u64)?,
        Fault::Remove => fs::remove_file(path)?,
        Fault::WriteProtect => file.set_permissions(fs::Permissions::from_mode(0o400))?,
    }
    Ok(())
}

/// Has the node's next starts obey the modes of files, which root ignores.
fn obey_file_modes(node: &mut ServerNode) -> anyhow::Result<()> {
    let is_root = node.config_file().metadata()?.uid() == 0;
    if is_root && node.binary.is_none() {
        // A shell writes the script: a descriptor that this process had open for writing could make it fail to start.
        let script = node.data().with_file_name("busbar.sh");
        let without_override = "setpriv --bounding-set=-dac_override --inh-caps=-dac_override";
        let text = format!("#!/bin/sh\nexec {without_override} '{}' \"$@\"", busbar().display());
        let mut shell = std::process::Command::new("sh");
        shell.args(["-c", r#"printf '%s\n' "$1" > "$0" && chmod 700 "$0""#]).arg(&script).arg(text);
        ensure!(shell.status()?.success(), "can't write {}", script.display());
        node.binary = Some(script);
    }
    Ok(())
}

async fn log_verify(node: &ServerNode) -> anyhow::Result<CommandOutput> {
    cli::run(&["log", "verify", &node.data().to_string_lossy()]).await
}

/// The message with which a node has exited, in its log after byte `from`.
fn exit_message(node: &ServerNode, from: usize) -> Option<String> {
    let log = node.log();
    log.get(from..)?.lines().find(|line| line.starts_with("error: ")).map(str::to_owned)
}

/// A cluster with every kind of file, and the records that it has acknowledged.
struct Subject {
    cluster: ProcessCluster,
    client: Client,
    /// The nodes that were not replaced.
    members: Vec<u64>,
    published: Vec<Published>,
    keyed_records: u64,
}

impl Subject {
    async fn start() -> anyhow::Result<Self> {
        let cluster = ProcessCluster::start_with(3, SETTINGS).await?;
        let client = cluster.client().await?;
        let shared = TopicOptions { partitions: 2, raft_groups: 1, ..TopicOptions::default() };
        client.admin().create_topic(ORDERS, shared).await?;
        let keyed = || async {
            client.admin().create_topic(KEYED, TopicOptions { key_index: true, ..TopicOptions::default() }).await?;
            Ok(())
        };
        eventually(LIMIT, "the cluster accepts a key index", keyed).await?;

        let members = cluster.ids();
        let mut subject = Self { cluster, client, members, published: Vec::new(), keyed_records: 0 };
        subject.publish(40, 64 << 10).await?;
        Ok(subject)
    }

    /// Publishes to both topics, and waits for each acknowledgement.
    async fn publish(&mut self, count: u64, value_bytes: usize) -> anyhow::Result<()> {
        let orders = self.client.producer(ORDERS).compression(Compression::None).build().await?;
        let keyed = self.client.producer(KEYED).build().await?;
        for _ in 0..count {
            let number = self.keyed_records;
            let id = RecordId { producer: 0, number };
            let record = Record::new(value_of(id, value_bytes)).partition((number % 2) as u32);
            let outcome = outcome_of(orders.send(record).await?.await);
            ensure!(matches!(outcome, Outcome::Acknowledged(_)), "a publish has failed: {outcome:?}");
            self.published.push(Published { id, outcome });
            keyed.send(Record::new(number.to_string()).key(format!("key-{number}"))).await?.await?;
            self.keyed_records += 1;
        }
        Ok(())
    }

    /// Makes sure that a node runs, obeys modes, and has a file of this kind.
    async fn prepare(&mut self, id: u64, kind: (&str, &str)) -> anyhow::Result<()> {
        let needs_restart = self.cluster.node(id)?.binary.is_none();
        obey_file_modes(self.cluster.node_mut(id)?)?;
        self.publish(2, 100).await?;
        let node = self.cluster.node(id)?;
        if files_of(node, ("log/groups", ".log"))?.is_empty() || files_of(node, kind)?.is_empty() {
            // The erasure after a trim purges the log, moves the journal into segments, and has the index write a table.
            self.cluster.caught_up(&self.client, KEYED).await?;
            self.client
                .admin()
                .allow_data_loss(true)
                .trim_topic(KEYED, StartAt::Offset(self.keyed_records - 1))
                .run()
                .await?;
            eventually(LIMIT, "the erasure has run", || async {
                ensure!(!files_of(node, ("log/groups", ".log"))?.is_empty(), "no segment yet");
                ensure!(!files_of(node, ("keys", ".sst"))?.is_empty(), "no table yet");
                Ok(())
            })
            .await?;
        }

        // The state store writes a table at a start.
        if needs_restart || files_of(self.cluster.node(id)?, kind)?.is_empty() {
            self.cluster.stop(id).await?;
            self.cluster.restart(id).await?;
        }
        self.wait_in_sync().await
    }

    async fn wait_in_sync(&self) -> anyhow::Result<()> {
        self.cluster.caught_up(&self.client, ORDERS).await?;
        self.cluster.caught_up(&self.client, KEYED).await
    }

    async fn run(&mut self, case: Case, rng: &mut StdRng) -> anyhow::Result<Remedy> {
        let id = *self.members.choose(rng).context("no member")?;
        self.prepare(id, case.kind).await?;
        let is_killed = rng.random_bool(0.5);
        if !case.is_running {
            self.halt(id, is_killed).await?;
        }

        let logged = self.cluster.node(id)?.log().len();
        let path = files_of(self.cluster.node(id)?, case.kind)?.choose(rng).cloned().context("no such file")?;
        inflict(case.fault, &path, rng).with_context(|| path.display().to_string())?;

        let mut remedy = Remedy::Nothing;
        if case.is_running {
            let (published, ()) = tokio::join!(self.publish(2, 100), tokio::time::sleep(NOTICE_TIME));
            published?;
            self.halt(id, is_killed).await?;
            if let Some(message) = exit_message(self.cluster.node(id)?, logged) {
                remedy = self.follow(id, &message, &path).await?;
            }
        }

        let remedy = remedy.max(self.recover(id, &path).await.with_context(|| path.display().to_string())?);
        // A later case must not meet this fault.
        drop(fs::set_permissions(&path, fs::Permissions::from_mode(0o600)));
        let read = read_everything(&self.client, ORDERS, &mut self.published).await?;
        verify(&self.published, &read)?;
        Ok(remedy)
    }

    async fn halt(&mut self, id: u64, is_killed: bool) -> anyhow::Result<()> {
        if is_killed { self.cluster.kill(id).await } else { self.cluster.stop(id).await.map(drop) }
    }

    /// Starts a stopped node and follows its advice, until it or its replacement has every record.
    async fn recover(&mut self, id: u64, path: &Path) -> anyhow::Result<Remedy> {
        let mut most = Remedy::Nothing;
        for _ in 0..3 {
            let verified = log_verify(self.cluster.node(id)?).await?;
            let logged = self.cluster.node(id)?.log().len();
            let Some(message) = self.start_and_check(id, logged).await? else {
                let has_rebuilt = self.cluster.node(id)?.log()[logged..].contains("the state store is damaged");
                ensure!(!has_rebuilt || verified.code == Some(1), "log verify has missed the damage: {verified:?}");

                ensure!(self.cluster.stop(id).await?.success(), "the recovered node has not stopped cleanly");
                log_verify(self.cluster.node(id)?).await?.success().context("damage is left")?;
                self.cluster.restart(id).await?;
                return Ok(most);
            };

            let remedy = self.follow(id, &message, path).await?;
            let is_damaged = remedy > Remedy::GrantAccess;
            ensure!(!is_damaged || verified.code == Some(1), "log verify has missed this: {message}");
            most = most.max(remedy);
            if remedy == Remedy::ReplaceNode {
                return Ok(most);
            }
        }
        bail!("the advice does not help")
    }

    /// Starts a node, and waits until it has every record and has scrubbed its files. Returns its message if it exits.
    async fn start_and_check(&mut self, id: u64, logged: usize) -> anyhow::Result<Option<String>> {
        if let Err(error) = self.cluster.restart(id).await {
            return exit_message(self.cluster.node(id)?, logged).map(Some).ok_or(error);
        }

        let node = self.cluster.node(id)?;
        let message = eventually(LIMIT, "the node recovers or exits", || async {
            let message = exit_message(node, logged);
            if message.is_none() {
                self.check_replicas(node).await?;
                // The first pass may have begun before the replicas were open.
                ensure!(node.log()[logged..].matches("scrub finished").count() >= 2, "it has not scrubbed yet");
                ensure!(!node.data().join("state/damaged").exists(), "it keeps the damaged state store");
            }
            Ok(message)
        })
        .await?;
        if message.is_some() {
            self.cluster.wait_for_exit(id).await?;
        }
        Ok(message)
    }

    /// Checks that a node itself serves every partition to its end, with the bytes of another node.
    async fn check_replicas(&self, node: &ServerNode) -> anyhow::Result<()> {
        let other = self.members.iter().find(|id| **id != node.id).context("no other member")?;
        for (name, partition) in [(ORDERS, 0), (ORDERS, 1), (KEYED, 0)] {
            let topic_id = wire::topic_id(&self.client, name).await?;
            let end = topic::end(&self.client, name, partition).await?;
            let own = wire::replica_bytes(&node.address, &topic_id, partition, end).await?;
            let others = wire::replica_bytes(&self.cluster.node(*other)?.address, &topic_id, partition, end).await?;
            ensure!(own == others, "{name}/{partition} differs between the nodes");
        }
        Ok(())
    }

    /// Does what the message of a stopped node says.
    async fn follow(&mut self, id: u64, message: &str, path: &Path) -> anyhow::Result<Remedy> {
        let has_joined = fs::read_to_string(self.cluster.node(id)?.config_file())?.contains("join = ");
        if message.contains("Permission denied") && message.contains("write access") {
            drop(fs::set_permissions(path, fs::Permissions::from_mode(0o600)));
            Ok(Remedy::GrantAccess)
        } else if message.contains("delete the file") && !has_joined {
            fs::remove_file(path)?;
            Ok(Remedy::DeleteIdentity)
        } else if message.contains("replace this node") || message.contains("replace the node") {
            self.replace(id).await?;
            Ok(Remedy::ReplaceNode)
        } else if message.contains("start the node again") {
            Ok(Remedy::Restart)
        } else {
            bail!("the message has no advice: {message}")
        }
    }

    async fn replace(&mut self, id: u64) -> anyhow::Result<()> {
        let new = self.cluster.add_node().await?;
        self.members.retain(|member| *member != id);
        self.members.push(new);
        let busbar = Busbar::new(self.cluster.servers());
        busbar.text(&["cluster", "drain", &id.to_string(), "--wait"]).await?;
        busbar.text(&["cluster", "remove", &id.to_string()]).await?;
        self.client = self.cluster.client().await?;
        self.wait_in_sync().await?;
        self.check_replicas(self.cluster.node(new)?).await
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_node_survives_a_sample_of_faults_in_its_files() -> anyhow::Result<()> {
    let mut rng = seeded_rng()?;
    let mut subject = Subject::start().await?;
    for case in all_cases(&mut rng).into_iter().take(3) {
        subject.run(case, &mut rng).await.with_context(|| case.name())?;
    }
    subject.cluster.finish().await
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "a soak"]
async fn soak_a_node_survives_each_fault_in_each_kind_of_file() -> anyhow::Result<()> {
    let mut rng = seeded_rng()?;
    let only = std::env::var("FILE_FAULTS_ONLY").unwrap_or_default();
    let mut cases = all_cases(&mut rng);
    cases.retain(|case| only.split(',').any(|text| case.name().contains(text)));

    let mut remedies = BTreeMap::<Remedy, usize>::new();
    let mut failed = Vec::new();
    let mut subject = Subject::start().await?;
    for case in cases {
        match subject.run(case, &mut rng).await {
            Ok(remedy) => {
                println!("{}: {remedy:?}", case.name());
                *remedies.entry(remedy).or_default() += 1;
            }
            Err(error) => {
                println!("{}: FAILED: {error:#}", case.name());
                failed.push(case.name());
                subject = Subject::start().await?;
            }
        }
    }
    println!("{remedies:?}");
    ensure!(failed.is_empty(), "these cases have failed: {failed:?}");
    subject.cluster.finish().await
}

/// Nothing is published, so the node can't notice by a write.
#[tokio::test(flavor = "multi_thread")]
async fn a_node_stops_when_its_directory_is_moved_and_starts_when_it_is_back() -> anyhow::Result<()> {
    let mut cluster = ProcessCluster::start(1).await?;
    let busbar = Busbar::new(cluster.servers());
    busbar.text(&["topic", "create", ORDERS, "--replicas", "1"]).await?;
    busbar.text(&["pub", ORDERS, "kept"]).await?;
    let data = cluster.node(1)?.data();
    let moved = data.with_file_name("moved");
    fs::rename(&data, &moved)?;
    fs::create_dir(&data)?;

    let (status, log) = cluster.wait_for_exit(1).await?;
    assert_eq!(status.code(), Some(1), "{log}");
    ensure!(log.contains("while the node ran"), "the cause is not named: {log}");
    fs::remove_dir_all(&data)?;
    fs::rename(&moved, &data)?;
    cluster.restart(1).await?;
    assert_eq!(busbar.text(&["sub", ORDERS, "-n", "1"]).await?, "kept\n");
    cluster.finish().await
}

#[tokio::test(flavor = "multi_thread")]
async fn a_group_whose_only_checkpoint_is_lost_stays_offline_and_is_named() -> anyhow::Result<()> {
    let mut cluster = ProcessCluster::start_with(1, SETTINGS).await?;
    let busbar = Busbar::new(cluster.servers());
    for name in ["whole", "trimmed"] {
        busbar.text(&["topic", "create", name, "--replicas", "1"]).await?;
        for value in ["a", "b", "c"] {
            busbar.text(&["pub", name, value]).await?;
        }
    }
    busbar.text(&["topic", "trim", "trimmed", "--before", "2", "--yes"]).await?;
    eventually(LIMIT, "the erasure has purged the log", || async {
        ensure!(!files_of(cluster.node(1)?, ("log/groups", ".log"))?.is_empty(), "no segment yet");
        Ok(())
    })
    .await?;
    cluster.stop(1).await?;
    cluster.restart(1).await?;
    cluster.stop(1).await?;

    let node = cluster.node(1)?;
    for path in [files_of(node, ("state", ".sst"))?, files_of(node, ("state", ".log"))?].concat() {
        fs::write(&path, vec![0xdb; fs::read(&path)?.len()])?;
    }
    let verified = log_verify(node).await?;
    assert_eq!(verified.code, Some(1), "{verified:?}");
    ensure!(verified.stdout.contains("state is damaged"), "the store is not named: {verified:?}");
    ensure!(verified.stdout.contains("trimmed/0: its checkpoint"), "the partition is not named: {verified:?}");

    let damaged = node.data().join("state/damaged");
    cluster.restart(1).await?;
    assert_eq!(busbar.text(&["sub", "whole", "-n", "3"]).await?, "a\nb\nc\n");
    eventually(LIMIT, "the offline partition is named", || async {
        let log = cluster.node(1)?.log();
        ensure!(log.lines().any(|line| line.contains("can't be opened") && line.contains("trimmed")), "not yet");
        Ok(())
    })
    .await?;
    ensure!(damaged.exists(), "the damaged store is deleted while a group is offline");

    cluster.stop(1).await?;
    let exported =
        cli::run(&["log", "export", &cluster.node(1)?.data().to_string_lossy(), "--topic", "trimmed"]).await?;
    ensure!(exported.stdout.contains(r#""value":"c""#), "the retained record is not exported: {exported:?}");
    cluster.finish().await
}
