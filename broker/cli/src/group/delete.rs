//! `busbar group delete`.

use std::time::Duration;

use anyhow::ensure;
use busbar_client::{Admin, Client};
use busbar_proto::TopicName;
use busbar_views::groups::DeletedGroup;

use super::{
    CommonArgs, forget,
    select::{IdleGroups, SelectArgs},
};
use crate::{
    confirmation::ConfirmArgs,
    output::{OutputArgs, count, diagnose, printable},
    selection::{Kind, Selected},
    stakes::Stakes,
    units,
};

#[derive(clap::Args)]
#[group(skip)]
#[command(group = SelectArgs::required().arg("idle"))]
pub(super) struct Args {
    #[command(flatten)]
    select: SelectArgs,
    /// The groups that `group list --idle` shows for this time, such as 30d; names, patterns and --topic narrow them
    #[arg(long, value_name = "TIME", value_parser = units::duration)]
    idle: Option<Duration>,
    /// Delete only the offsets in this topic, which no member may be reading
    #[arg(long, value_name = "TOPIC")]
    topic: Option<TopicName>,
    /// Show the groups and their unfinished records, and change nothing
    #[arg(long)]
    dry_run: bool,
    #[command(flatten)]
    confirm: ConfirmArgs,
    #[command(flatten)]
    common: CommonArgs,
}

pub(super) async fn run(args: Args) -> anyhow::Result<()> {
    args.common.server.name_cluster();
    let client = args.common.server.connect().await?;
    let admin = client.admin();
    let Some(idle) = args.idle else {
        let names = args.confirmed(&admin, args.select.resolve(&admin).await?).await?;
        return args.delete_all(&admin, &names).await;
    };

    let IdleGroups { names, unknown } = args.idle_groups(&client, idle).await?;
    if names.is_empty() {
        diagnose("no selected group has been idle for that long");
    }
    // The user has not seen which groups are idle, so even a named one counts as matched.
    let mut names = args.confirmed(&admin, Selected { named: Vec::new(), matched: names }).await?;

    // A group may have been used while the question was open.
    if args.confirm.may_ask() && !args.dry_run && !names.is_empty() {
        let still_idle = args.idle_groups(&client, idle).await?.names;
        for name in names.extract_if(.., |name| still_idle.binary_search(name).is_err()) {
            diagnose(format_args!("warning: left out {}, which is no longer idle", printable(&name)));
        }
    }

    args.delete_all(&admin, &names).await?;
    ensure!(unknown == 0, "left out {} whose idle time is not known", count(unknown as u64, "group"));
    Ok(())
}

impl Args {
    fn verb(&self) -> &'static str {
        if self.topic.is_some() { "delete offsets of" } else { "delete" }
    }

    async fn idle_groups(&self, client: &Client, idle: Duration) -> anyhow::Result<IdleGroups> {
        IdleGroups::find(client, &self.select.selection()?, self.topic.as_ref(), idle).await
    }

    /// The names to act on, once the user has agreed. A dry run needs no agreement.
    async fn confirmed(&self, admin: &Admin, selected: Selected) -> anyhow::Result<Vec<String>> {
        if self.dry_run {
            return Ok([selected.named, selected.matched].concat());
        }

        let find = async |names: &[String]| match &self.topic {
            Some(topic) => forget::stakes(admin, names, topic).await,
            None => Stakes::of_groups(admin, names).await,
        };
        self.confirm.confirm_deletion(Kind::Group, self.verb(), selected, find).await
    }

    async fn delete_all(&self, admin: &Admin, names: &[String]) -> anyhow::Result<()> {
        let output = self.common.output;
        let verb = self.verb();
        match &self.topic {
            Some(topic) => {
                Kind::Group.for_each(verb, names, |name| forget::run(admin, name, topic, self.dry_run, output)).await
            }
            None if self.dry_run => Kind::Group.for_each(verb, names, |name| preview(admin, output, name)).await,
            None => Kind::Group.for_each(verb, names, |name| delete_one(admin, output, name)).await,
        }
    }
}

async fn preview(admin: &Admin, output: OutputArgs, name: &str) -> anyhow::Result<()> {
    let group = admin.describe_group(name).await?;
    ensure!(group.members.is_empty(), "group '{name}' has members: stop them first");

    output.print(&DeletedGroup::plan(name, &group.partitions), |plan| {
        let mut text = format!("would delete {}", plan.deleted);
        text.extend(plan.unfinished.map(|records| format!(", with {}", count(records, "unfinished record"))));
        text.extend(plan.deleted_replays.map(|replays| format!(", with {}", count(replays, "waiting replay"))));
        text
    })?;
    Ok(())
}

async fn delete_one(admin: &Admin, output: OutputArgs, name: &str) -> anyhow::Result<()> {
    let deleted = DeletedGroup::delete(admin, name).await?;

    if let Some(records) = deleted.unfinished {
        let records = count(records, "unfinished record");
        diagnose(format_args!(
            "warning: the group had {records}; to process them, start a group from an earlier position"
        ));
    }
    if let Some(replays) = deleted.deleted_replays {
        let replays = count(replays, "waiting replay");
        diagnose(format_args!(
            "warning: deleted {replays} with the group; `busbar dlq replay --all` replays their dead letters again"
        ));
    }

    output.print(&deleted, |group| format!("deleted {}", group.deleted))?;
    Ok(())
}
