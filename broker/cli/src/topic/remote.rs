//! A topic's remote storage: the flags of `create` and `set`, and its part of `describe`.

use std::{collections::BTreeMap, time::Duration};

use busbar_proto::topic_configs::BACKUP;
use busbar_views::{remote::RemoteFailure, topics::Partition, topics::Storage};

use super::retention_ms;
use crate::{
    output::{Table, count, printable},
    units,
    view::{bytes_text, partitions_text},
};

/// The most failures that are printed as text. Each names its own object, so an outage has one for each Raft group.
const FAILURES_MAX: usize = 5;

#[derive(clap::Args)]
#[group(skip)]
pub(super) struct RemoteArgs {
    /// Back the records up in the nodes' bucket (remote.url), as a new topic is by default
    #[arg(long)]
    backup: bool,
    /// Keep the records out of the bucket, and delete those that are there. No restore can bring them back
    #[arg(long, conflicts_with_all = ["backup", "remote"])]
    no_backup: bool,
    /// Let old records be only in the bucket, by a local retention. It can't be turned off
    #[arg(long)]
    remote: bool,
    /// How long the nodes keep a record that is in the bucket, such as 1h; 0 = as long as it is retained, the default
    #[arg(long, value_name = "TIME", value_parser = retention_ms)]
    local_retention: Option<u64>,
    /// How much the nodes keep per partition of what is in the bucket, such as 1GiB; 0 = all, the default
    #[arg(long, value_name = "SIZE", value_parser = units::size::<u64>)]
    local_retention_bytes: Option<u64>,
    /// The time within which a record is in the bucket, such as 10s; 0 = remote.upload_within_ms, the default
    #[arg(long, value_name = "TIME", value_parser = retention_ms)]
    upload_within: Option<u64>,
}

impl RemoteArgs {
    /// The ids of the flags.
    pub(super) const IDS: [&str; 6] =
        ["backup", "no_backup", "remote", "local_retention", "local_retention_bytes", "upload_within"];

    /// The flags as configs; `None` restores a default.
    pub(super) fn changes(&self) -> BTreeMap<String, Option<String>> {
        let numbers = [
            ("local.retention.ms", self.local_retention),
            ("local.retention.bytes", self.local_retention_bytes),
            ("busbar.upload.within.ms", self.upload_within),
        ];

        let mut changes = BTreeMap::new();
        for (name, flag) in numbers {
            let Some(number) = flag else { continue };
            changes.insert(name.to_owned(), limit_text(number));
        }
        if self.backup || self.no_backup {
            changes.insert(BACKUP.to_owned(), Some(self.backup.to_string()));
        }
        if self.remote {
            changes.insert("remote.storage.enable".to_owned(), Some("true".to_owned()));
        }
        changes
    }

    /// The flags as configs of a new topic. A local retention of 0 is sent as Kafka's -2, which means the topic's
    /// retention, so that no default of the cluster replaces it.
    pub(super) fn of_new_topic(&self) -> impl Iterator<Item = (String, String)> + use<> {
        self.changes().into_iter().filter_map(|(name, value)| {
            let as_retention = name.starts_with("local.").then(|| "-2".to_owned());
            Some((name, value.or(as_retention)?))
        })
    }

    /// Refuses flags that the brokers would store and ignore, as Kafka does.
    pub(super) fn check(&self, before: &Storage) -> anyhow::Result<()> {
        let is_set = |flag: Option<u64>| flag.is_some_and(|number| number > 0);
        let has_remote_storage = self.remote || before.remote.is_some();
        anyhow::ensure!(
            has_remote_storage || !(is_set(self.local_retention) || is_set(self.local_retention_bytes)),
            "--local-retention and --local-retention-bytes need remote storage: add --remote, unless the topic is \
             compacted or has a key index"
        );

        let has_backup = self.backup || (before.backup_within_ms.is_some() && !self.no_backup);
        anyhow::ensure!(
            has_remote_storage || has_backup || !is_set(self.upload_within),
            "--upload-within needs uploads: add --remote or --backup"
        );
        Ok(())
    }
}

/// A config's value for a flag in which 0 is the default.
fn limit_text(number: u64) -> Option<String> {
    (number > 0).then(|| number.to_string())
}

/// A line that follows a topic's summary; empty in a cluster without a bucket.
pub(super) fn settings_line(storage: &Storage) -> String {
    if storage.lacks_backup.is_some() {
        return "\nbackup: none; the topic is not backed up".to_owned();
    }
    if let Some(within_ms) = storage.backup_within_ms {
        return format!("\nbackup: uploads within {}", time_text(within_ms));
    }
    let Some(settings) = &storage.remote else { return String::new() };
    let mut kept = Vec::new();
    kept.extend(settings.local_retention_bytes.map(|bytes| format!("{} a partition", bytes_text(bytes))));
    kept.extend(settings.local_retention_ms.map(time_text));
    let kept = if kept.is_empty() { "all that is retained".to_owned() } else { kept.join(", ") };
    format!("\nremote storage: uploads within {}, the nodes keep {kept}", time_text(settings.upload_within_ms))
}

/// A table of the partitions in the bucket, and the failures.
pub(super) fn status_text(partitions: &[Partition]) -> String {
    let mut table = Table::new(["partition", "local start", "uploaded end", "upload lag", "bytes in bucket", "state"]);
    let mut first_of_group = BTreeMap::new();
    let mut failures = BTreeMap::<&RemoteFailure, Vec<u32>>::new();
    for &Partition { partition, raft_group, ref remote, .. } in partitions {
        let Some(remote) = remote else {
            let unknown = || "-".to_owned();
            table.row([partition.to_string(), unknown(), unknown(), unknown(), unknown(), "no leader".to_owned()]);
            continue;
        };

        // The size is known only for a whole Raft group, so it is shown with the group's first partition.
        let first = match raft_group {
            Some(group) => *first_of_group.entry(group).or_insert(partition),
            None => partition,
        };
        let bytes = if first == partition { remote.group_bytes.to_string() } else { format!("(with {first})") };

        let mut states: Vec<_> = remote.failures.iter().map(|it| format!("{} fails", printable(&it.job))).collect();
        if remote.reads_source {
            states.push("reads the restore's source".to_owned());
        }
        let state = if states.is_empty() { "ok".to_owned() } else { states.join(", ") };
        let start = remote.local_start.to_string();
        let end = remote.uploaded_end.to_string();
        let lag = units::duration_text(Duration::from_secs(remote.upload_lag_ms / 1000));
        table.row([partition.to_string(), start, end, lag, bytes, state]);

        for failure in &remote.failures {
            failures.entry(failure).or_default().push(partition);
        }
    }

    // Each failure is printed once, with all the partitions that report it.
    let mut lines = vec![table.to_string()];
    for (RemoteFailure { job, message }, affected) in failures.iter().take(FAILURES_MAX) {
        lines.push(printable(&format!("{job} of partition {}: {message}", partitions_text(affected))));
    }
    if failures.len() > FAILURES_MAX {
        lines.push(format!("-o json has {}", count((failures.len() - FAILURES_MAX) as u64, "more failure")));
    }
    lines.join("\n")
}

fn time_text(ms: u64) -> String {
    units::duration_text(Duration::from_millis(ms))
}

#[cfg(test)]
mod tests {
    use busbar_proto::v1;
    use busbar_views::remote::RemotePartition;

    use super::*;

    #[test]
    fn a_shared_group_shows_its_bytes_and_its_failure_once() {
        let partition = |partition, is_led: bool| Partition {
            raft_group: Some(if is_led { 7 } else { 8 }),
            remote: is_led.then(|| RemotePartition {
                local_start: 3,
                uploaded_end: 5,
                upload_lag_ms: 61_001,
                group_bytes: 900,
                reads_source: false,
                failures: vec![RemoteFailure { job: "upload".to_owned(), message: "denied".to_owned() }],
            }),
            ..v1::PartitionState { partition, ..Default::default() }.into()
        };
        let want = "\
partition  local start  uploaded end  upload lag  bytes in bucket  state
0          3            5             1m1s        900              upload fails
1          -            -             -           -                no leader
2          3            5             1m1s        (with 0)         upload fails
upload of partition 0,2: denied";
        assert_eq!(status_text(&[partition(0, true), partition(1, false), partition(2, true)]), want);
    }
}
