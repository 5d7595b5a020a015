//! `busbar key get` and `history`, and the printing of records that they share with `list` and `watch`.

use std::{ffi::OsString, os::unix::ffi::OsStrExt as _, process::ExitCode};

use anyhow::ensure;
use busbar_client::{HistoryPage, KeyRecord, Keys};
use busbar_proto::{TopicName, limits::HISTORY_PAGE_RECORDS_MAX};
use busbar_views::keys::{quoted, state_text};
use bytes::Bytes;

use super::EXIT_ABSENT;
use crate::{
    output::{self, OutputArgs, UsageError, count, diagnose},
    protobuf::ProtoArgs,
    record::{PrintArgs, Template},
    server::ServerArgs,
    subscribe::Decoder,
};

#[derive(clap::Args)]
#[command(mut_arg("template", |flag| flag.value_parser(Template::parse_with_version)))]
pub(super) struct ReadArgs {
    /// Print the output of this shell command in place of each value, which it gets on stdin
    #[arg(long, value_name = "COMMAND", conflicts_with = "proto")]
    decode: Option<String>,
    #[command(flatten)]
    protobuf: ProtoArgs,
    #[command(flatten)]
    pub(super) printing: PrintArgs,
    #[command(flatten)]
    pub(super) server: ServerArgs,
    #[command(flatten)]
    pub(super) output: OutputArgs,
}

#[derive(clap::Args)]
pub(super) struct KeyArgs {
    /// A topic with a key index
    topic: TopicName,
    /// The key
    key: OsString,
    /// The stored key has Confluent's framing, with this id of the schema
    #[arg(long, value_name = "ID", requires = "key_message")]
    key_schema_id: Option<u32>,
    #[command(flatten)]
    reading: ReadArgs,
}

#[derive(clap::Args)]
pub(super) struct HistoryArgs {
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

impl KeyArgs {
    async fn open(&self) -> anyhow::Result<(Printer<'_>, Keys, Bytes)> {
        let printer = Printer::new(&self.reading)?;
        let key = printer.decoder.stored_key(self.key.as_bytes(), self.key_schema_id);
        let key = key.map_err(|error| UsageError::new(format!("{error:#}")))?;
        let keys = self.reading.server.connect().await?.keys(self.topic.as_str());
        Ok((printer, keys, key))
    }
}

/// Decodes and prints records, and counts them.
pub(super) struct Printer<'a> {
    args: &'a ReadArgs,
    decoder: Decoder,
    pub(super) printed: usize,
    undecodable: u64,
}

impl<'a> Printer<'a> {
    pub(super) fn new(args: &'a ReadArgs) -> Result<Self, UsageError> {
        Ok(Self { args, decoder: Decoder::new(&args.protobuf, args.decode.clone())?, printed: 0, undecodable: 0 })
    }

    /// Prints one of several records. As in `sub`, one that can't be decoded does not hide the others.
    pub(super) async fn print(&mut self, record: &KeyRecord, printing: &PrintArgs) -> anyhow::Result<()> {
        match self.decoder.decode(record).await {
            Ok(decoded) => {
                printing.print_with_version(record, &decoded, self.args.output)?;
                self.printed += 1;
            }
            Err(error) if error.is::<UsageError>() || error.is::<std::io::Error>() => return Err(error),
            Err(error) => {
                diagnose(format_args!("warning: {}", output::explain(&error)));
                self.undecodable += 1;
            }
        }
        Ok(())
    }

    /// Fails if a record was left out.
    pub(super) fn check_complete(&self) -> anyhow::Result<()> {
        ensure!(self.undecodable == 0, "left out {} that can't be decoded", count(self.undecodable, "record"));
        Ok(())
    }
}

/// The number of records that `--count` allows.
pub(super) fn wanted(count: Option<u64>) -> usize {
    count.and_then(|count| usize::try_from(count).ok()).unwrap_or(usize::MAX)
}

pub(super) async fn get(args: &KeyArgs) -> anyhow::Result<ExitCode> {
    let (printer, keys, key) = args.open().await?;
    let Some(record) = keys.get(&key).await? else {
        diagnose(state_text(args.key.as_bytes(), None));
        return Ok(ExitCode::from(EXIT_ABSENT));
    };

    let decoded = printer.decoder.decode(&record).await?;
    args.reading.printing.print_with_version(&record, &decoded, args.reading.output)?;
    Ok(ExitCode::SUCCESS)
}

pub(super) async fn history(args: &HistoryArgs) -> anyhow::Result<ExitCode> {
    let (mut printer, keys, key) = args.common.open().await?;
    let wanted = wanted(args.count);
    let from = args.from.unwrap_or_default();
    let mut history = keys.history(&key).from_offset(from).page_size(wanted.min(HISTORY_PAGE_RECORDS_MAX));
    if let Some(until) = args.until {
        history = history.before_offset(until);
    }
    if args.newest_first {
        history = history.newest_first();
    }

    let mut last_page = None;
    while printer.printed < wanted
        && let Some(page) = history.next_page().await?
    {
        for record in &page.records {
            if printer.printed == wanted {
                break;
            }
            printer.print(record, &args.common.reading.printing).await?;
        }
        last_page = Some(page);
    }

    if let Some(page) = &last_page {
        report_removed(page, from);
    }
    printer.check_complete()?;
    if printer.printed == 0 && last_page.is_some_and(|page| page.current.is_none()) {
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
