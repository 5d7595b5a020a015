//! `busbar group pause | resume`.

use busbar_proto::time::time_text;
use busbar_views::pause::{PauseChange, parse_end};

use super::NameArgs;
use crate::output::{diagnose, printable};

#[derive(clap::Args)]
pub(super) struct Args {
    #[command(flatten)]
    target: NameArgs,
    /// Resume by itself at a time such as 2026-11-20T12:00Z, or after a duration such as 30m
    #[arg(long, visible_alias = "for", value_name = "END", value_parser = parse_end)]
    until: Option<i64>,
}

pub(super) async fn pause(Args { target: args, until }: Args) -> anyhow::Result<()> {
    let admin = args.common.server.connect().await?.admin();
    let change = PauseChange::pause(&admin, args.group.as_str(), until).await?;

    for warning in &change.warnings {
        diagnose(format_args!("warning: {}", printable(warning)));
    }
    Ok(args.common.output.print(&change, change_text)?)
}

pub(super) async fn resume(args: NameArgs) -> anyhow::Result<()> {
    let admin = args.common.server.connect().await?.admin();
    let change = PauseChange::resume(&admin, args.group.as_str()).await?;
    Ok(args.common.output.print(&change, change_text)?)
}

fn change_text(change: &PauseChange) -> String {
    match change {
        PauseChange { group, until_ms: Some(end_ms), .. } => {
            format!("paused group {group} until {}", time_text(*end_ms))
        }
        PauseChange { group, paused: true, changed: true, .. } => format!("paused group {group}"),
        PauseChange { group, paused: true, changed: false, .. } => format!("group {group} is already paused"),
        PauseChange { group, paused: false, changed: true, .. } => format!("resumed group {group}"),
        PauseChange { group, paused: false, changed: false, .. } => format!("group {group} is not paused"),
    }
}
