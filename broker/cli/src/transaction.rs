//! `busbar transaction list | describe | abort`.

use std::{process::ExitCode, time::Duration};

use busbar_client::Transactions;
use busbar_views::transactions::{AbortedTransaction, Transaction, TransactionSummary};
use clap::Subcommand;
use serde::Serialize;

use crate::{
    output::{OutputArgs, Table, list},
    server::ServerArgs,
    units::duration_text,
};

#[derive(clap::Args)]
pub(crate) struct Args {
    #[command(subcommand)]
    command: Command,
}

#[derive(Subcommand)]
enum Command {
    /// List the transactions in progress, oldest first
    List {
        /// Also list the transactional ids without a transaction in progress
        #[arg(long)]
        all: bool,
        #[command(flatten)]
        common: CommonArgs,
    },
    /// Show a transaction's state, partitions and groups
    Describe(IdArgs),
    /// Abort an open transaction now, as its timeout would
    Abort(IdArgs),
}

#[derive(clap::Args)]
struct CommonArgs {
    #[command(flatten)]
    server: ServerArgs,
    #[command(flatten)]
    output: OutputArgs,
}

#[derive(clap::Args)]
struct IdArgs {
    /// The transactional id
    id: String,
    #[command(flatten)]
    common: CommonArgs,
}

#[derive(Serialize)]
struct Listed {
    transactions: Vec<TransactionSummary>,
}

pub(crate) async fn run(args: Args) -> anyhow::Result<ExitCode> {
    match args.command {
        Command::List { all, common } => list_transactions(all, &common).await?,
        Command::Describe(IdArgs { id, common }) => {
            let described = Transaction::from(common.transactions().await?.describe(&id).await?);
            common.output.print(&described, description)?;
        }
        Command::Abort(IdArgs { id, common }) => {
            common.server.name_cluster();
            let aborted = common.transactions().await?.abort(&id).await?;
            common.output.print(&AbortedTransaction { id, aborted }, |view| {
                if view.aborted {
                    format!("aborted the transaction of {}", view.id)
                } else {
                    format!("{} has no open transaction", view.id)
                }
            })?;
        }
    }
    Ok(ExitCode::SUCCESS)
}

impl CommonArgs {
    async fn transactions(&self) -> anyhow::Result<Transactions> {
        Ok(self.server.connect().await?.admin().transactions())
    }
}

async fn list_transactions(all: bool, common: &CommonArgs) -> anyhow::Result<()> {
    let mut found = common.transactions().await?.list(!all).await?;
    found.sort_by_key(|it| std::cmp::Reverse(it.age_ms));
    let listed = Listed { transactions: found.iter().map(TransactionSummary::of).collect() };

    Ok(common.output.print(&listed, |listed| {
        if listed.transactions.is_empty() && !all {
            "no transaction is in progress; --all lists the idle ids".to_owned()
        } else {
            table(&listed.transactions)
        }
    })?)
}

fn table(transactions: &[TransactionSummary]) -> String {
    let time = |ms: u64| duration_text(Duration::from_millis(ms));
    let mut table = Table::new(["id", "state", "age", "timeout", "producer", "epoch"]);
    for it in transactions {
        let age = it.age_ms.map_or_else(|| "-".to_owned(), time);
        let epoch = it.producer_epoch.to_string();
        table.row([it.id.clone(), it.state.to_owned(), age, time(it.timeout_ms), it.producer_id.clone(), epoch]);
    }
    table.to_string()
}

fn description(Transaction { summary, topics, groups }: &Transaction) -> String {
    let topics = topics.iter().map(|it| format!("\ntopic {}: partitions {}", it.topic, list(&it.partitions)));
    let participants: String = topics.chain(groups.iter().map(|group| format!("\ngroup {group}"))).collect();
    format!("{}\n{participants}", table(std::slice::from_ref(summary)))
}
