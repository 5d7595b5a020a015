//! Prints a record: as a line of text, by a template, as its exact bytes, or as lossless JSON.

mod template;

use std::{
    fmt::Write,
    io::{self, IsTerminal as _},
    sync::{LazyLock, Once},
};

use busbar_client::{ConsumedRecord, KeyRecord, Version};
use busbar_views::record::RecordView;
use bytes::Bytes;
use serde::Serialize;

pub(crate) use self::template::Template;
use crate::output::{self, Format, OutputArgs};

/// The options that choose how a record is printed, as alternatives to `-o` (whose id in clap is `format`).
#[derive(Clone, clap::Args)]
pub(crate) struct PrintArgs {
    /// Print a line such as '{time} {key} {headers} {value}' for each record. The other fields are {topic},
    /// {partition}, {offset}, {timestamp}, {size} and {header:NAME}
    ///
    /// `{time}` is in RFC 3339, `{timestamp}` in Unix milliseconds, and `{size}` is the length of the value.
    /// `{headers}` prints `a=1,b=2`. A missing or null field is empty.
    ///
    /// The template takes the escapes of `pub --delimiter`, and a doubled brace is a literal one. A newline is added
    /// unless the template ends in `\n` or `\0`.
    #[arg(long = "format", value_name = "TEMPLATE", value_parser = Template::parse, conflicts_with = "format")]
    template: Option<Template>,
    /// Print each value without a line end, and escape nothing on a terminal. A pipe or a file always gets exact bytes
    #[arg(long, conflicts_with = "format")]
    raw: bool,
}

/// What is printed in place of a record's own parts.
pub(crate) struct Decoded {
    /// `None` keeps the record's key.
    pub(crate) key: Option<Bytes>,
    /// A tombstone stays one.
    pub(crate) value: Bytes,
}

/// A record of `busbar key`.
#[derive(Serialize)]
struct KeyRecordView<'a> {
    #[serde(flatten)]
    record: RecordView<'a>,
    /// The version that the record gave its key, for `pub --if-version`. After a tombstone, no version matches.
    version: String,
    /// When the key expires, unless it is written again.
    #[serde(skip_serializing_if = "Option::is_none")]
    expires_at_ms: Option<i64>,
}

/// What only the records of `busbar key` come with.
#[derive(Clone, Copy)]
struct KeyFacts {
    version: Version,
    expires_at_ms: Option<i64>,
}

impl PrintArgs {
    /// Whether the user has chosen a template or exact bytes.
    pub(crate) fn is_chosen(&self) -> bool {
        self.template.is_some() || self.raw
    }

    /// The user's choice, or else the template `default`.
    pub(crate) fn or_template(&self, default: &str) -> anyhow::Result<Self> {
        if self.is_chosen() {
            return Ok(self.clone());
        }
        Ok(Self { template: Some(Template::parse(default).map_err(anyhow::Error::msg)?), raw: false })
    }

    /// Prints the record on stdout, in the chosen format.
    pub(crate) fn print(&self, record: &ConsumedRecord, output: OutputArgs) -> io::Result<()> {
        self.print_decoded(record, &Decoded { key: None, value: record.value().clone() }, output)
    }

    /// Prints the record with the decoded parts in place of its own.
    pub(crate) fn print_decoded(
        &self,
        record: &ConsumedRecord,
        decoded: &Decoded,
        output: OutputArgs,
    ) -> io::Result<()> {
        output::bytes(&self.render(record, decoded, output)?)
    }

    /// Like [`Self::print_decoded`], with the version and the expiry in JSON and for a template.
    pub(crate) fn print_with_version(
        &self,
        record: &KeyRecord,
        decoded: &Decoded,
        output: OutputArgs,
    ) -> io::Result<()> {
        let facts = KeyFacts { version: record.version(), expires_at_ms: record.key_expires_at_ms() };
        output::bytes(&self.render_with(record, Some(facts), decoded, output)?)
    }

    /// The bytes that [`Self::print_decoded`] prints.
    pub(crate) fn render(&self, record: &ConsumedRecord, decoded: &Decoded, output: OutputArgs) -> io::Result<Vec<u8>> {
        self.render_with(record, None, decoded, output)
    }

    fn render_with(
        &self,
        record: &ConsumedRecord,
        facts: Option<KeyFacts>,
        decoded: &Decoded,
        output: OutputArgs,
    ) -> io::Result<Vec<u8>> {
        static IS_TERMINAL: LazyLock<bool> = LazyLock::new(|| io::stdout().is_terminal());

        let value = &decoded.value[..];
        let mut view = RecordView::of(record);
        view.key = decoded.key.as_deref().or(view.key);
        view.value = view.value.map(|_| value);
        if output.format == Format::Json {
            let mut line = match facts {
                Some(KeyFacts { version, expires_at_ms }) => {
                    serde_json::to_vec(&KeyRecordView { record: view, version: version.to_string(), expires_at_ms })?
                }
                None => serde_json::to_vec(&view)?,
            };
            line.push(b'\n');
            return Ok(line);
        }

        if record.is_null() && self.template.as_ref().is_none_or(Template::has_value) {
            report_tombstone(record);
        }
        // Only a terminal needs protection from a publisher's bytes. A program needs them as they are.
        let escapes = *IS_TERMINAL && !self.raw;
        Ok(match &self.template {
            Some(template) if escapes => template.render(&view, facts, |field| line_with_notice(&field).into_bytes()),
            Some(template) => template.render(&view, facts, |field| field),
            None if escapes => [line_with_notice(value).as_bytes(), b"\n"].concat(),
            None if self.raw => value.to_vec(),
            None => [value, b"\n"].concat(),
        })
    }
}

/// The record's position, as `why` takes it.
pub(crate) fn place_of(record: &ConsumedRecord) -> String {
    format!("{}/{}/{}", record.topic(), record.partition(), record.offset())
}

/// Points out the command's first tombstone, which text can't tell from an empty value.
fn report_tombstone(record: &ConsumedRecord) {
    static REPORTED: Once = Once::new();

    REPORTED.call_once(|| {
        let place = place_of(record);
        output::diagnose(format_args!(
            "notice: {place} is a tombstone, printed as an empty value; -o json prints null"
        ));
    });
}

/// Like [`line_of`], and prints a notice the first time that a line differs from its bytes.
pub(crate) fn line_with_notice(bytes: &[u8]) -> String {
    static REPORTED: Once = Once::new();

    let line = line_of(bytes);
    if line.as_bytes() != bytes {
        let notice =
            "notice: control characters are escaped and invalid UTF-8 is replaced; --raw prints the exact bytes";
        REPORTED.call_once(|| output::diagnose(notice));
    }
    line
}

/// Formats bytes as one line of text. Invalid UTF-8 is replaced, and control characters that would break the line or
/// affect the terminal are escaped.
pub(crate) fn line_of(bytes: &[u8]) -> String {
    let text = String::from_utf8_lossy(bytes);
    let mut line = String::with_capacity(text.len());
    for c in text.chars() {
        if c.is_control() && c != '\t' {
            let _ = write!(line, "{}", c.escape_default());
        } else {
            line.push(c);
        }
    }
    line
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn text_is_one_line_without_control_characters() {
        for (value, want) in [
            (&b"plain \xc3\xa4\tx"[..], "plain ä\tx"),
            (b"two\nlines\r", "two\\nlines\\r"),
            (b"\x1b[2J\0", "\\u{1b}[2J\\u{0}"),
            (b"\xff!", "\u{fffd}!"),
            (b"", ""),
        ] {
            assert_eq!(line_of(value), want);
        }
    }
}
