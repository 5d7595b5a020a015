//! Command output. Results go to stdout, each at once unless the command is [batching] them. Diagnostics go to
//! stderr. Unlike `println!`, nothing here panics on a closed pipe.

use std::{
    fmt,
    io::{self, Write},
};

use busbar_views::marked_as_stale;
pub(crate) use busbar_views::text::{count, list, printable};
use rustix::event::{PollFd, PollFlags, Timespec, poll};
use serde::Serialize;

use crate::{batching, progress, staleness, stderr::Stderr};

/// How results are printed.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, clap::ValueEnum)]
pub(crate) enum Format {
    // No doc comments here: with them clap spreads every option of `--help` over four lines.
    #[default]
    Text,
    Json,
}

/// The `-o` option of every command that prints results.
#[derive(Clone, Copy, Debug, Default, clap::Args)]
pub(crate) struct OutputArgs {
    /// Output format; json prints one document per line
    #[arg(short = 'o', long = "output", value_enum, default_value_t, value_name = "FORMAT")]
    pub(crate) format: Format,
}

impl OutputArgs {
    /// Prints `value` as JSON, or as formatted by `text`.
    pub(crate) fn print<T: Serialize>(self, value: &T, text: impl FnOnce(&T) -> String) -> io::Result<()> {
        match self.format {
            Format::Text => line(text(value).trim_end()),
            Format::Json if staleness::is_possibly_stale() => line(marked_as_stale(&serde_json::to_string(value)?)),
            Format::Json => json(value),
        }
    }
}

/// Prints one line (or several, joined by newlines) of results.
pub(crate) fn line(text: impl fmt::Display) -> io::Result<()> {
    bytes(format!("{text}\n").as_bytes())
}

/// Prints bytes as they are, without a line end.
pub(crate) fn bytes(bytes: &[u8]) -> io::Result<()> {
    #[cfg(test)]
    if capture(String::from_utf8_lossy(bytes)) {
        return Ok(());
    }

    if let Some(pushed) = batching::push(bytes) {
        return pushed;
    }

    let mut stdout = io::stdout().lock();
    stdout.write_all(bytes)?;
    stdout.flush()
}

/// Prints one JSON document on one line.
pub(crate) fn json(value: &impl Serialize) -> io::Result<()> {
    line(serde_json::to_string(value)?)
}

/// Prints one diagnostic line to stderr.
pub(crate) fn diagnose(text: impl fmt::Display) {
    #[cfg(test)]
    if capture(&text) {
        return;
    }

    // Both streams may go to one terminal or file, where their order shows.
    batching::flush();
    progress::suspend(|| Stderr::Diagnostic.print(format!("{text}\n").into_bytes()));
}

/// Prints the client's warnings that an action will discard or overwrite records, as they arise.
pub(crate) fn report_data_loss() {
    let message = tracing_subscriber::fmt::format::debug_fn(|line, _, text| write!(line, "warning: {text:?}"));
    let log = tracing_subscriber::fmt().without_time().with_level(false).with_target(false).with_ansi(false);
    let log = log.log_internal_errors(false).fmt_fields(message).with_writer(|| Stderr::Diagnostic);
    // Only a test runs a second command in one process, and the first command's subscriber then serves.
    drop(log.with_env_filter("busbar_client::data_loss=warn").try_init());
}

#[cfg(test)]
tokio::task_local! {
    /// Takes the output of a command that a test runs in its own process.
    pub(crate) static CAPTURED: std::cell::RefCell<String>;
}

#[cfg(test)]
fn capture(text: impl fmt::Display) -> bool {
    CAPTURED.try_with(|captured| captured.borrow_mut().push_str(&format!("{text}\n"))).is_ok()
}

/// A mistake in the arguments or the user's configuration that clap can't find. The command exits with 2.
#[derive(Debug)]
pub(crate) struct UsageError(String);

impl UsageError {
    pub(crate) fn new(message: impl Into<String>) -> Self {
        Self(message.into())
    }
}

impl fmt::Display for UsageError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.0)
    }
}

impl std::error::Error for UsageError {}

/// Whether the reader of stdout or stderr has left, so that a write there would fail.
pub(crate) fn has_lost_reader() -> bool {
    let stdout = io::stdout();
    let stderr = io::stderr();
    let mut streams = [PollFd::new(&stdout, PollFlags::OUT), PollFd::new(&stderr, PollFlags::OUT)];
    let is_polled = poll(&mut streams, Some(&Timespec::default())).is_ok();
    is_polled && streams.iter().any(|stream| stream.revents().intersects(PollFlags::ERR | PollFlags::HUP))
}

/// Whether the error means that stdout was closed, as in `busbar sub orders | head`.
pub(crate) fn is_closed(error: &anyhow::Error) -> bool {
    error.downcast_ref::<io::Error>().is_some_and(|error| error.kind() == io::ErrorKind::BrokenPipe)
}

/// Formats an error and its causes as one message. A cause that the error already quotes is not repeated.
pub(crate) fn explain(error: &anyhow::Error) -> String {
    let mut text = error.to_string();
    for cause in error.chain().skip(1).map(ToString::to_string) {
        if !text.contains(&cause) {
            text.push_str(": ");
            text.push_str(&cause);
        }
    }
    text
}

/// A text table with aligned columns.
pub(crate) struct Table {
    rows: Vec<Vec<String>>,
}

impl Table {
    pub(crate) fn new<const N: usize>(heads: [&str; N]) -> Self {
        Self { rows: vec![heads.map(str::to_owned).to_vec()] }
    }

    pub(crate) fn row<const N: usize>(&mut self, cells: [String; N]) {
        assert_eq!(Some(N), self.rows.first().map(Vec::len), "a row has a cell for each column");
        self.rows.push(cells.to_vec());
    }
}

impl fmt::Display for Table {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let mut widths = Vec::new();
        for row in &self.rows {
            widths.resize(row.len(), 0);
            for (width, cell) in widths.iter_mut().zip(row) {
                *width = (*width).max(cell.chars().count());
            }
        }

        for (nr, row) in self.rows.iter().enumerate() {
            let padded = row.iter().zip(&widths).map(|(cell, width)| format!("{cell:width$}"));
            let line = padded.collect::<Vec<_>>().join("  ");
            write!(f, "{}{}", if nr == 0 { "" } else { "\n" }, line.trim_end())?;
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_cause_is_printed_once() {
        let error =
            anyhow::anyhow!("refused").context("no response from a:1: refused; start one").context("can't list");
        assert_eq!(explain(&error), "can't list: no response from a:1: refused; start one");
    }

    #[test]
    fn one_is_singular() {
        assert_eq!([0_u32, 1, 2].map(|number| count(number, "record")), ["0 records", "1 record", "2 records"]);
    }

    #[test]
    fn tables_align_their_columns() {
        let mut table = Table::new(["node", "address"]);
        table.row(["1".to_owned(), "größe:1".to_owned()]);
        table.row(["1000000".to_owned(), String::new()]);
        assert_eq!(table.to_string(), "node     address\n1        größe:1\n1000000");
    }
}
