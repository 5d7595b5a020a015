//! `busbar key`: prints a key's last record or its history, from a topic's key index.

use std::{ffi::OsString, os::unix::ffi::OsStrExt as _, process::ExitCode};

use anyhow::ensure;
use busbar_client::{HistoryPage, KeyRecord, Keys};
use busbar_proto::{TopicName, limits::HISTORY_PAGE_RECORDS_MAX};
use busbar_views::keys::{quoted, state_text};
use bytes::Bytes;
use futures::FutureExt as _;

use crate::{
    batching,
    output::{self, OutputArgs, UsageError, count, diagnose},
    protobuf::ProtoArgs,
    record::{PrintArgs, Template},
    server::ServerArgs,
    subscribe::Decoder,
};

/// The exit code if a key is absent.
const EXIT_ABSENT: u8 = 3;
/// The exit code if a condition has failed, as when a lock is held.
pub(crate) const EXIT_MISMATCH: u8 = 4;

#[derive(clap::Args)]
pub(crate) struct Args {
    #[command(subcommand)]
    command: Command,
}

#[derive(clap::Subcommand)]
enum Command {
    /// Print a key's last record, or exit with 3 if the key is absent
    ///
    /// The result reflects every publish that was acknowledged before. `-o json` and `--format '{version}'` print the
    /// version, for `pub --if-version`.
    Get(KeyArgs),
    /// Print a key's stored records, with tombstones, or exit with 3 if it has none
    ///
    /// A compacted topic has only the last record. `-o json` and `--format '{version}'` print the versions.
    History(HistoryArgs),
}

#[derive(clap::Args)]
#[command(mut_arg("template", |flag| flag.value_parser(Template::parse_with_version)))]
struct KeyArgs {
    /// A topic with a key index
    topic: TopicName,
    /// The key
    key: OsString,
    /// Print the output of this shell command in place of each value, which it gets on stdin
    #[arg(long, value_name = "COMMAND", conflicts_with = "proto")]
    decode: Option<String>,
    #[command(flatten)]
    protobuf: ProtoArgs,
    /// The stored key has Confluent's framing, with this id of the schema
    #[arg(long, value_name = "ID", requires = "key_message")]
    key_schema_id: Option<u32>,
    #[command(flatten)]
    printing: PrintArgs,
    #[command(flatten)]
    server: ServerArgs,
    #[command(flatten)]
    output: OutputArgs,
}

#[derive(clap::Args)]
struct HistoryArgs {
    #[command(flatten)]
    common: KeyArgs,
    /// Only records at this offset or later
    #[arg(long, value_name = "OFFSET")]
    from: Option<u64>,
    /// Only records before this offset
    #[arg(long, value_name = "OFFSET")]
    until: Option<u64>,
    /// Start with the newest record
    #[arg(long)]
    newest_first: bool,
    /// Stop after N records
    #[arg(long, short = 'n', value_name = "N", value_parser = clap::value_parser!(u64).range(1..))]
    count: Option<u64>,
}

/// The key that a command reads, and how its records are printed.
struct Reader<'a> {
    args: &'a KeyArgs,
    keys: Keys,
    key: Bytes,
    decoder: Decoder,
}

impl<'a> Reader<'a> {
    async fn open(args: &'a KeyArgs) -> anyhow::Result<Self> {
        let decoder = Decoder::new(&args.protobuf, args.decode.clone())?;
        let key = decoder.stored_key(args.key.as_bytes(), args.key_schema_id);
        let key = key.map_err(|error| UsageError::new(format!("{error:#}")))?;
        let keys = args.server.connect().await?.keys(args.topic.as_str());
        Ok(Self { args, keys, key, decoder })
    }

    async fn print(&self, record: &KeyRecord) -> anyhow::Result<()> {
        let decoded = self.decoder.decode(record).await?;
        Ok(self.args.printing.print_with_version(record, &decoded, self.args.output)?)
    }
}

pub(crate) async fn run(args: Args) -> anyhow::Result<ExitCode> {
    match &args.command {
        Command::Get(args) => get(args).await,
        Command::History(args) => batching::run(history(args).boxed_local()).await,
    }
}

async fn get(args: &KeyArgs) -> anyhow::Result<ExitCode> {
    let reader = Reader::open(args).await?;
    let Some(record) = reader.keys.get(&reader.key).await? else {
        diagnose(state_text(args.key.as_bytes(), None));
        return Ok(ExitCode::from(EXIT_ABSENT));
    };
    reader.print(&record).await?;
    Ok(ExitCode::SUCCESS)
}

async fn history(args: &HistoryArgs) -> anyhow::Result<ExitCode> {
    let reader = Reader::open(&args.common).await?;
    let wanted = args.count.and_then(|count| usize::try_from(count).ok()).unwrap_or(usize::MAX);
    let from = args.from.unwrap_or_default();
    let mut history =
        reader.keys.history(&reader.key).from_offset(from).page_size(wanted.min(HISTORY_PAGE_RECORDS_MAX));
    if let Some(until) = args.until {
        history = history.before_offset(until);
    }
    if args.newest_first {
        history = history.newest_first();
    }

    let mut printed = 0;
    let mut failures = 0_u64;
    let mut last_page = None;
    while printed < wanted
        && let Some(page) = history.next_page().await?
    {
        for record in &page.records {
            if printed == wanted {
                break;
            }
            match reader.print(record).await {
                Ok(()) => printed += 1,
                Err(error) if error.is::<UsageError>() || error.is::<std::io::Error>() => return Err(error),
                // As in `sub`, one such record does not hide the others.
                Err(error) => {
                    diagnose(format_args!("warning: {}", output::explain(&error)));
                    failures += 1;
                }
            }
        }
        last_page = Some(page);
    }

    if let Some(page) = &last_page {
        report_removed(page, from);
    }
    ensure!(failures == 0, "left out {} that can't be decoded", count(failures, "record"));
    if printed == 0 && last_page.is_some_and(|page| page.current.is_none()) {
        diagnose(format_args!("found no record with the key {}", quoted(args.common.key.as_bytes())));
        return Ok(ExitCode::from(EXIT_ABSENT));
    }
    Ok(ExitCode::SUCCESS)
}

/// Says why the history may lack records.
fn report_removed(page: &HistoryPage, from: u64) {
    if page.is_compacted {
        diagnose("notice: the topic is compacted, so a key's history has only its last record");
    } else if page.log_start > from {
        diagnose(format_args!(
            "notice: a trim, retention or a copy may have removed records before offset {}",
            page.log_start
        ));
    }
}
