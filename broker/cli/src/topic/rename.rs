//! `busbar topic rename`.

use busbar_client::Admin;
use busbar_proto::TopicName;
use busbar_views::rename::{Renamed, rename};

use super::CommonArgs;
use crate::{consent::with_consent, output::printable};

#[derive(clap::Args)]
#[group(skip)]
pub(super) struct Args {
    /// The topic
    #[arg(value_name = "OLD")]
    topic: TopicName,
    /// Its new name
    #[arg(value_name = "NEW")]
    new_name: TopicName,
    /// Show the rules, policies and groups that would treat the topic differently, and change nothing
    #[arg(long)]
    dry_run: bool,
    /// Rename the topic even if a running group would stop reading it [default: ask on a terminal, otherwise refuse]
    #[arg(long)]
    allow_data_loss: bool,
    #[command(flatten)]
    common: CommonArgs,
}

pub(super) async fn run(args: Args) -> anyhow::Result<()> {
    args.common.server.name_cluster();
    let admin = args.common.server.connect().await?.admin();
    let change = async |admin: &Admin| {
        anyhow::Ok(rename(admin, args.topic.as_str(), args.new_name.as_str(), args.dry_run).await?)
    };
    let renamed = with_consent(&admin, args.allow_data_loss, change).await?;
    Ok(args.common.output.print(&renamed, text)?)
}

fn text(renamed: &Renamed) -> String {
    let verb = if renamed.dry_run { "would rename" } else { "renamed" };
    let mut lines = Vec::from_iter(renamed.topics.iter().map(|it| format!("{verb} {} to {}", it.name, it.new_name)));
    for effect in &renamed.effects {
        let advice = if renamed.dry_run && effect.needs_consent { " (needs --allow-data-loss)" } else { "" };
        lines.push(format!("{}{advice}", printable(&effect.text)));
    }
    lines.join("\n")
}
