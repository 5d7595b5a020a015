//! The template of `--format`: text with fields in braces, such as `{key}={value}`.

use busbar_proto::time::exact_time_text;
use busbar_views::record::RecordView;

use super::KeyFacts;
use crate::publish::unescape;

const SYNTAX: &str = "the fields are {topic}, {partition}, {offset}, {time}, {timestamp}, {key}, {value}, {size}, \
                      {headers} and {header:NAME}; write {{ and }} for braces";

/// A parsed template, with at least one field.
#[derive(Clone, Debug)]
pub(crate) struct Template(Vec<Part>);

#[derive(Clone, Debug)]
enum Part {
    Literal(u8),
    Field(Field),
}

#[derive(Clone, Debug)]
enum Field {
    Topic,
    Partition,
    Offset,
    Version,
    Expires,
    Time,
    Timestamp,
    Key,
    Value,
    Size,
    Headers,
    Header(String),
}

impl Template {
    pub(super) fn parse(text: &str) -> Result<Self, String> {
        let template = Self::parse_with_version(text)?;
        if template.0.iter().any(|part| matches!(part, Part::Field(Field::Version | Field::Expires))) {
            return Err("only `busbar key` has the field {version} or {expires}".to_owned());
        }
        Ok(template)
    }

    /// Like [`Self::parse`], for records that come with their version.
    pub(crate) fn parse_with_version(text: &str) -> Result<Self, String> {
        let mut input = text.bytes().peekable();
        let mut parts = Vec::new();
        while let Some(byte) = input.next() {
            let part = match byte {
                b'{' | b'}' if input.peek() == Some(&byte) => {
                    input.next();
                    Part::Literal(byte)
                }
                b'{' => Part::Field(Field::parse(&mut input)?),
                b'\\' => Part::Literal(unescape(&mut input).ok_or(r"the escapes are \n, \r, \t, \0, \\ and \xHH")?),
                _ => Part::Literal(byte),
            };
            parts.push(part);
        }

        if parts.iter().all(|part| matches!(part, Part::Literal(_))) {
            return Err(format!("the template has no field (for JSON, use -o json); {SYNTAX}"));
        }
        Ok(Self(parts))
    }

    /// Whether the template prints the value or its size, which are alike for a tombstone and an empty value.
    pub(super) fn has_value(&self) -> bool {
        self.0.iter().any(|part| matches!(part, Part::Field(Field::Value | Field::Size)))
    }

    /// Fills in the record's fields, each converted by `encode`, and ends the line unless the template does.
    pub(super) fn render(
        &self,
        record: &RecordView<'_>,
        facts: Option<KeyFacts>,
        encode: impl Fn(Vec<u8>) -> Vec<u8>,
    ) -> Vec<u8> {
        let mut line = Vec::new();
        for part in &self.0 {
            match part {
                Part::Literal(byte) => line.push(*byte),
                Part::Field(field) => line.extend(encode(field.bytes(record, facts))),
            }
        }

        if !matches!(self.0.last(), Some(Part::Literal(b'\n' | 0))) {
            line.push(b'\n');
        }
        line
    }
}

impl Field {
    /// Reads a field's name and its closing brace.
    fn parse(input: &mut impl Iterator<Item = u8>) -> Result<Self, String> {
        let mut name = Vec::new();
        loop {
            match input.next() {
                Some(b'}') => break,
                Some(byte) => name.push(byte),
                None => return Err(format!("a brace is not closed; {SYNTAX}")),
            }
        }

        let name = String::from_utf8_lossy(&name);
        Ok(match &*name {
            "topic" => Self::Topic,
            "partition" => Self::Partition,
            "offset" => Self::Offset,
            "version" => Self::Version,
            "expires" => Self::Expires,
            "time" => Self::Time,
            "timestamp" => Self::Timestamp,
            "key" => Self::Key,
            "value" => Self::Value,
            "size" => Self::Size,
            "headers" => Self::Headers,
            other => match other.strip_prefix("header:") {
                Some(header) => Self::Header(header.to_owned()),
                None => return Err(format!("there is no field {other:?}; {SYNTAX}")),
            },
        })
    }

    /// The field's content. A key, value or header that is missing or null is empty.
    fn bytes(&self, record: &RecordView<'_>, facts: Option<KeyFacts>) -> Vec<u8> {
        match self {
            Self::Topic => record.topic.as_bytes().to_vec(),
            Self::Partition => record.partition.to_string().into_bytes(),
            Self::Offset => record.offset.to_string().into_bytes(),
            Self::Version => facts.map(|facts| facts.version.to_string()).unwrap_or_default().into_bytes(),
            Self::Expires => {
                facts.and_then(|facts| facts.expires_at_ms).map(exact_time_text).unwrap_or_default().into_bytes()
            }
            Self::Time => exact_time_text(record.timestamp_ms).into_bytes(),
            Self::Timestamp => record.timestamp_ms.to_string().into_bytes(),
            Self::Key => record.key.unwrap_or_default().to_vec(),
            Self::Value => record.value.unwrap_or_default().to_vec(),
            Self::Size => record.value.unwrap_or_default().len().to_string().into_bytes(),
            Self::Headers => {
                let mut pairs: Vec<Vec<u8>> = Vec::new();
                for (name, value) in record.headers.iter() {
                    pairs.push([name.as_bytes(), value.unwrap_or_default()].join(&b'='));
                }
                pairs.join(&b',')
            }
            Self::Header(wanted) => {
                let last = record.headers.iter().filter(|(name, _)| *name == wanted.as_str()).last();
                last.and_then(|(_, value)| value).unwrap_or_default().to_vec()
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn fields_are_filled_in_and_a_line_ends_once() {
        let record = RecordView {
            topic: "t",
            partition: 1,
            offset: 2,
            timestamp_ms: 3,
            key: None,
            headers: Default::default(),
            value: Some(b"four".as_slice()),
        };
        for (template, want) in [
            ("{topic}/{partition}/{offset} {timestamp} {size}", "t/1/2 3 4\n"),
            (r"{time}\t{key}{header:h}ä\n", "1970-01-01T00:00:00.003Z\tä\n"),
            (r"{{{value}}}\0", "{four}\0"),
        ] {
            let line = Template::parse(template).unwrap().render(&record, None, |bytes| bytes);
            assert_eq!(String::from_utf8(line).unwrap(), want);
        }
    }

    #[test]
    fn a_wrong_template_is_explained() {
        for (template, want) in [
            ("json", "-o json"),
            ("{key", "not closed"),
            ("{vaule}", "vaule"),
            (r"\q", "escapes"),
            ("{version}", "busbar key"),
        ] {
            let error = Template::parse(template).unwrap_err();
            assert!(error.contains(want), "{template}: {error}");
        }
    }
}
