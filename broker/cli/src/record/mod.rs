//! A record for printing: as a line of text, or as the lossless JSON of the `json` module.

pub(crate) mod json;

use std::{fmt::Write, io};

use busbar_client::ConsumedRecord;

use crate::output::{self, Format, OutputArgs};

/// A consumed record, for printing.
pub(crate) struct RecordView<'a> {
    pub(crate) topic: &'a str,
    pub(crate) partition: u32,
    pub(crate) offset: u64,
    pub(crate) timestamp_ms: i64,
    pub(crate) key: Option<&'a [u8]>,
    /// Names and values; `None` for a null value.
    pub(crate) headers: Vec<(&'a str, Option<&'a [u8]>)>,
    /// `None` for a record with a null value.
    pub(crate) value: Option<&'a [u8]>,
}

impl<'a> RecordView<'a> {
    pub(crate) fn of(record: &'a ConsumedRecord) -> Self {
        Self {
            topic: record.topic(),
            partition: record.partition(),
            offset: record.offset(),
            timestamp_ms: record.timestamp_ms(),
            key: record.key().map(AsRef::as_ref),
            headers: record.nullable_headers().map(|(name, value)| (name, value.map(AsRef::as_ref))).collect(),
            value: (!record.is_null()).then(|| record.value().as_ref()),
        }
    }

    /// The value, formatted by [`line_of`].
    pub(crate) fn line(&self) -> String {
        line_of(self.value.unwrap_or_default())
    }

    /// Prints the record on stdout, in the chosen format.
    pub(crate) fn print(&self, output: OutputArgs) -> io::Result<()> {
        output::line(match output.format {
            Format::Text => self.line(),
            Format::Json => json::line(self),
        })
    }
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
