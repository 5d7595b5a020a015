//! Reads JSON as people and other programs write it, and names the usual causes of a failure.

use std::{fmt, marker::PhantomData};

use busbar_proto::text;
use serde::{
    Deserializer,
    de::{DeserializeOwned, Error, Unexpected, Visitor},
};
use serde_json::Value;

/// `json` without the byte order mark that Windows programs write.
pub fn without_mark(json: &[u8]) -> &[u8] {
    json.strip_prefix("\u{feff}".as_bytes()).unwrap_or(json)
}

/// Parses a document in which whole numbers may be written as floats. The caller limits the number of its items.
///
/// # Errors
/// The text is no JSON, or does not fit `T`.
pub fn parse<T: DeserializeOwned>(json: &[u8]) -> serde_json::Result<T> {
    // Only the direct way has positions in its errors, and refuses duplicate keys.
    match serde_json::from_slice(json) {
        Err(error) if error.to_string().starts_with("invalid type: floating point") => {
            let mut document = serde_json::from_slice(json)?;
            convert_whole_floats(&mut document);
            serde_json::from_value(document)
        }
        parsed => parsed,
    }
}

/// Replaces each number such as `3.0` or `6.048e8` with its integer.
pub fn convert_whole_floats(value: &mut Value) {
    match value {
        Value::Array(items) => items.iter_mut().for_each(convert_whole_floats),
        Value::Object(members) => members.values_mut().for_each(convert_whole_floats),
        _ => {
            if let Some(whole) = value.as_f64().and_then(text::whole_float) {
                *value = whole.into();
            }
        }
    }
}

/// The likely cause of `error` in `json`, to append to the parser's message. Empty if none is known.
pub fn advice(json: &[u8], error: &serde_json::Error) -> String {
    cause(json, error).map(|cause| format!("; {cause}")).unwrap_or_default()
}

fn cause(json: &[u8], error: &serde_json::Error) -> Option<String> {
    let Some(json) = str::from_utf8(json).ok().filter(|json| !json.contains('\0')) else {
        return Some("the input is not UTF-8: save it as UTF-8".to_owned());
    };

    let line = json.split('\n').nth(error.line().checked_sub(1)?)?;
    let rest = &line[line.floor_char_boundary(error.column().saturating_sub(1))..];
    let found = rest.chars().next()?;
    let is_document = json.trim_start().starts_with(['{', '[']);
    let cause = match found {
        '\'' => "JSON needs double quotes",
        '/' | '#' => "JSON has no comments",
        '`' => "remove the Markdown fence around the document",
        _ if !found.is_ascii() => return text::lookalike(&found.to_string()),
        _ if !is_document => "the input is no JSON object: convert CSV, YAML or other text to JSON",
        _ if rest.starts_with("NaN") || rest.starts_with("Infinity") => "JSON has no NaN or Infinity: write null",
        '{' if line.contains("}\r{") => "a line must end with LF or CRLF, not with CR alone",
        _ => return None,
    };
    Some(cause.to_owned())
}

/// Deserializes null or an integer, which may be written as a float. An error says that `expected` was expected,
/// followed by `float_hint` if the number is a float.
pub(crate) fn whole_number<'de, D: Deserializer<'de>, T: TryFrom<i64>>(
    deserializer: D,
    expected: &'static str,
    float_hint: &'static str,
) -> Result<Option<T>, D::Error> {
    deserializer.deserialize_any(WholeNumber { expected, float_hint, target: PhantomData })
}

struct WholeNumber<T> {
    expected: &'static str,
    float_hint: &'static str,
    target: PhantomData<T>,
}

impl<T: TryFrom<i64>> WholeNumber<T> {
    fn convert<E: Error>(self, number: Option<i64>, found: Unexpected<'_>) -> Result<Option<T>, E> {
        number.and_then(|number| number.try_into().ok()).map(Some).ok_or_else(|| E::invalid_value(found, &self))
    }
}

impl<T: TryFrom<i64>> Visitor<'_> for WholeNumber<T> {
    type Value = Option<T>;

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.expected)
    }

    fn visit_unit<E: Error>(self) -> Result<Option<T>, E> {
        Ok(None)
    }

    fn visit_i64<E: Error>(self, number: i64) -> Result<Option<T>, E> {
        self.convert(Some(number), Unexpected::Signed(number))
    }

    fn visit_u64<E: Error>(self, number: u64) -> Result<Option<T>, E> {
        self.convert(number.try_into().ok(), Unexpected::Unsigned(number))
    }

    fn visit_f64<E: Error>(self, number: f64) -> Result<Option<T>, E> {
        let hint = self.float_hint;
        self.convert::<E>(text::whole_float(number), Unexpected::Float(number))
            .map_err(|error| E::custom(format_args!("{error}{hint}")))
    }
}

/// Visits null or a string. An error says that the given text was expected.
pub(crate) struct Text(pub(crate) &'static str);

impl Visitor<'_> for Text {
    type Value = Option<String>;

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.0)
    }

    fn visit_unit<E: Error>(self) -> Result<Self::Value, E> {
        Ok(None)
    }

    fn visit_str<E: Error>(self, text: &str) -> Result<Self::Value, E> {
        Ok(Some(text.to_owned()))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn whole_floats_are_integers_and_large_integers_stay_exact() {
        let parsed = parse::<Vec<u64>>(b"[3.0, 6.048e+08, 9007199254740993]").unwrap();
        assert_eq!(parsed, [3, 604_800_000, 9_007_199_254_740_993]);
        assert!(parse::<Vec<u64>>(b"[3.0, 0.5]").is_err());
    }

    #[test]
    fn the_cause_of_an_error_is_named() {
        for (json, want) in [
            ("{\n\"ä\":\u{a0}1}".as_bytes(), "no-break space"),
            ("{“a”:1}".as_bytes(), "typographic quote"),
            (b"{'a':1}", "double quotes"),
            (b"[NaN]", "no NaN"),
            (b"{}\r{}", "CR alone"),
            (b"key,value", "CSV"),
            (b"{\0}\0", "not UTF-8"),
            (b"\x1f\x8b\x08", "not UTF-8"),
        ] {
            let advice = advice(json, &parse::<Value>(json).unwrap_err());
            assert!(advice.contains(want), "{want}: {advice}");
        }
    }
}
