//! `busbar key list` and `watch`: the keys that start with a prefix.

use std::{ffi::OsString, io, os::unix::ffi::OsStrExt as _, process::ExitCode};

use anyhow::anyhow;
use busbar_client::{KeyError, KeyEvent};
use busbar_proto::{Reason, TopicName};
use busbar_views::keys::too_large_text;
use serde::Serialize;

use super::read::{Printer, ReadArgs, wanted};
use crate::{
    output::{self, Format},
    publish,
};

/// Each page reads the whole topic, and deleted keys can leave a small one empty.
const PAGE_KEYS_MIN: usize = 10_000;

#[derive(clap::Args)]
pub(super) struct PrefixArgs {
    /// A topic with a key index
    topic: TopicName,
    /// The start of the keys [default: all keys]
    prefix: Option<OsString>,
    /// Stop after N records
    #[arg(long, short = 'n', value_name = "N", value_parser = clap::value_parser!(u64).range(1..))]
    count: Option<u64>,
    #[command(flatten)]
    reading: ReadArgs,
}

#[derive(clap::Args)]
pub(super) struct WatchArgs {
    #[command(flatten)]
    common: PrefixArgs,
    /// Watch only the key that equals PREFIX
    #[arg(long, requires = "prefix")]
    exact: bool,
}

/// A line of a watch that has no record.
#[derive(Serialize)]
struct Mark {
    /// `ready` after the current values. `reset` if all keys are to be forgotten, because their values follow again.
    event: &'static str,
}

impl PrefixArgs {
    fn prefix(&self) -> &[u8] {
        self.prefix.as_deref().unwrap_or_default().as_bytes()
    }
}

pub(super) async fn list(args: &PrefixArgs) -> anyhow::Result<ExitCode> {
    let mut printer = Printer::new(&args.reading)?;
    let printing = args.reading.printing.or_template("{key}\t{value}")?;
    let mut list = args.reading.server.connect().await?.keys(args.topic.as_str()).list(args.prefix());

    // A page ends at the client's limit of memory, so any number of keys can be listed.
    let wanted = wanted(args.count);
    while printer.printed < wanted {
        let page = list.clone().page(wanted.max(PAGE_KEYS_MIN)).await?;
        for record in &page.records {
            if printer.printed == wanted {
                break;
            }
            printer.print(record, &printing).await?;
        }
        let Some(last_key) = page.next_after else { break };
        list = list.after(last_key);
    }

    printer.check_complete()?;
    if printer.printed == 0 && args.prefix().contains(&b'*') {
        output::diagnose("notice: no key starts with this prefix; a prefix has no wildcards, so leave the * out");
    }
    Ok(ExitCode::SUCCESS)
}

pub(super) async fn watch(WatchArgs { common: args, exact }: &WatchArgs) -> anyhow::Result<ExitCode> {
    let mut printer = Printer::new(&args.reading)?;
    let put = args.reading.printing.or_template("put\t{key}\t{value}")?;
    let delete = args.reading.printing.or_template("delete\t{key}")?;
    let client = args.reading.server.connect().await?;
    let keys = client.keys(args.topic.as_str());
    let mut watch = if *exact { keys.watch_key(args.prefix()) } else { keys.watch(args.prefix()) };

    while printer.printed < wanted(args.count) {
        match watch.next().await {
            Ok(KeyEvent::Put(record)) => printer.print(&record, &put).await?,
            Ok(KeyEvent::Delete(record)) => printer.print(&record, &delete).await?,
            Ok(KeyEvent::CaughtUp) => print_mark(&args.reading, "ready")?,
            Ok(KeyEvent::Reset) => print_mark(&args.reading, "reset")?,
            Err(KeyError::TooLarge { limit, .. }) => return Err(anyhow!(too_large_text(limit))),
            Err(error) if error.reason() == Some(Reason::UnknownTopic) => {
                let cause = publish::why_gone(&client.admin(), args.topic.as_str()).await;
                return Err(cause.unwrap_or_else(|| error.into()));
            }
            Err(error) => return Err(error.into()),
        }
    }

    printer.check_complete()?;
    Ok(ExitCode::SUCCESS)
}

fn print_mark(args: &ReadArgs, event: &'static str) -> io::Result<()> {
    match args.output.format {
        Format::Json => output::json(&Mark { event }),
        // The reader of a template or of exact bytes would take the mark for a record.
        Format::Text if args.printing.is_chosen() => {
            output::diagnose(format_args!("notice: {event}"));
            Ok(())
        }
        Format::Text => output::line(event),
    }
}
