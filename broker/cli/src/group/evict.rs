//! `busbar group evict`.

use std::time::Duration;

use anyhow::Context as _;
use busbar_proto::time::time_text;
use busbar_views::{
    eviction::{Eviction, LiftedEvictions},
    groups::Group,
};

use super::NameArgs;
use crate::{
    output::{diagnose, list, printable},
    units,
};

#[derive(clap::Args)]
pub(super) struct Args {
    #[command(flatten)]
    target: NameArgs,
    /// The id or the name of a member or a worker, as `busbar group describe` shows them
    #[arg(required_unless_present = "lift")]
    member: Option<String>,
    /// How long the member stays out, up to 7d
    #[arg(long = "for", value_name = "DURATION", value_parser = units::duration, required_unless_present = "lift")]
    duration: Option<Duration>,
    /// Show whom the eviction would hit, and change nothing
    #[arg(long)]
    dry_run: bool,
    /// Let all evicted members of the group return now
    #[arg(long, conflicts_with_all = ["member", "duration", "dry_run"])]
    lift: bool,
}

pub(super) async fn run(args: Args) -> anyhow::Result<()> {
    let NameArgs { group, common } = args.target;
    common.server.name_cluster();
    let admin = common.server.connect().await?.admin();
    if args.lift {
        let lifted = admin.lift_evictions(group.as_str()).await?;
        return Ok(common.output.print(&LiftedEvictions { group: group.to_string(), lifted }, lift_text)?);
    }

    let (member, duration) = args.member.zip(args.duration).context("give a member and --for")?;
    let eviction = Eviction::run(&admin, group.as_str(), &member, duration, args.dry_run).await?;
    for warning in &eviction.warnings {
        diagnose(format_args!("warning: {}", printable(warning)));
    }
    Ok(common.output.print(&eviction, eviction_text)?)
}

fn eviction_text(eviction: &Eviction) -> String {
    let verb = if eviction.dry_run { "would evict" } else { "evicted" };
    let whom = eviction.banned_name.clone().unwrap_or_else(|| format!("member {}", list(&eviction.members)));
    format!("{verb} {} from group {} until {}", printable(&whom), eviction.group, time_text(eviction.until_ms))
}

fn lift_text(LiftedEvictions { group, lifted }: &LiftedEvictions) -> String {
    if *lifted {
        format!("the evicted members of group {group} may return")
    } else {
        format!("no member is kept out of group {group}")
    }
}

/// A further line of a description's heading for each ban.
pub(super) fn bans_text(group: &Group) -> String {
    group.bans.iter().map(|ban| format!("\n{}", printable(&ban.to_string()))).collect()
}
