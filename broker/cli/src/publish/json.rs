//! Reads an item of `pub --input json`: a record in the JSON form of [`busbar_views::record`].

use std::collections::BTreeMap;

use anyhow::{anyhow, bail, ensure};
use busbar_client::Record;
use busbar_views::{json, record::NewRecord};
use serde::{Deserialize, de::IgnoredAny};

const WRAPPED_LIST: &str = "the list is inside an object: take it out with `jq .records`";
/// By default, pandas writes each column as an object whose keys are the rows' numbers.
const VALUE_COLUMN: &[u8] = br#""value":{"0":"#;
const BY_COLUMNS: &str = r#"the table is written by columns: in pandas, use to_json(orient="records")"#;
/// What `busbar key` prints about a record, like its `offset`. The expiry itself is in a header.
const KEY_FACTS: [&str; 2] = ["version", "expires_at_ms"];
/// How much of the parser's message is kept. It may quote a whole value.
const ERROR_CHARS_MAX: usize = 200;

#[derive(Deserialize)]
#[serde(expecting = r#"a record such as {"key":"k","value":"v"}"#)]
struct Keys {
    #[serde(flatten)]
    all: BTreeMap<String, IgnoredAny>,
}

pub(crate) fn parse(line: &[u8]) -> anyhow::Result<Record> {
    let line = json::without_mark(line);
    // A page of the HTTP API starts its records on a new line, so its first item ends at the bracket.
    ensure!(!line.trim_ascii_end().ends_with(br#""records":["#), WRAPPED_LIST);

    let keys: Keys = serde_json::from_slice(line).map_err(|error| syntax_error(line, &error))?;
    let record: NewRecord = serde_json::from_slice(line).map_err(|error| {
        let is_by_columns = line.windows(VALUE_COLUMN.len()).any(|text| text == VALUE_COLUMN);
        if is_by_columns { anyhow!(BY_COLUMNS) } else { syntax_error(line, &error) }
    })?;

    let is_wrapped_list = !record.has_value() && keys.all.contains_key("records");
    ensure!(!is_wrapped_list, WRAPPED_LIST);
    let is_miscased = !record.has_value() && keys.all.keys().any(|key| key.eq_ignore_ascii_case("value"));
    ensure!(!is_miscased, r#"no "value": write a record's keys in lower case"#);
    ensure!(
        record.has_value(),
        r#"no "value" or "value_base64"; --input raw publishes the whole input as one value, and --input lines each line"#
    );

    // A misspelled key would publish the record without that part.
    let is_known = |key: &str| NewRecord::is_known_key(key) || KEY_FACTS.contains(&key);
    if let Some(key) = keys.all.keys().find(|key| !is_known(key)) {
        let key: String = key.chars().take(ERROR_CHARS_MAX).collect();
        bail!(r#"unknown key {key:?}; a record has "key", "value", "headers", "timestamp" and "partition""#);
    }
    record.into_record().map_err(anyhow::Error::msg)
}

/// Formats a parse error whose position counts from the start of the record.
fn syntax_error(record: &[u8], error: &serde_json::Error) -> anyhow::Error {
    let text = error.to_string();
    let cause = text.rsplit_once(" at line ").map_or(text.as_str(), |(cause, _)| cause);
    let cause: String = cause.chars().take(ERROR_CHARS_MAX).collect();
    let advice = if error.is_eof() { "; the record is incomplete".to_owned() } else { json::advice(record, error) };
    let line = if error.line() > 1 { format!("its line {}, ", error.line()) } else { String::new() };
    anyhow!("invalid JSON record at {line}column {}: {cause}{advice}", error.column().max(1))
}

#[cfg(test)]
mod tests {
    use busbar_views::record::RecordView;

    use super::*;

    #[test]
    fn every_key_that_sub_prints_is_known_and_any_timestamp_passes() {
        for bytes in [&b"text"[..], b"\xff"] {
            let key = Some(bytes);
            let value = Some(bytes);
            let view = RecordView {
                topic: "t",
                partition: 1,
                offset: 2,
                timestamp_ms: -1,
                key,
                headers: Default::default(),
                value,
            };
            let record = parse(&serde_json::to_vec(&view).unwrap()).unwrap();
            assert_eq!(record.timestamp_ms, Some(-1));
        }
    }

    #[test]
    fn errors_name_their_cause() {
        for (text, want) in [
            ("hello", "at column 1"),
            (r#"["v"]"#, "expected a record such as"),
            (r#"{"value":"v""#, "incomplete"),
            ("{\n'value'", "its line 2, column 1"),
            (r#"{"records":[]}"#, "jq .records"),
            (r#"{"events":[],"records":["#, "jq .records"),
            (r#"{"value":"a"}{"value":"b"}"#, "trailing characters"),
            (r#"{"id":7}"#, r#"no "value" or "value_base64""#),
            (r#"{"Key":"a","Value":"b"}"#, "lower case"),
            (r#"{"key":{"0":"a","1":"b"},"value":{"0":"c","1":"d"}}"#, "by columns"),
            (r#"{"value":"v","Key":"k","offset":1}"#, r#"unknown key "Key""#),
            (r#"{"value":{"id":7}}"#, "expected a string"),
            (r#"{"value":"a","value":"b"}"#, "duplicate field"),
            (r#"{"value":"a","key":"k","key_base64":"aw=="}"#, r#"both "key" and "key_base64""#),
            (r#"{"value":"a","headers":[{"name":"h","value_base64":"!"}]}"#, r#"header 1: "value_base64" is not"#),
            (r#"{"value":"a","headers":[{"name":"h","vaule":"v"}]}"#, "unknown field `vaule`"),
        ] {
            let error = format!("{:#}", parse(text.as_bytes()).unwrap_err());
            assert!(error.contains(want), "{text}: {error}");
            assert!(!error.contains("line 1"), "{text}: {error}");
        }
    }
}
