//! `busbar group scheduled`.

use busbar_proto::{GroupName, TopicName, time::exact_time_text};
use busbar_views::scheduled::{ScheduledOptions, ScheduledRecord, ScheduledRecords};

use super::CommonArgs;
use crate::output::{Table, diagnose, printable};

#[derive(clap::Args)]
pub(super) struct Args {
    /// The group or the queue
    #[arg(value_parser = GroupName::from_free_text)]
    group: GroupName,
    /// Only the records of this topic
    #[arg(long)]
    topic: Option<TopicName>,
    /// The most records to list
    #[arg(long, default_value_t = 100, value_parser = clap::value_parser!(u32).range(1..=1000))]
    limit: u32,
    /// Go on where an earlier list has ended
    #[arg(long, value_name = "CURSOR")]
    after: Option<String>,
    #[command(flatten)]
    common: CommonArgs,
}

pub(super) async fn run(args: Args) -> anyhow::Result<()> {
    let Args { group, topic, limit, after, common } = args;
    let admin = common.server.connect().await?.admin();
    let options = ScheduledOptions { topic: topic.map(|topic| topic.to_string()), limit, after };
    let page = ScheduledRecords::list(&admin, group.as_str(), options).await?;

    common.output.print(&page, text)?;
    if let Some(next) = &page.next {
        diagnose(format_args!("more records may follow: go on with --after {}", printable(next)));
    }
    Ok(())
}

fn text(page: &ScheduledRecords) -> String {
    if page.records.is_empty() && page.next.is_none() {
        return format!("group {} has no scheduled records", printable(&page.group));
    }

    let mut table = Table::new(["DUE", "RECORD", "KEY"]);
    for ScheduledRecord { topic, partition, offset, due_ms, key, key_base64 } in &page.records {
        let binary = key_base64.as_ref().map(|encoded| format!("{encoded} (Base64)"));
        let key = key.as_deref().map(printable).or(binary).unwrap_or_else(|| "-".to_owned());
        table.row([exact_time_text(*due_ms), format!("{topic}/{partition}/{offset}"), key]);
    }
    table.to_string()
}
