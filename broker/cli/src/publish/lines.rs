//! Splits input into numbered lines: at line ends, at a delimiter, between JSON records, or not at all. Pure.
//!
//! Invariants: a line is returned as soon as its end has arrived; the result does not depend on how the input is
//! divided into reads; no line grows beyond the limit.

use anyhow::ensure;
use bytes::Bytes;

use super::{encoding::Decoder, json_items::JsonItems};
use crate::units;

/// The input for one record, without its line end or delimiter.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Line {
    /// Counts from 1.
    pub(super) number: u64,
    pub(super) bytes: Bytes,
}

/// Where a line ends.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum Split {
    /// At LF or CRLF, after the [`Decoder`].
    Text,
    /// Where [`JsonItems`] says, after the [`Decoder`].
    Json,
    /// At these bytes, of which there is at least one.
    Delimiter(Bytes),
    /// At the end of the input.
    Whole,
}

/// Splits input that arrives in pieces.
#[derive(Debug)]
pub(super) struct Splitter {
    split: Split,
    line_bytes_max: usize,
    decoder: Decoder,
    json: JsonItems,
    /// The line whose end has not arrived.
    open: Vec<u8>,
    next_number: u64,
}

impl Splitter {
    pub(super) fn new(split: Split, line_bytes_max: usize) -> Self {
        let decoder = Decoder::default();
        Self { split, line_bytes_max, decoder, json: JsonItems::default(), open: Vec::new(), next_number: 1 }
    }

    /// Appends the lines that `bytes` completes. As with a read, no bytes mean the end of the input. On an error,
    /// `lines` has those before [`Self::next_number`].
    pub(super) fn feed(&mut self, bytes: &[u8], lines: &mut Vec<Line>) -> anyhow::Result<()> {
        let is_last = bytes.is_empty();
        match self.split.clone() {
            Split::Text => {
                let mut text = Vec::new();
                let decoded = self.decoder.decode(bytes, is_last, &mut text);
                // Return the lines before any invalid text, and only then the error.
                self.split_text(&text, lines)?;
                decoded?;
            }
            Split::Json => {
                let mut text = Vec::new();
                let decoded = self.decoder.decode(bytes, is_last, &mut text);
                for byte in text {
                    self.json.push(byte, lines);
                    self.check_length(self.json.open_bytes())?;
                }
                decoded?;
                return if is_last { self.json.finish(lines) } else { Ok(()) };
            }
            Split::Delimiter(delimiter) => self.split_at(&delimiter, bytes, lines)?,
            Split::Whole => self.append(bytes, 0)?,
        }

        // The last line needs no line end. With `Split::Whole`, even empty input is a line.
        let has_last_line = !self.open.is_empty() || self.split == Split::Whole;
        if is_last && has_last_line {
            self.check_length(self.open.len())?;
            lines.push(self.close_line());
        }
        Ok(())
    }

    /// The number of the first line that has not been returned.
    pub(super) fn next_number(&self) -> u64 {
        if self.split == Split::Json { self.json.next_number() } else { self.next_number }
    }

    /// Whether a part of a line has arrived without its end.
    pub(super) fn has_open_line(&self) -> bool {
        !self.open.is_empty() || self.json.is_incomplete() || self.decoder.has_pending()
    }

    fn split_text(&mut self, text: &[u8], lines: &mut Vec<Line>) -> anyhow::Result<()> {
        for piece in text.split_inclusive(|byte| *byte == b'\n') {
            self.append(piece, b"\r\n".len())?;
            if self.open.pop_if(|byte| *byte == b'\n').is_some() {
                self.open.pop_if(|byte| *byte == b'\r');
                self.check_length(self.open.len())?;
                lines.push(self.close_line());
            }
        }
        Ok(())
    }

    /// A delimiter may span two reads. So this appends up to each byte that could end one, and checks the open line.
    fn split_at(&mut self, delimiter: &[u8], bytes: &[u8], lines: &mut Vec<Line>) -> anyhow::Result<()> {
        for piece in bytes.split_inclusive(|byte| Some(byte) == delimiter.last()) {
            self.append(piece, delimiter.len())?;
            if self.open.ends_with(delimiter) {
                self.open.truncate(self.open.len() - delimiter.len());
                lines.push(self.close_line());
            }
        }
        Ok(())
    }

    /// Extends the open line. Its last `delimiter_bytes` may turn out to be a delimiter.
    fn append(&mut self, bytes: &[u8], delimiter_bytes: usize) -> anyhow::Result<()> {
        self.check_length((self.open.len() + bytes.len()).saturating_sub(delimiter_bytes))?;
        self.open.extend_from_slice(bytes);
        Ok(())
    }

    fn check_length(&self, line_bytes: usize) -> anyhow::Result<()> {
        let limit = self.line_bytes_max;
        ensure!(
            line_bytes <= limit,
            "longer than {limit} bytes ({}), the limit for one record: split it",
            units::size_text(limit as u64)
        );
        Ok(())
    }

    fn close_line(&mut self) -> Line {
        let number = self.next_number;
        self.next_number += 1;
        Line { number, bytes: std::mem::take(&mut self.open).into() }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const LIMIT: usize = 16;

    /// The lines, and the error with its line number. Checks that every size of read gives the same.
    fn split(split: &Split, input: &[u8]) -> (Vec<Bytes>, Option<String>) {
        let with_reads_of = |read_bytes: usize| {
            let mut splitter = Splitter::new(split.clone(), LIMIT);
            let mut lines = Vec::new();
            let fed = input.chunks(read_bytes).chain([&b""[..]]).try_for_each(|read| splitter.feed(read, &mut lines));
            assert!(lines.iter().zip(1..).all(|(line, number)| line.number == number));
            let error = fed.err().map(|error| format!("{}: {error}", splitter.next_number()));
            (lines.into_iter().map(|line| line.bytes).collect::<Vec<_>>(), error)
        };
        let whole = with_reads_of(input.len().max(1));
        (1..input.len()).for_each(|read_bytes| assert_eq!(with_reads_of(read_bytes), whole, "reads of {read_bytes}"));
        whole
    }

    fn assert_lines(how: &Split, input: &[u8], want: &[&[u8]]) {
        let (lines, error) = split(how, input);
        assert!(lines == want, "{input:?}: {lines:?}, {error:?}");
        assert!(error.is_none(), "{input:?}: {lines:?}, {error:?}");
    }

    fn utf16(text: &str, bytes: fn(u16) -> [u8; 2]) -> Vec<u8> {
        text.encode_utf16().flat_map(bytes).collect()
    }

    #[test]
    fn every_kind_of_text_file_gives_the_same_lines() {
        let want = ["上ä".as_bytes(), b"", "🚌 b".as_bytes()];
        for (end, last_end) in ["\n", "\r\n"].into_iter().flat_map(|end| [(end, end), (end, "")]) {
            let text = format!("上ä{end}{end}🚌 b{last_end}");
            let marked = format!("\u{feff}{text}");
            let little = utf16(&marked, u16::to_le_bytes);
            let big = utf16(&marked, u16::to_be_bytes);
            for input in [text.into_bytes(), marked.into_bytes(), little, big] {
                assert_lines(&Split::Text, &input, &want);
            }
        }
        assert_lines(&Split::Text, b"a\r\nb\rc\n\rd\r\r\ne\r", &[b"a", b"b\rc", b"\rd\r", b"e\r"]);
        for empty in [&b""[..], b"\xef\xbb\xbf", b"\xff\xfe"] {
            assert_lines(&Split::Text, empty, &[]);
        }
    }

    #[test]
    fn bytes_that_are_not_text_are_kept() {
        for line in [&b"\xff\0"[..], b"\xef\xbb", b"\xff\xfe", b"\xff\xfeabc", b"\xfe\xff\xfd", b"a\xef\xbb\xbf"] {
            assert_lines(&Split::Text, &[line, b"\n"].concat(), &[line]);
        }
    }

    #[test]
    fn a_line_does_not_wait_for_the_next_read() {
        for read in [&b"a\r\n"[..], b"a\n", b"\n", b"\xff\xfea\0\n\0"] {
            let mut splitter = Splitter::new(Split::Text, LIMIT);
            let mut lines = Vec::new();
            splitter.feed(read, &mut lines).unwrap();
            assert!(lines.len() == 1, "{read:?}");
            assert!(!splitter.has_open_line(), "{read:?}");
        }
    }

    #[test]
    fn invalid_utf16_is_an_error_at_its_line() {
        for input in [&b"\xff\xfea\0\n\0\0\xdcb\0"[..], b"\xff\xfea\0\n\0b", b"\xff\xfea\0\n\0\0\xd8"] {
            let (lines, error) = split(&Split::Text, input);
            assert_eq!(lines, ["a"]);
            assert!(error.is_some_and(|error| error.starts_with("2: the input starts as UTF-16")), "{input:?}");
        }
        assert!(split(&Split::Text, b"\xff\xfe\0\0a\0\0\0").1.is_some_and(|error| error.contains("UTF-32")));
    }

    #[test]
    fn a_delimiter_keeps_all_other_bytes() {
        let at = |delimiter: &'static str| Split::Delimiter(delimiter.into());
        assert_lines(&at("\n"), b"\xef\xbb\xbfa\r\n\nb\r", &[b"\xef\xbb\xbfa\r", b"", b"b\r"]);
        assert_lines(&at("\0"), b"a\nb\0c\0", &[b"a\nb", b"c"]);
        assert_lines(&at("--"), b"a-b---c-", &[b"a-b", b"-c-"]);
        assert_lines(&Split::Whole, b"\xff\xfea\0\r\n", &[b"\xff\xfea\0\r\n"]);
        assert_lines(&Split::Whole, b"", &[b""]);
    }

    #[test]
    fn a_line_over_the_limit_is_refused() {
        for (how, end) in
            [(Split::Text, "\r\n"), (Split::Json, "\r\n"), (Split::Delimiter("--".into()), "--"), (Split::Whole, "")]
        {
            let longest = "x".repeat(LIMIT);
            assert_lines(&how, format!("{longest}{end}").as_bytes(), &[longest.as_bytes()]);
            for input in [format!("{longest}x{end}"), format!("{longest}x")] {
                let (lines, error) = split(&how, input.as_bytes());
                assert!(lines.is_empty());
                assert!(error.is_some_and(|error| error.starts_with("1: longer than 16 bytes")));
            }
        }
    }
}
