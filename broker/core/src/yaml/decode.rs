//! Deserializes a tree strictly: an unknown key is an error, and each error has a line and a path.
//!
//! The policy types ignore unknown keys, as clients must. Their list of fields, which serde passes here, is the only
//! list of valid keys.
//!
//! serde-saphyr could fill the types itself, but it refuses numbers as Helm writes them (`"5"`, `5.0`, `6.048e+08`),
//! and skips unknown keys and takes `timeouts:` without a value for an absent section, both in silence.

use std::{fmt, slice};

use busbar_proto::text::lookalike;
use serde::de::{self, DeserializeSeed, IntoDeserializer, MapAccess, SeqAccess, Visitor};

use super::{
    Problem, quoted,
    tree::{Entry, Node, Value},
};

/// Editors find a JSON file's schema under this key.
pub(super) const SCHEMA_KEY: &str = "$schema";
/// Above this, a number with a fraction or an exponent is not exact.
const EXACT_FLOAT_MAX: f64 = (1_u64 << 53) as f64;

impl de::Error for Problem {
    fn custom<T: fmt::Display>(message: T) -> Self {
        Self::new(message.to_string())
    }

    fn missing_field(field: &'static str) -> Self {
        Self::new(format!("the key `{field}` is missing"))
    }

    fn unknown_variant(found: &str, known: &'static [&'static str]) -> Self {
        Self::new(format!("{} is not one of {}", quoted(found), known.join(", ")))
    }
}

impl Node {
    fn mismatch(&self, expected: &str) -> Problem {
        let found = match &*self.value {
            Value::Blank | Value::Null => "no value".to_owned(),
            Value::Scalar(text) => match lookalike(text) {
                Some(advice) => format!("{}: {advice}", quoted(text)),
                None => quoted(text),
            },
            Value::List(_) => "a list".to_owned(),
            Value::Mapping(_) => "keys and values".to_owned(),
        };
        Problem::new(format!("expected {expected}, found {found}"))
    }

    fn text(&self, expected: &str) -> Result<&str, Problem> {
        match &*self.value {
            Value::Scalar(text) => Ok(text),
            _ => Err(self.mismatch(expected)),
        }
    }

    fn whole_number(&self) -> Result<u64, Problem> {
        let expected = "a positive whole number, such as 1000";
        let digits = self.text(expected)?.replace('_', "");
        // `1.000` is one or a thousand, and `010` is eight or ten, depending on who reads it.
        let may_have_thousands_dot =
            digits.split_once('.').is_some_and(|(_, rest)| rest.len() == 3 && !rest.contains(['e', 'E']));
        let may_be_octal = matches!(digits.as_bytes(), [b'0', b'0'..=b'9', ..]);
        if may_have_thousands_dot || may_be_octal {
            return Err(self.mismatch(expected));
        }

        if let Ok(number) = digits.parse::<u64>() {
            return Ok(number);
        }
        // `1e6` and `2.0` are whole numbers too.
        match digits.parse::<f64>() {
            Ok(number) if number.fract() == 0.0 && (0.0..=EXACT_FLOAT_MAX).contains(&number) => Ok(number as u64),
            _ => Err(self.mismatch(expected)),
        }
    }
}

impl<'de> de::Deserializer<'de> for &Node {
    type Error = Problem;

    fn deserialize_any<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, Problem> {
        match self.whole_number() {
            Ok(number) => visitor.visit_u64(number),
            Err(_) => self.deserialize_str(visitor),
        }
    }

    fn deserialize_str<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, Problem> {
        visitor.visit_str(self.text("a single value")?)
    }

    fn deserialize_string<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, Problem> {
        self.deserialize_str(visitor)
    }

    fn deserialize_u32<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, Problem> {
        let too_large = |_| self.mismatch(&format!("a number up to {}", u32::MAX));
        visitor.visit_u32(self.whole_number()?.try_into().map_err(too_large)?)
    }

    fn deserialize_u64<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, Problem> {
        visitor.visit_u64(self.whole_number()?)
    }

    fn deserialize_f64<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, Problem> {
        let expected = "a number without a unit, such as 20 or 0.5";
        visitor.visit_f64(self.text(expected)?.parse().map_err(|_| self.mismatch(expected))?)
    }

    fn deserialize_bool<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, Problem> {
        let expected = "true or false";
        match self.text(expected)?.to_lowercase().as_str() {
            "true" | "yes" | "on" => visitor.visit_bool(true),
            "false" | "no" | "off" => visitor.visit_bool(false),
            _ => Err(self.mismatch(expected)),
        }
    }

    /// A key without a value is more often a mistake in the indentation than a way to leave it out.
    fn deserialize_option<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, Problem> {
        match *self.value {
            Value::Null => visitor.visit_none(),
            _ => visitor.visit_some(self),
        }
    }

    fn deserialize_seq<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, Problem> {
        match &*self.value {
            Value::List(items) => visitor.visit_seq(Items(items.iter())),
            _ => Err(self.mismatch("a list, such as [a, b]")),
        }
    }

    fn deserialize_map<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, Problem> {
        match &*self.value {
            Value::Mapping(entries) => visitor.visit_map(Entries(entries)),
            _ => Err(self.mismatch("names, each with a colon and its value, or {} for none")),
        }
    }

    fn deserialize_struct<V: Visitor<'de>>(
        self,
        _name: &'static str,
        keys: &'static [&'static str],
        visitor: V,
    ) -> Result<V::Value, Problem> {
        let Value::Mapping(entries) = &*self.value else {
            return Err(self.mismatch(&format!("keys and values ({})", keys.join(", "))));
        };
        match entries.iter().find(|entry| entry.key != SCHEMA_KEY && !keys.contains(&entry.key.as_str())) {
            Some(unknown) => Err(unknown_key(&unknown.key, keys).at(unknown.line)),
            None => visitor.visit_map(Entries(entries)),
        }
    }

    fn deserialize_enum<V: Visitor<'de>>(
        self,
        _name: &'static str,
        variants: &'static [&'static str],
        visitor: V,
    ) -> Result<V::Value, Problem> {
        let text = self.text(&format!("one of {}", variants.join(", ")))?;
        // Kafka's tools write both DESCRIBE_CONFIGS and DescribeConfigs.
        let letters = text.replace('_', "");
        let known = variants.iter().copied().find(|variant| variant.replace('_', "").eq_ignore_ascii_case(&letters));
        visitor.visit_enum(known.unwrap_or(text).into_deserializer())
    }

    fn deserialize_newtype_struct<V: Visitor<'de>>(self, _name: &'static str, visitor: V) -> Result<V::Value, Problem> {
        visitor.visit_newtype_struct(self)
    }

    serde::forward_to_deserialize_any! {
        u8 u16 i8 i16 i32 i64 f32 char bytes byte_buf unit unit_struct tuple tuple_struct identifier ignored_any
    }
}

fn unknown_key(key: &str, known: &[&str]) -> Problem {
    let lowercase: String = key.chars().take(64).collect::<String>().to_lowercase();
    let similarity = |known: &str| strsim::jaro_winkler(known, &lowercase);
    let closest = known.iter().max_by(|a, b| similarity(a).total_cmp(&similarity(b))).unwrap_or(&"");

    let advice = if let Some(advice) = lookalike(key) {
        advice
    } else if key.contains(':') {
        "write a space after the colon".to_owned()
    } else if similarity(closest) >= 0.8 {
        format!("did you mean `{closest}`?")
    } else {
        format!("the closest is `{closest}`, and the keys here are {}", known.join(", "))
    };
    Problem::new(format!("unknown key {}: {advice}", quoted(key)))
}

struct Items<'a>(slice::Iter<'a, Node>);

impl<'de> SeqAccess<'de> for Items<'_> {
    type Error = Problem;

    fn next_element_seed<T: DeserializeSeed<'de>>(&mut self, seed: T) -> Result<Option<T::Value>, Problem> {
        self.0.next().map(|item| seed.deserialize(item).map_err(|problem| problem.at(item.line))).transpose()
    }
}

/// The entries whose values have not been read.
struct Entries<'a>(&'a [Entry]);

impl<'de> MapAccess<'de> for Entries<'_> {
    type Error = Problem;

    fn next_key_seed<K: DeserializeSeed<'de>>(&mut self, seed: K) -> Result<Option<K::Value>, Problem> {
        let Some(entry) = self.0.first() else { return Ok(None) };
        let key = seed.deserialize(entry.key.as_str().into_deserializer());
        key.map(Some).map_err(|problem: Problem| problem.at(entry.line))
    }

    fn next_value_seed<V: DeserializeSeed<'de>>(&mut self, seed: V) -> Result<V::Value, Problem> {
        let entry = self.0.split_off_first().ok_or_else(|| Problem::new("a value is missing"))?;
        seed.deserialize(&entry.value).map_err(|problem| problem.at(entry.line).within(&entry.key))
    }
}
