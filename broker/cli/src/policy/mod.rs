//! `busbar policy apply | list | get | delete | history | rollback | explain | status | schema`.

mod change;
mod explain;
mod show;
mod status;

use std::{path::PathBuf, process::ExitCode};

use busbar_client::Policies;
use clap::Subcommand;
use serde_json::Value;

use crate::{
    output::{self, Format, OutputArgs},
    server::ServerArgs,
};

#[derive(clap::Args)]
pub(crate) struct Args {
    #[command(subcommand)]
    command: Command,
}

#[derive(Subcommand)]
enum Command {
    /// Create or change the policies in a YAML or JSON file, and show what changes
    Apply {
        /// The file; - = stdin
        #[arg(short, long, value_name = "FILE")]
        file: PathBuf,
        /// Start the file's faults again although they are unchanged
        #[arg(long)]
        restart_fault: bool,
        #[command(flatten)]
        change: ChangeArgs,
    },
    /// List the policies in force
    List(CommonArgs),
    /// Print a policy as it was written
    Get {
        /// The policy
        name: String,
        /// Print this version from the history [default: the one in force]
        #[arg(long, value_name = "VERSION")]
        version: Option<u64>,
        #[command(flatten)]
        common: CommonArgs,
    },
    /// End a policy; rollback restores it
    Delete {
        /// The policy
        name: String,
        #[command(flatten)]
        change: ChangeArgs,
    },
    /// List a policy's versions, with their authors and times
    History {
        /// The policy
        name: String,
        #[command(flatten)]
        common: CommonArgs,
    },
    /// Apply an earlier version again, as a new version
    Rollback {
        /// The policy
        name: String,
        /// The version [default: the one before that in force, or the last of a deleted policy]
        #[arg(long, value_name = "VERSION")]
        to: Option<u64>,
        #[command(flatten)]
        change: ChangeArgs,
    },
    /// Show each effective value for a topic, and where it comes from
    Explain(explain::Args),
    /// Show which clients run which versions, and which ones a section does not reach
    Status(CommonArgs),
    /// Print the JSON Schema of a policy, for editors
    Schema(OutputArgs),
}

#[derive(clap::Args)]
struct CommonArgs {
    #[command(flatten)]
    server: ServerArgs,
    #[command(flatten)]
    output: OutputArgs,
}

impl CommonArgs {
    async fn policies(&self) -> anyhow::Result<Policies> {
        Ok(self.server.connect().await?.admin().policies())
    }
}

#[derive(clap::Args)]
struct ChangeArgs {
    /// Run all checks and show the changes, but store nothing
    #[arg(long)]
    dry_run: bool,
    /// Fail unless this version is in force; 0 = unless the policy does not exist
    #[arg(long, value_name = "VERSION")]
    expect_version: Option<u64>,
    #[command(flatten)]
    common: CommonArgs,
}

pub(crate) async fn run(args: Args) -> anyhow::Result<ExitCode> {
    match args.command {
        Command::Apply { file, restart_fault, change } => change::apply(&file, restart_fault, &change).await?,
        Command::Delete { name, change } => change::delete(&name, &change).await?,
        Command::Rollback { name, to, change } => change::rollback(&name, to, &change).await?,
        Command::List(common) => show::list(&common).await?,
        Command::Get { name, version, common } => show::get(&name, version, &common).await?,
        Command::History { name, common } => show::history(&name, &common).await?,
        Command::Explain(args) => explain::run(&args).await?,
        Command::Status(common) => status::run(&common).await?,
        Command::Schema(OutputArgs { format }) => {
            let schema = busbar_broker::service::policies::document::schema();
            output::line(if format == Format::Json { schema.to_string() } else { format!("{schema:#}") })?;
        }
    }
    Ok(ExitCode::SUCCESS)
}

/// A value in YAML's flow style, without quotes.
fn value_text(value: &Value) -> String {
    match value {
        Value::Null => "none".to_owned(),
        Value::String(text) => text.replace(char::is_control, " "),
        Value::Array(items) => format!("[{}]", items.iter().map(value_text).collect::<Vec<_>>().join(", ")),
        Value::Object(fields) => {
            let fields: Vec<_> = fields.iter().map(|(key, value)| format!("{key}: {}", value_text(value))).collect();
            format!("{{{}}}", fields.join(", "))
        }
        Value::Bool(_) | Value::Number(_) => value.to_string().trim_end_matches(".0").to_owned(),
    }
}
