//! `busbar topic delete` and `busbar topic purge`.

use std::collections::BTreeSet;

use busbar_client::Admin;
use busbar_views::trash::{self, Deleted, Purged};

use super::{CommonArgs, select::TargetArgs};
use crate::{output::list, selection::Kind};

#[derive(clap::Args)]
pub(super) struct DeleteArgs {
    #[command(flatten)]
    targets: TargetArgs,
    /// Skip the trash, and remove the topic's files now; only a backup can bring the topic back
    #[arg(long)]
    purge: bool,
    #[command(flatten)]
    common: CommonArgs,
}

#[derive(clap::Args)]
pub(super) struct PurgeArgs {
    /// The deleted topics, by name or id, as `restore --list-deleted` shows them
    #[arg(required = true, value_name = "DELETED")]
    deleted: Vec<String>,
    #[command(flatten)]
    common: CommonArgs,
}

pub(super) async fn delete(args: DeleteArgs) -> anyhow::Result<()> {
    args.common.server.name_cluster();
    let client = args.common.server.connect().await?;
    let names = in_order(&args.targets.confirmed_for_deletion(&client).await?, args.purge);
    let admin = client.admin();
    Kind::Topic.for_each("delete", &names, |name| delete_one(&admin, &args, name)).await
}

/// Puts owners before their topics, so that one undelete brings all back. A purge takes them last, because it would
/// set aside the dead letters that are named for deletion.
fn in_order(names: &[String], is_purge: bool) -> Vec<String> {
    let all: BTreeSet<&str> = names.iter().map(String::as_str).collect();
    let mut ordered = names.to_vec();
    ordered.sort_by_cached_key(|name| {
        let owners = name.match_indices('.').filter(|(at, _)| all.contains(&name[..*at])).count();
        if is_purge { usize::MAX - owners } else { owners }
    });
    ordered
}

async fn delete_one(admin: &Admin, args: &DeleteArgs, name: &str) -> anyhow::Result<()> {
    let deleted = trash::delete(admin, name, args.purge).await?;
    args.common.output.print(&deleted, deleted_text)?;
    Ok(())
}

fn deleted_text(topic: &Deleted) -> String {
    let mut text = format!("deleted {}", topic.deleted);
    if !topic.owned_topics.is_empty() {
        text += &format!(" with {}", list(&topic.owned_topics));
    }
    text + &set_aside_text(&topic.set_aside)
}

pub(super) async fn purge(args: PurgeArgs) -> anyhow::Result<()> {
    args.common.server.name_cluster();
    let admin = args.common.server.connect().await?.admin();
    Kind::Topic.for_each("purge", &args.deleted, |topic| purge_one(&admin, &args, topic)).await
}

async fn purge_one(admin: &Admin, args: &PurgeArgs, topic: &str) -> anyhow::Result<()> {
    let purged = Purged::from(admin.restores().purge_deleted(topic).await?);
    args.common.output.print(&purged, |it| format!("purged {}{}", list(&it.purged), set_aside_text(&it.set_aside)))?;
    Ok(())
}

fn set_aside_text(names: &[String]) -> String {
    if names.is_empty() {
        String::new()
    } else {
        format!("; the dead letters stay for administrators in {}", list(names))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn owners_are_deleted_first_and_purged_last() {
        let names = ["b", "a.dlq.replays", "a.dlq", "a"].map(str::to_owned);
        assert_eq!(in_order(&names, false), ["b", "a", "a.dlq", "a.dlq.replays"]);
        assert_eq!(in_order(&names, true), ["a.dlq.replays", "a.dlq", "b", "a"]);
    }
}
