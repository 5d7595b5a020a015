//! `busbar cluster upload`: brings the bucket up to date, as before a planned move.

use std::time::Duration;

use anyhow::ensure;
use busbar_proto::ops;
use serde::Serialize;

use super::CommonArgs;
use crate::{
    output::{count, printable},
    units,
};

/// What to do about a topic that has no backup.
pub(super) const BACKUP_ADVICE: &str = "run `busbar topic set NAME` with --backup or --no-backup";

#[derive(clap::Args)]
pub(super) struct UploadArgs {
    /// How long to wait for the uploads, at most 24h
    #[arg(long, value_name = "TIME", default_value = "10m", value_parser = units::duration)]
    timeout: Duration,
    #[command(flatten)]
    common: CommonArgs,
}

#[derive(Serialize)]
struct Report {
    url: String,
    current: bool,
    began_at_ms: i64,
    newer_records: bool,
    /// At most 100 of `pending_count`.
    pending: Vec<Pending>,
    pending_count: u64,
    /// At most 100 of the `local_topic_count` topics that have no backup, and have not opted out.
    local_topics: Vec<String>,
    local_topic_count: u64,
}

#[derive(Serialize)]
struct Pending {
    name: String,
    offsets: Option<u64>,
    cause: String,
}

pub(super) async fn run(args: UploadArgs) -> anyhow::Result<()> {
    let restores = args.common.server.connect().await?.admin().restores();
    let report = Report::of(restores.upload_all(args.timeout).await?);
    args.common.output.print(&report, Report::text)?;

    ensure!(
        report.pending_count == 0,
        "the bucket is not current for {}. The uploads go on: remove the cause, and repeat the command",
        count(report.pending_count, "Raft group")
    );
    ensure!(report.current, "the bucket lacks {}: {BACKUP_ADVICE}", count(report.local_topic_count, "topic"));
    Ok(())
}

impl Report {
    fn of(response: ops::UploadAllResponse) -> Self {
        let convert = |ops::PendingUpload { name, offsets, cause, .. }| Pending { name, offsets, cause };
        Self {
            url: response.url,
            current: response.is_current && response.local_topic_count == 0,
            began_at_ms: response.began_at_ms,
            newer_records: response.has_newer_records,
            pending: response.pending.into_iter().map(convert).collect(),
            pending_count: response.pending_count,
            local_topics: response.local_topics,
            local_topic_count: response.local_topic_count,
        }
    }

    fn text(&self) -> String {
        let mut lines = Vec::new();
        for Pending { name, offsets, cause } in &self.pending {
            let amount =
                offsets.filter(|offsets| *offsets > 0).map(|offsets| format!(" ({})", count(offsets, "offset")));
            lines.push(format!("not uploaded: {name}{}: {cause}", amount.unwrap_or_default()));
        }

        if self.local_topic_count > 0 {
            let topics = count(self.local_topic_count, "topic");
            let names = self.local_topics.join(", ");
            lines.push(format!("not uploaded: {topics} without a backup: {names}"));
        }
        if self.newer_records {
            let advice = "before a move, stop the producers and repeat the command";
            lines.push(format!("warning: more records were published meanwhile: {advice}"));
        }

        if self.current {
            let url = &self.url;
            lines.push(format!(
                "the bucket is current: {url} has the records, offsets and catalog from before this command"
            ));
        }
        lines.iter().map(|line| printable(line)).collect::<Vec<_>>().join("\n")
    }
}
