//! `busbar erase`: previews an erasure, asks, begins it, and waits for its receipt.
//!
//! Invariant: no output has a key, because a receipt is meant to be filed.

mod records;
mod text;

use std::{collections::BTreeSet, process::ExitCode, time::Duration};

use anyhow::{Context as _, ensure};
use busbar_client::Admin;
use busbar_proto::TopicName;
use busbar_views::erasure::{self, ErasureReceipt, ErasureSummary};
use serde::Serialize;
use tokio::time::Instant;

use self::records::{Named, RecordArgs};
use crate::{
    confirmation::ConfirmArgs,
    output::{self, OutputArgs, printable},
    server::ServerArgs,
};

const POLL_INTERVAL: Duration = Duration::from_millis(500);
/// A quick erasure prints only its receipt. A slower one says what it waits for.
const NOTICE_DELAY: Duration = Duration::from_secs(10);
/// How long the wait goes on while the cluster does not respond.
const OUTAGE_MAX: Duration = Duration::from_secs(60);
/// The arguments of a new erasure, apart from the topic.
const OF_NEW_ERASURE: [&str; 8] = ["key", "keys_from", "base64", "partition", "offset", "dry_run", "no_wait", "yes"];

#[derive(clap::Args)]
#[command(group(clap::ArgGroup::new("task").required(true).multiple(true)
    .args(["key", "keys_from", "offset", "receipt", "list"])))]
pub(crate) struct Args {
    /// The topic, also one in the trash, or the id of a deleted topic
    #[arg(required_unless_present_any = ["receipt", "list"])]
    topic: Option<TopicName>,
    #[command(flatten)]
    records: RecordArgs,
    /// Show which topics would be changed, and change nothing
    #[arg(long)]
    dry_run: bool,
    #[command(flatten)]
    confirm: ConfirmArgs,
    /// Print the erasure's id and exit with 0 once all nodes hide the records, without waiting for the receipt
    #[arg(long, conflicts_with = "dry_run")]
    no_wait: bool,
    /// Print the receipt of an earlier erasure, as far as it has come
    #[arg(long, value_name = "ID", conflicts_with_all = OF_NEW_ERASURE, conflicts_with_all = ["topic", "list"])]
    receipt: Option<u64>,
    /// List the erasures, or those of the topic
    #[arg(long, conflicts_with_all = OF_NEW_ERASURE)]
    list: bool,
    #[command(flatten)]
    server: ServerArgs,
    #[command(flatten)]
    output: OutputArgs,
}

#[derive(Serialize)]
struct Erasures {
    /// The newest comes first.
    erasures: Vec<ErasureSummary>,
}

pub(crate) async fn run(args: Args) -> anyhow::Result<ExitCode> {
    let topic = args.topic.as_ref().map(TopicName::as_str);
    if let Some(id) = args.receipt {
        let receipt = args.server.connect().await?.admin().erasure(id).await?;
        print_receipt(args.output, &receipt.into())?;
    } else if let Some(topic) = topic.filter(|_| !args.list) {
        erase(&args, topic).await?;
    } else {
        let receipts = args.server.connect().await?.admin().erasures(topic).await?;
        let erasures = Erasures { erasures: receipts.iter().map(ErasureSummary::from).collect() };
        args.output.print(&erasures, |listed| text::list(&listed.erasures, topic.is_none()))?;
    }
    Ok(ExitCode::SUCCESS)
}

async fn erase(args: &Args, name: &str) -> anyhow::Result<()> {
    let Named { records, description } = args.records.read()?;
    args.server.name_cluster();
    let admin = args.server.connect().await?.admin();
    // The id ties the erasure to the topic of the preview.
    let topic = admin.find_topic_id(name).await?;
    args.records.check_partition(&admin, name).await?;

    if args.dry_run || !args.confirm.has_agreed() {
        let preview = erasure::start(&admin, topic, records.clone().dry_run()).await?;
        let shown = text::start(&format!("would erase {description} from {name}"), &preview);
        if args.dry_run {
            return Ok(args.output.print(&preview, |_| shown)?);
        }
        output::diagnose(shown);
        args.confirm.insist("erase these records permanently")?;
    }

    let started = erasure::start(&admin, topic, records).await?;
    let id = started.id.context("the erasure has begun, but the response lacks its id: see `busbar erase --list`")?;
    let shown = text::start(&format!("erasure {id} of {name} has begun"), &started);
    if args.no_wait {
        // A closed stdout counts as success, so that error must not hide a node that still serves the records.
        let printed = args.output.print(&started, |_| shown);
        ensure!(started.unconfirmed_nodes.is_empty(), "not all nodes hide the records yet: {}", ask_again(id));
        return Ok(printed?);
    }

    output::diagnose(shown);
    let receipt = wait(&admin, id).await.with_context(|| format!("erasure {id} goes on: {}", ask_again(id)))?;
    print_receipt(args.output, &receipt)
}

/// Polls until the erasure is closed, or can't close by itself.
async fn wait(admin: &Admin, id: u64) -> anyhow::Result<ErasureReceipt> {
    let began_at = Instant::now();
    let mut answered_at = began_at;
    let mut noticed = BTreeSet::new();
    loop {
        match admin.erasure(id).await {
            Ok(receipt) if receipt.closed_ms.is_some() || receipt.needs_operator => return Ok(receipt.into()),
            Ok(receipt) => {
                answered_at = Instant::now();
                let is_slow = began_at.elapsed() >= NOTICE_DELAY;
                for note in receipt.notes.iter().filter(|note| is_slow && note.kind == "waiting") {
                    if noticed.insert(note.message.clone()) {
                        output::diagnose(format_args!("waiting: {}", printable(&note.message)));
                    }
                }
            }
            Err(error) if error.is_retryable() && answered_at.elapsed() < OUTAGE_MAX => {}
            Err(error) => return Err(error.into()),
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}

/// Fails while a copy may remain.
fn print_receipt(output: OutputArgs, receipt: &ErasureReceipt) -> anyhow::Result<()> {
    // A closed stdout counts as success, so that error must not hide an incomplete erasure.
    let printed = output.print(receipt, text::receipt);

    let ErasureSummary { id, complete, records, .. } = receipt.summary;
    ensure!(complete, "erasure {id} is not complete, so copies may remain: {}", ask_again(id));
    if records == 0 {
        output::diagnose("warning: no node held a matching record; a key must match byte for byte");
    }
    Ok(printed?)
}

fn ask_again(id: u64) -> String {
    format!("ask again with `busbar erase --receipt {id}`")
}

#[cfg(test)]
mod tests {
    use clap::Parser as _;

    use crate::Cli;

    #[test]
    fn a_line_names_one_task_and_no_flag_that_it_would_ignore() {
        for (line, is_valid) in [
            ("t --key a --key b --keys-from f --base64 --yes --no-wait", true),
            ("t --partition 0 --offset 1,3-5 --offset 9 --dry-run", true),
            ("--receipt 1", true),
            ("--list", true),
            ("t --list", true),
            ("t", false),
            ("--key a", false),
            ("t --offset 1", true),
            ("t --partition 0", false),
            ("t --partition 0 --key a", false),
            ("t --partition 0 --offset 1 --keys-from f", false),
            ("t --partition 0 --offset 1 --base64", false),
            ("t --key a --dry-run --no-wait", false),
            ("t --receipt 1", false),
            ("--receipt 1 --list", false),
            ("--receipt 1 --key a", false),
            ("t --list --key a", false),
        ] {
            let parsed = Cli::try_parse_from(format!("busbar erase {line}").split(' '));
            assert_eq!(parsed.is_ok(), is_valid, "{line}");
        }
    }
}
