//! Prints a record: as a line of text, or as lossless JSON.

use std::{fmt::Write, io};

use busbar_client::ConsumedRecord;
use busbar_views::record::RecordView;

use crate::output::{self, Format, OutputArgs};

/// Prints the record on stdout, in the chosen format.
pub(crate) fn print(record: &ConsumedRecord, output: OutputArgs) -> io::Result<()> {
    match output.format {
        Format::Text => output::line(line_of(record.value())),
        Format::Json => output::json(&RecordView::of(record)),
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
