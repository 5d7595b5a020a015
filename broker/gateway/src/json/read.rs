//! Limits the number of items in a client's JSON. An item of 2 bytes in a body can take a hundred bytes in memory.

use std::{
    collections::BTreeMap,
    fmt::{self, Display},
    io::Write as _,
};

use serde::{
    Deserialize, Deserializer,
    de::{Error, MapAccess, Visitor},
};
use serde_json::value::RawValue;

use crate::{compression::Coding, options::nearest};

/// How much of a message is kept. It may quote a whole value.
const MESSAGE_BYTES_MAX: usize = 300;

/// An object of at most `MAX` members, whose values stay text.
pub(crate) struct Members<'a, const MAX: usize>(pub(crate) BTreeMap<String, &'a RawValue>);

impl<'de, const MAX: usize> Deserialize<'de> for Members<'de, MAX> {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        deserializer.deserialize_map(Self(BTreeMap::new()))
    }
}

impl<'de, const MAX: usize> Visitor<'de> for Members<'de, MAX> {
    type Value = Self;

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("an object")
    }

    fn visit_map<A: MapAccess<'de>>(mut self, mut members: A) -> Result<Self, A::Error> {
        while let Some((name, value)) = members.next_entry()? {
            self.0.insert(name, value);
            if self.0.len() > MAX {
                return Err(Error::custom(format_args!("the object has more than {MAX} members")));
            }
        }
        Ok(self)
    }
}

/// Whether the arrays and objects of a text have more than `limit` items in all. An empty one counts as one.
pub(crate) fn has_more_items(text: &[u8], limit: usize) -> bool {
    let mut bytes = text.iter();
    let mut is_in_string = false;
    let mut items = 0;
    while let Some(byte) = bytes.next() {
        match byte {
            b'"' => is_in_string = !is_in_string,
            // Skip the escaped byte, which may be a quote.
            b'\\' => _ = bytes.next(),
            // Each item follows an opening bracket or a comma.
            b',' | b'[' | b'{' if !is_in_string => items += 1,
            _ => {}
        }
        if items > limit {
            return true;
        }
    }
    false
}

/// The parser's message about `json`, with the likely cause.
pub(crate) fn explain(json: &[u8], error: &serde_json::Error) -> String {
    if let Some(name) = Coding::of_signature(json).map(Coding::name) {
        return format!("the input is compressed with {name}: send it with Content-Encoding: {name}");
    }
    if let Some(message) = explain_unknown_field(error) {
        return message;
    }
    brief(error) + &busbar_views::json::advice(json, error)
}

/// Serde has the names only in its message, such as "unknown field `a`, expected `b` or `c`".
fn explain_unknown_field(error: &serde_json::Error) -> Option<String> {
    let message = error.to_string();
    let (name, expected) = message.strip_prefix("unknown field `")?.rsplit_once("`, expected ")?;
    let known = expected.split('`').skip(1).step_by(2);
    let found = nearest(name, known.map(|known| (known, known)))?;
    Some(format!("unknown field `{}`: did you mean `{found}`?", brief(name)))
}

/// The start of a message.
pub(crate) fn brief(message: impl Display) -> String {
    let mut buffer = [0; MESSAGE_BYTES_MAX];
    let mut room = &mut buffer[..];
    let ending = if write!(room, "{message}").is_ok() { "" } else { "..." };
    let length = MESSAGE_BYTES_MAX - room.len();
    String::from_utf8_lossy(&buffer[..length]).into_owned() + ending
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn items_are_counted_and_text_is_not() {
        let text = br#"{"a":[1,"\",,,"],"b":0}"#;
        assert!(serde_json::from_slice::<Members<'_, 1>>(text).is_err());
        assert!(serde_json::from_slice::<Members<'_, 2>>(text).is_ok());
        assert_eq!([3, 4].map(|limit| has_more_items(text, limit)), [true, false]);
        assert_eq!((brief("a"), brief("a".repeat(9999)).len()), ("a".to_owned(), MESSAGE_BYTES_MAX + 3));
    }

    #[test]
    fn a_compressed_body_is_told_its_header() {
        for (body, name) in [(b"\x1f\x8b\x08\0", "gzip"), (b"\x28\xb5\x2f\xfd", "zstd")] {
            let error = serde_json::from_slice::<bool>(body).unwrap_err();
            assert!(explain(body, &error).ends_with(&format!("Content-Encoding: {name}")));
        }
    }
}
