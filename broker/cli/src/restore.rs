//! `busbar restore`: starts a restore from a bucket, prints its report, and waits for it. The nodes do
//! the work, so interrupting the wait cancels nothing.

use std::{process::ExitCode, time::Duration};

use busbar_client::{Admin, ClientError};
use busbar_proto::{
    ops::{self, restored_topic::Status},
    time::exact_time_text,
};
use busbar_views::{
    restore::{running_topics, wait},
    trash::DeletedTopic,
};
use serde::Serialize;

use crate::{
    output::{self, Format, OutputArgs, Table, count, printable},
    progress::Stderr,
    server::ServerArgs,
    units,
};

#[derive(clap::Args)]
pub(crate) struct Args {
    /// The source cluster's remote.url, which the nodes read with their own credentials
    #[arg(required_unless_present_any = ["deleted", "list_deleted"])]
    url: Option<String>,
    /// Restore only this topic, with its dead letters and its groups' offsets; may be repeated
    #[arg(long = "topic", value_name = "NAME")]
    topics: Vec<String>,
    /// The source cluster's id, if the URL has several
    #[arg(long, value_name = "ID")]
    cluster: Option<String>,
    /// The topics are deleted ones, by name or id; without a URL, this cluster's own, from its trash or its bucket
    #[arg(long, requires = "topics")]
    deleted: bool,
    /// With --deleted: give the one topic this name, which its dead letters and replays follow
    #[arg(long = "as", value_name = "NAME", requires = "deleted")]
    new_name: Option<String>,
    /// Only list the deleted topics that you can undelete, and who deleted them
    #[arg(long, conflicts_with_all = ["url", "topics", "deleted"])]
    list_deleted: bool,
    /// First read every object and check its checksums, instead of only its size
    #[arg(long)]
    verify: bool,
    /// Restore topics whose objects are missing or damaged, without those records
    #[arg(long)]
    accept_data_loss: bool,
    /// Take the groups' newest offsets, even if the bucket lacks records from before them; work may be skipped
    #[arg(long)]
    newest_offsets: bool,
    /// Return once the restore has started; the cluster continues in the background
    #[arg(long)]
    no_wait: bool,
    #[command(flatten)]
    server: ServerArgs,
    #[command(flatten)]
    output: OutputArgs,
}

#[derive(Serialize)]
struct Report {
    source: String,
    cluster_id: String,
    catalog_age_ms: Option<u64>,
    complete: bool,
    /// The topics with a backup have every record that the source acknowledged before this time; null if that is
    /// unknown.
    complete_until_ms: Option<i64>,
    topics: Vec<Topic>,
    groups: Vec<Group>,
    lagging_partitions: Vec<String>,
    /// The number that this run has added, as for `users`, `acl_rules` and `configs`.
    policies: u32,
    users: u32,
    acl_rules: u32,
    configs: u32,
    skipped: Vec<Skipped>,
    warnings: Vec<String>,
}

#[derive(Serialize)]
struct Topic {
    name: String,
    /// `started`, `continued`, `already_restored`, `undeleted` from the trash, or `empty` for a topic that had no backup.
    status: &'static str,
    replicas: u32,
    reads_source: bool,
    /// No record expires by age before this time.
    expires_from_ms: Option<i64>,
    partitions: Vec<Partition>,
}

#[derive(Serialize)]
struct Partition {
    partition: u32,
    start_offset: u64,
    end_offset: u64,
    /// How far the partition is known to have reached in the source; null if that is unknown.
    source_end_offset: Option<u64>,
    newest_record_age_ms: Option<u64>,
    manifest_age_ms: Option<u64>,
}

#[derive(Serialize)]
struct Group {
    name: String,
    partitions: u32,
    /// The offsets that were outside the restored records.
    clamped_partitions: u32,
    /// The offsets that went back because of `lagging_partitions`.
    rewound_partitions: u32,
}

#[derive(Serialize)]
struct Skipped {
    kind: String,
    name: String,
    reason: String,
}

#[derive(Serialize)]
struct DeletedList {
    topics: Vec<DeletedTopic>,
}

impl DeletedList {
    fn of(listed: Vec<ops::DeletedTopic>) -> Self {
        Self { topics: listed.into_iter().map(DeletedTopic::from).collect() }
    }

    fn text(&self) -> String {
        let mut table = Table::new(["topic", "id", "deleted", "by", "kept in", "until"]);
        for topic in &self.topics {
            table.row([
                topic.name.clone(),
                topic.id.clone(),
                exact_time_text(topic.deleted_at_ms),
                printable(topic.deleted_by.as_deref().unwrap_or("-")),
                if topic.in_trash { "trash" } else { "bucket" }.to_owned(),
                exact_time_text(topic.expires_at_ms),
            ]);
        }
        table.to_string().trim_end().to_owned()
    }
}

pub(crate) async fn run(args: Args) -> anyhow::Result<ExitCode> {
    let admin = args.server.connect().await?.admin();
    if args.list_deleted {
        args.output.print(&DeletedList::of(admin.restores().list_deleted().await?), DeletedList::text)?;
        return Ok(ExitCode::SUCCESS);
    }

    let started = start(&admin, &args).await?;
    let report = Report::of(&started);
    // Only the first call reports all that the restore has added. The report is printed before the wait, so that an
    // interruption can't lose it.
    args.output.print(&report, Report::text)?;

    let running = running_topics(&started);
    if !args.no_wait && !running.is_empty() {
        wait(&admin, &running, &Stderr).await?;
    }

    if args.output.format == Format::Text {
        let conclusion = if args.no_wait && !running.is_empty() {
            "the restore continues in the background; run the command again to wait for it"
        } else if report.complete && args.deleted {
            "the restore is complete"
        } else if report.complete {
            // A bucket can't tell of the records that its cluster acknowledged after the last upload.
            "restored all that the bucket has; any later records of the source are missing"
        } else {
            "the restore is incomplete: see what is skipped, and the warnings"
        };
        output::line(conclusion)?;
    }
    Ok(if report.complete { ExitCode::SUCCESS } else { ExitCode::FAILURE })
}

async fn start(admin: &Admin, args: &Args) -> Result<ops::StartRestoreResponse, ClientError> {
    let mut request = ops::RestoreRequest::default();
    request.url = args.url.clone().unwrap_or_default();
    request.cluster_id = args.cluster.clone().unwrap_or_default();
    request.topics = args.topics.clone();
    request.deleted = args.deleted;
    request.new_name = args.new_name.clone().unwrap_or_default();
    request.verify = args.verify;
    request.accept_data_loss = args.accept_data_loss;
    request.newest_offsets = args.newest_offsets;
    admin.restores().start(&request).await
}

impl Report {
    fn of(started: &ops::StartRestoreResponse) -> Self {
        let age = |at_ms: i64| (at_ms != 0).then(|| started.now_ms.saturating_sub(at_ms).max(0).unsigned_abs());
        let partition = |it: &ops::RestoredPartition| Partition {
            partition: it.partition,
            start_offset: it.start_offset,
            end_offset: it.end_offset,
            source_end_offset: it.source_end_offset,
            newest_record_age_ms: age(it.newest_record_at_ms),
            manifest_age_ms: age(it.manifest_written_at_ms),
        };
        let topic = |it: &ops::RestoredTopic| Topic {
            name: it.name.clone(),
            status: match it.status() {
                Status::Started => "started",
                Status::Continued => "continued",
                Status::AlreadyRestored => "already_restored",
                Status::Empty => "empty",
                Status::Undeleted => "undeleted",
                _ => "unknown",
            },
            replicas: it.replicas,
            reads_source: it.reads_source,
            expires_from_ms: Some(it.expires_from_ms).filter(|from_ms| *from_ms > started.now_ms),
            partitions: it.partitions.iter().map(partition).collect(),
        };
        let group = |it: &ops::RestoredGroup| Group {
            name: it.name.clone(),
            partitions: it.partitions,
            clamped_partitions: it.clamped_partitions,
            rewound_partitions: it.rewound_partitions,
        };
        let skipped =
            |it: &ops::SkippedItem| Skipped { kind: it.kind.clone(), name: it.name.clone(), reason: it.reason.clone() };

        Self {
            source: started.source.clone(),
            cluster_id: started.cluster_id.clone(),
            catalog_age_ms: age(started.catalog_written_at_ms),
            complete: started.is_complete,
            complete_until_ms: Some(started.complete_until_ms).filter(|time_ms| *time_ms != 0),
            topics: started.topics.iter().map(topic).collect(),
            groups: started.groups.iter().map(group).collect(),
            lagging_partitions: started.lagging_partitions.clone(),
            policies: started.policies,
            users: started.users,
            acl_rules: started.acl_rules,
            configs: started.configs,
            skipped: started.skipped.iter().map(skipped).collect(),
            warnings: started.warnings.clone(),
        }
    }

    fn text(&self) -> String {
        if !self.topics.is_empty() && self.topics.iter().all(|topic| topic.status == "undeleted") {
            let undeleted = self.topics.iter().map(|topic| format!("undeleted {}", topic.name));
            let warnings = self.warnings.iter().map(|warning| printable(&format!("warning: {warning}")));
            return undeleted.chain(warnings).collect::<Vec<_>>().join("\n");
        }

        let mut lines = vec![format!("source: {} (catalog: {})", self.source, age_text(self.catalog_age_ms))];
        if self.topics.iter().any(|topic| !topic.partitions.is_empty()) {
            lines.extend(self.partitions_table().to_string().lines().map(str::to_owned));
        }

        lines.push(self.added_line());
        for Group { name, partitions, clamped_partitions: clamped, .. } in &self.groups {
            if *clamped > 0 {
                lines.push(format!(
                    "group {name}: {clamped} of its {partitions} offsets are moved into the restored range"
                ));
            }
        }
        lines.extend(self.rewound_lines());
        lines.extend(self.skipped.iter().map(|it| format!("skipped {} {}: {}", it.kind, it.name, it.reason)));
        lines.extend(self.warnings.iter().map(|warning| format!("warning: {warning}")));

        let mut note = |text: &str, applies: fn(&Topic) -> bool| {
            let names: Vec<&str> = self.topics.iter().filter(|it| applies(it)).map(|it| it.name.as_str()).collect();
            if !names.is_empty() {
                lines.push(format!("{text}: {}", names.join(", ")));
            }
        };
        note("already restored, and left as they are", |topic| topic.status == "already_restored");
        note("created without records or offsets, because they had no backup", |it| it.status == "empty");
        note("retention by age pauses for a day from the restore", |topic| topic.expires_from_ms.is_some());
        note("keep the source until `busbar topic describe` no longer says that it is read", |it| it.reads_source);

        lines.push(match self.complete_until_ms.map(exact_time_text) {
            Some(time) => format!("the topics with a backup have every record acknowledged before {time}"),
            None => "no time is known before which the topics have every acknowledged record".to_owned(),
        });
        lines.iter().map(|line| printable(line)).collect::<Vec<_>>().join("\n")
    }

    fn partitions_table(&self) -> Table {
        let mut table = Table::new(["topic", "partition", "start", "end", "source end", "newest record", "manifest"]);
        for topic in &self.topics {
            for restored in &topic.partitions {
                table.row([
                    topic.name.clone(),
                    restored.partition.to_string(),
                    restored.start_offset.to_string(),
                    restored.end_offset.to_string(),
                    restored.source_end_offset.map_or_else(|| "unknown".to_owned(), |end| end.to_string()),
                    age_text(restored.newest_record_age_ms),
                    age_text(restored.manifest_age_ms),
                ]);
            }
        }
        table
    }

    fn added_line(&self) -> String {
        let groups = count(self.groups.len() as u64, "group");
        let policies = if self.policies == 1 { "1 policy".to_owned() } else { format!("{} policies", self.policies) };
        let users = count(self.users, "user");
        let rules = count(self.acl_rules, "ACL rule");
        let configs = count(self.configs, "quota or config");
        format!("added: the offsets of {groups}, {policies}, {users}, {rules}, {configs}")
    }

    /// Names the groups that were restored with older offsets than their newest. The bucket may lack what such a group
    /// has published for its latest records, so the group processes those records again.
    fn rewound_lines(&self) -> Vec<String> {
        let line = |Group { name, partitions, rewound_partitions, .. }: &Group| {
            format!("group {name}: {rewound_partitions} of its {partitions} offsets are older than its newest")
        };
        let mut lines: Vec<_> = self.groups.iter().filter(|group| group.rewound_partitions > 0).map(line).collect();
        if !lines.is_empty() {
            lines.push(format!(
                "these groups repeat work, because its results may be in {}, which had records to upload, had no \
                 leader or was restored earlier; --newest-offsets would skip it",
                self.lagging_partitions.join(", ")
            ));
        }
        lines
    }
}

fn age_text(age_ms: Option<u64>) -> String {
    age_ms.map_or_else(|| "-".to_owned(), |ms| format!("{} old", units::duration_text(Duration::from_secs(ms / 1000))))
}
