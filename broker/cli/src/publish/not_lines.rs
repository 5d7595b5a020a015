//! Recognises input that does not have a value on each line, which `pub` would store as fragments. Pure.
//!
//! Only the start of the input is judged, and before any of it is published. So a refusal stores nothing, and an odd
//! line can't stop a pipe that has run for hours. `--input lines` turns the check off.

use anyhow::bail;
use bytes::Bytes;
use serde::de::IgnoredAny;

use super::lines::Line;

/// The control characters that occur in text: bell, backspace, tab, the line and page ends, the end of a DOS file, and
/// escape. Any other byte may be text in some encoding.
const TEXT_CONTROLS: &[u8] = b"\x07\x08\t\n\x0b\x0c\r\x1a\x1b";

/// The check of one input.
#[derive(Debug)]
pub(super) struct NotLines {
    /// A control character that the user has named is no sign of binary data.
    key_separator: Bytes,
    has_passed: bool,
}

impl NotLines {
    pub(super) fn new(key_separator: Bytes) -> Self {
        Self { key_separator, has_passed: false }
    }

    /// Judges the lines of one read, unless an earlier read had a line that is not blank.
    pub(super) fn check(&mut self, lines: &[Line]) -> anyhow::Result<()> {
        if self.has_passed {
            return Ok(());
        }
        let Some(first) = lines.iter().map(|line| line.bytes.trim_ascii()).find(|text| !text.is_empty()) else {
            return Ok(());
        };
        self.has_passed = true;

        let (found, remedy) = if lines.iter().any(|line| self.is_binary(&line.bytes)) {
            ("binary data", "--input raw publishes it as one record")
        } else if opens_json(first) {
            (
                "a JSON document of several lines",
                "--input raw publishes it as one record, and --input json the records in it",
            )
        } else if first.starts_with(b"<?xml") && first.ends_with(b"?>") {
            ("an XML document", "--input raw publishes it as one record")
        } else if first.starts_with(br#"{"topic":""#) && String::from_utf8_lossy(first).contains(r#","offset":"#) {
            ("the output of `sub -o json`", "--input json restores its keys, headers and values")
        } else {
            return Ok(());
        };
        bail!("this looks like {found}: {remedy}. To publish each line as it is, write --input lines")
    }

    fn is_binary(&self, line: &[u8]) -> bool {
        line.iter().any(|byte| *byte < b' ' && !TEXT_CONTROLS.contains(byte) && !self.key_separator.contains(byte))
    }
}

/// Whether the line is the valid start of an object or array, which it does not end.
fn opens_json(line: &[u8]) -> bool {
    matches!(line, [b'{' | b'[', ..]) && serde_json::from_slice::<IgnoredAny>(line).is_err_and(|error| error.is_eof())
}

#[cfg(test)]
mod tests {
    use super::*;

    fn lines(input: &[u8]) -> Vec<Line> {
        let lines = input.split(|byte| *byte == b'\n').zip(1..);
        lines.map(|(line, number)| Line { number, bytes: Bytes::copy_from_slice(line) }).collect()
    }

    #[test]
    fn documents_and_binary_data_are_refused() {
        for (input, want) in [
            (&b"\x1f\x8b\x08\0"[..], "binary data"),
            (b"%PDF-1.7\n%\xe2\xe3\xcf\xd3\nstream\nx\x9c\x01", "binary data"),
            (b"\n\x03abc\x10\x07", "binary data"),
            (b"a\0\n\0b\0", "binary data"),
            (b"{\n  \"id\": 7\n}", "JSON document"),
            (b"\n \n[\n1\n]", "JSON document"),
            (b"{\"id\": 7,\n \"cents\": 1250}", "JSON document"),
            (b"[{\n\"id\": 7}]", "JSON document"),
            (b"<?xml version=\"1.0\"?>\n<order/>", "XML document"),
            (br#"{"topic":"t","partition":0,"offset":1,"value":"v"}"#, "--input json restores"),
        ] {
            let error = NotLines::new(Bytes::new()).check(&lines(input)).unwrap_err().to_string();
            assert!(error.contains(want), "{}: {error}", input.escape_ascii());
        }
    }

    #[test]
    fn lines_of_text_pass() {
        for input in [
            &b"{\"id\":7}\n{\"id\":8}"[..],
            b"[1,2]",
            b"[2027-01-09 12:00] started\n{",
            b"{not json",
            b"gr\xfcn;K\xf6ln\n\x1a",
            b"\x1b[31mred\x1b[0m\ta",
            b"<?xml version=\"1.0\"?><order/>",
            b"key\x01value",
            b"",
        ] {
            let checked = NotLines::new("\x01".into()).check(&lines(input));
            assert!(checked.is_ok(), "{}: {checked:?}", input.escape_ascii());
        }
    }

    #[test]
    fn only_the_first_read_with_text_is_judged() {
        let mut check = NotLines::new(Bytes::new());
        check.check(&lines(b"a")).unwrap();
        check.check(&lines(b"\0")).unwrap();

        let mut check = NotLines::new(Bytes::new());
        check.check(&[]).unwrap();
        assert!(check.check(&lines(b"{")).is_err());
    }
}
