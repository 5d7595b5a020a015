//! `busbar topic trim`.

use std::time::Duration;

use busbar_client::{Admin, StartAt};
use busbar_proto::TopicName;
use busbar_views::{
    ownership::Links,
    trim::{Trim, Trimmed, parse_before},
};

use super::CommonArgs;
use crate::{
    confirmation::ConfirmArgs,
    consent::with_consent,
    output::{self, Table, count},
    stakes::Stakes,
    units::duration_text,
};

#[derive(clap::Args)]
#[group(skip)]
pub(super) struct Args {
    /// The topic
    topic: TopicName,
    /// Delete the records before this position: end, an offset, a time such as 2026-11-20T12:00Z, or an age such as 7d
    #[arg(long, value_name = "POSITION", value_parser = parse_before)]
    before: StartAt,
    /// Only this partition; an offset needs one if the topic has several
    #[arg(long, value_name = "N")]
    partition: Option<u32>,
    /// Show what would be deleted and which groups have not finished it, and change nothing
    #[arg(long)]
    dry_run: bool,
    #[command(flatten)]
    confirm: ConfirmArgs,
    /// Trim a replay journal even if its dead letters become pending again, or a topic with a key index even if keys
    /// lose their values or history [default: ask on a terminal, otherwise refuse]. No other topic needs this
    #[arg(long)]
    allow_data_loss: bool,
    #[command(flatten)]
    common: CommonArgs,
}

pub(super) async fn run(args: Args) -> anyhow::Result<()> {
    args.common.server.name_cluster();
    let admin = args.common.server.connect().await?.admin();
    let trim =
        Trim { topic: args.topic.as_str(), before: args.before, partition: args.partition, dry_run: args.dry_run };
    let change = async |admin: &Admin| {
        if args.confirm.may_ask() && !args.dry_run {
            return run_confirmed(admin, trim, args.confirm).await;
        }
        anyhow::Ok(trim.run(admin).await?)
    };
    let trimmed = with_consent(&admin, args.allow_data_loss, change).await?;

    for warning in &trimmed.warnings {
        output::diagnose(format_args!("warning: {warning}"));
    }
    // A closed stdout counts as success, so that error must not hide a failed partition.
    let printed = args.common.output.print(&trimmed, text);

    if let Some(first) = trimmed.failures.first() {
        let failed = count(trimmed.failures.len() as u64, "partition");
        anyhow::bail!("the trim has failed in {failed}, first in partition {}: {}", first.partition, first.message);
    }
    Ok(printed?)
}

/// Shows a dry run, and then deletes what that has found.
async fn run_confirmed(admin: &Admin, trim: Trim<'_>, confirm: ConfirmArgs) -> anyhow::Result<Trimmed> {
    let plan = Trim { dry_run: true, ..trim }.run(admin).await?;
    if let Some(first) = plan.failures.first() {
        anyhow::bail!("nothing was deleted: partition {}: {}; --yes trims the others", first.partition, first.message);
    }

    let links = Links::of(admin, &plan.topic).await?;
    confirm.confirm_stakes(&format!("trim {}?", plan.topic), &Stakes::of_trim(&plan, &links))?;
    // The question has named the effect on the keys, so its answer is the consent.
    let admin = if plan.effect_on_keys().is_some() { admin.allow_data_loss(true) } else { admin.clone() };
    Ok(trim.run_planned(&admin, plan).await?)
}

fn text(trimmed: &Trimmed) -> String {
    let verb = if trimmed.dry_run { "would delete" } else { "deleted" };
    let summary = format!("{verb} {} of {}", count(trimmed.records, "record"), trimmed.topic);
    if trimmed.records == 0 {
        return summary;
    }

    let mut table = Table::new(["partition", "previous start", "log start", "records"]);
    for row in trimmed.partitions.iter().filter(|partition| partition.records > 0) {
        table.row([u64::from(row.partition), row.previous_start, row.log_start, row.records].map(|n| n.to_string()));
    }

    if trimmed.dry_run {
        return format!("{summary}\n{table}");
    }

    let interval = duration_text(Duration::from_millis(trimmed.check_interval_ms));
    let erased_within = duration_text(Duration::from_millis(trimmed.erased_within_ms));
    format!(
        "{summary}\n{table}\nthe nodes start to free the disk space in about {interval}; `busbar topic list` shows \
         the size. A node that lags or restarts may take up to {erased_within}"
    )
}
