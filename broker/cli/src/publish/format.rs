//! Turns a line into a record, as `--input` and `--key-separator` say, and adds what the flags set for every record.

use anyhow::Context;
use busbar_client::Record;
use bytes::Bytes;

use super::{json, lines::Line};
use crate::protobuf::{SchemaIds, Schemas};

/// What a line contains.
pub(super) enum Content {
    Value,
    /// A key, this separator, and a value.
    KeyAndValue(Bytes),
    /// The output of `sub -o json`. With `keep_partitions`, keys do not choose the partition.
    Json {
        keep_partitions: bool,
    },
}

/// Builds the records of one run.
pub(super) struct RecordParser {
    content: Content,
    template: Record,
    /// The Protobuf messages that keys and values are converted to from JSON, and the ids for Confluent's framing.
    pub(super) schemas: Schemas,
    pub(super) schema_ids: SchemaIds,
    pub(super) skips_blank_lines: bool,
}

impl RecordParser {
    pub(super) fn new(content: Content, template: Record) -> Self {
        Self {
            content,
            template,
            schemas: Schemas::default(),
            schema_ids: SchemaIds::default(),
            skips_blank_lines: false,
        }
    }

    /// The line's record, for a topic with this many partitions. `None` for a blank line that is skipped.
    pub(super) fn parse(&mut self, line: &Line, partitions: impl FnOnce() -> u32) -> anyhow::Result<Option<Record>> {
        let Some(mut record) = self.parse_line(line, partitions)? else { return Ok(None) };
        self.schemas.encode(&mut record, self.schema_ids)?;
        Ok(Some(record))
    }

    fn parse_line(&self, line: &Line, partitions: impl FnOnce() -> u32) -> anyhow::Result<Option<Record>> {
        let bytes = &line.bytes;
        match &self.content {
            Content::Value if self.skips_blank_lines && bytes.trim_ascii().is_empty() => Ok(None),
            Content::Value => Ok(Some(Record { value: bytes.clone(), ..self.template.clone() })),
            Content::KeyAndValue(separator) => {
                let at = bytes.windows(separator.len()).position(|window| window == separator);
                if at.is_none() && bytes.trim_ascii().is_empty() {
                    return Ok(None);
                }

                let at = at.with_context(|| format!("no key separator \"{}\"", separator.escape_ascii()))?;
                let key = bytes.slice(..at);
                let value = bytes.slice(at + separator.len()..);
                Ok(Some(Record { key: Some(key), value, ..self.template.clone() }))
            }
            Content::Json { .. } if bytes.trim_ascii().is_empty() => Ok(None),
            &Content::Json { keep_partitions } => {
                let mut record = json::parse(bytes)?;
                let partition = if keep_partitions { record.partition } else { repartition(&record, partitions) };
                record.partition = self.template.partition.or(partition);
                record.headers.extend_from_slice(&self.template.headers);
                record.deliver_at = self.template.deliver_at;
                record.expires_at = self.template.expires_at;
                record.key_expires_at = self.template.key_expires_at;
                Ok(Some(record))
            }
        }
    }
}

/// The partition for a record that comes from a topic with any number of partitions. `None` lets the producer choose.
fn repartition(record: &Record, partitions: impl FnOnce() -> u32) -> Option<u32> {
    if record.key.is_some() {
        // The key must choose, so that its later records follow in the same partition.
        return None;
    }
    // Records without a key stay in order only if they stay together.
    record.partition.map(|partition| partition % partitions())
}

/// Parses a delimiter or separator, with the escapes `\n`, `\r`, `\t`, `\0`, `\\` and `\xHH`.
pub(super) fn separator(text: &str) -> Result<Bytes, String> {
    let invalid = || r"write at least one character; the escapes are \n, \r, \t, \0, \\ and \xHH".to_owned();
    let mut input = text.bytes();
    let mut bytes = Vec::new();
    while let Some(byte) = input.next() {
        bytes.push(if byte == b'\\' { unescape(&mut input).ok_or_else(invalid)? } else { byte });
    }
    if bytes.is_empty() { Err(invalid()) } else { Ok(bytes.into()) }
}

/// Reads what follows a backslash.
pub(crate) fn unescape(input: &mut impl Iterator<Item = u8>) -> Option<u8> {
    match input.next()? {
        b'n' => Some(b'\n'),
        b'r' => Some(b'\r'),
        b't' => Some(b'\t'),
        b'0' => Some(0),
        b'\\' => Some(b'\\'),
        b'x' => {
            let mut digit = || char::from(input.next()?).to_digit(16);
            u8::try_from(digit()? * 16 + digit()?).ok()
        }
        _ => None,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn parse(content: Content, template: Record, text: &'static str) -> anyhow::Result<Option<Record>> {
        RecordParser::new(content, template).parse(&Line { number: 1, bytes: text.into() }, || 4)
    }

    #[test]
    fn the_first_separator_ends_the_key() {
        let split = |text| parse(Content::KeyAndValue("::".into()), Record::default(), text);
        assert_eq!(split("k:1::v::2").unwrap(), Some(Record::new("v::2").key("k:1")));
        assert_eq!(split("::").unwrap(), Some(Record::new("").key("")));
        assert_eq!(split("").unwrap(), None);
        assert_eq!(split(" \t").unwrap(), None);
        assert_eq!(split("k:v").unwrap_err().to_string(), "no key separator \"::\"");
    }

    #[test]
    fn a_key_chooses_the_partition_and_records_without_one_stay_together() {
        let keyed = r#"{"partition":6,"key":"k","value":""}"#;
        let keyless = r#"{"partition":6,"value":""}"#;
        for (text, keep_partitions, flag, want) in [
            (keyed, false, None, None),
            (keyless, false, None, Some(2)),
            (keyed, true, None, Some(6)),
            (keyless, true, None, Some(6)),
            (keyless, false, Some(1), Some(1)),
            (r#"{"value":""}"#, false, None, None),
        ] {
            let template = Record { partition: flag, ..Record::default() };
            let record = parse(Content::Json { keep_partitions }, template, text).unwrap().unwrap();
            assert_eq!(record.partition, want, "{text}, {keep_partitions}, {flag:?}");
        }
    }

    #[test]
    fn separators_have_escapes() {
        assert_eq!(separator(r"ä\n\r\t\0\\\x1F"), Ok("ä\n\r\t\0\\\x1f".into()));
        assert!(["", r"\", r"\q", r"\x1", r"\xg0"].iter().all(|text| separator(text).is_err()));
    }
}
