//! `busbar topic copy`: copies a topic to a new name or another cluster.

use anyhow::ensure;
use busbar_client::{Client, internal::Contexts};
use busbar_proto::{GroupName, TopicName};
use busbar_views::{
    copy::{self, Copied, CopyOptions, SameTopic, Topics},
    stored::Part,
};

use super::{CommonArgs, advise_on_replicas, part::PartArgs};
use crate::{
    connection,
    consent::ask_for_consent,
    credentials::Credentials,
    output::{UsageError, count, printable},
    progress::Stderr,
};

#[derive(clap::Args)]
#[group(skip)]
pub(super) struct Args {
    /// The topic to read; it is not changed
    #[arg(value_name = "FROM")]
    source: TopicName,
    /// The topic to create
    #[arg(value_name = "TO")]
    target: TopicName,
    #[command(flatten)]
    part: PartArgs,
    /// Give this group the same progress in TO, so that it repeats and skips no record. May be repeated
    ///
    /// The group must have no members in the cluster of TO. In a finished copy, it keeps a position that it has.
    #[arg(long, value_name = "GROUP", value_parser = GroupName::from_free_text)]
    group: Vec<GroupName>,
    /// Don't apply retention and compaction yet, so that another run can add the records that FROM gets meanwhile
    ///
    /// Until a run without this flag has finished the copy, no pattern matches TO, and nothing else may publish to it.
    #[arg(long)]
    keep_open: bool,
    /// Create TO in the cluster of this context, with only that context's credentials
    #[arg(long, value_name = "NAME")]
    to_context: Option<String>,
    /// Create TO in the cluster of these nodes, without credentials
    #[arg(long, value_name = "ADDRESS,..", conflicts_with = "to_context")]
    to_server: Option<String>,
    /// Number of replicas of each partition of TO [default: as FROM; in another cluster, that cluster's default]
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(u32).range(1..))]
    replicas: Option<u32>,
    /// Give TO a key index, even if FROM has none. Each record needs a key, and goes to that key's partition
    #[arg(long)]
    key_index: bool,
    /// Finish the copy even if a group repeats finished records, or leaves waiting replays or dead letters behind
    /// [default: ask on a terminal, otherwise refuse]
    #[arg(long)]
    allow_data_loss: bool,
    #[command(flatten)]
    common: CommonArgs,
}

pub(super) async fn run(args: Args) -> anyhow::Result<()> {
    let part = args.part.part()?;
    let source = args.common.server.connect().await?;
    let target = connect_to_target(&args, &source).await?;
    let topics = Topics { source, from: args.source.as_str(), target, to: args.target.as_str(), reporter: &Stderr };
    let mut options = CopyOptions {
        part,
        groups: args.group.clone(),
        keep_open: args.keep_open,
        replicas: args.replicas,
        key_index: args.key_index,
        allow_data_loss: args.allow_data_loss,
    };
    let run = async |is_allowed: bool| {
        options.allow_data_loss = is_allowed;
        Box::pin(copy::run(&topics, &options)).await
    };
    let copied = match ask_for_consent(args.allow_data_loss, run).await {
        Ok(copied) => copied,
        Err(error) if error.is::<SameTopic>() => return Err(UsageError::new(error.to_string()).into()),
        Err(error) => return Err(advise_on_replicas(error)),
    };

    args.common.output.print(&copied, |copied| text(copied, &options.part))?;
    ensure!(copied.removed == 0, "{} is an incomplete copy of {}", copied.to, copied.from);
    Ok(())
}

/// The credentials in flags and variables are the source's, and must not be sent to another cluster.
async fn connect_to_target(args: &Args, source: &Client) -> anyhow::Result<Client> {
    let target = if let Some(name) = &args.to_context {
        let contexts = Contexts::load()?;
        let context = contexts.get(name)?;
        connection::connect(&context.server, &context.credentials()).await?
    } else if let Some(servers) = &args.to_server {
        connection::connect(servers, &Credentials::default()).await?
    } else {
        source.clone()
    };
    Ok(target)
}

fn text(result: &Copied, part: &Part) -> String {
    let Copied { from, to, records, copied, removed, groups, finished } = result;
    let mut text = format!("copied {}; {to} has {records}", count(*copied, "record"));
    if *finished && *removed == 0 {
        let is_whole = !part.has_end() && part.from.offset.is_none() && part.from.time_ms.is_none();
        let selected = if is_whole { "" } else { "the selected records of " };
        text += &format!(", and matches {selected}{from}");
    }
    for group in groups {
        text += &format!("\ngroup {} has its position in {to}", printable(&group.group));
    }
    if !finished {
        text += "\nthe copy stays open; a run without --keep-open adds the newer records, and applies the settings";
    }
    text
}
