//! Times, sizes and limits as the file writes them, and as the numbers of configs.

use std::borrow::Cow;

use busbar_proto::{size, text::whole_number};
use schemars::{JsonSchema, Schema, SchemaGenerator, json_schema};
use serde::{Deserialize, Deserializer, Serialize, Serializer, de::Error as _};

use crate::{config::ByteSize, yaml::quoted};

/// Parses a time with a unit into milliseconds.
pub(super) fn parse_time(text: &str) -> Result<u64, String> {
    // Kafka's applications set a retention of 2^63 - 1 ms, which overflows the general parser's nanoseconds.
    if let Some(ms) = text.trim().strip_suffix("ms").and_then(|number| number.parse().ok()) {
        return Ok(ms);
    }

    // A capital M means months to some and minutes to others.
    let is_ambiguous = text.split(|c: char| !c.is_alphabetic()).any(|unit| unit == "M");
    let time = busbar_proto::duration::parse(&text.trim().to_ascii_lowercase()).ok().filter(|_| !is_ambiguous);
    let ms = time.and_then(|time| u64::try_from(time.as_nanos().div_ceil(1_000_000)).ok());
    ms.ok_or_else(|| format!("{} is not a time: write a number with ms, s, m, h or d, such as 7d", quoted(text)))
}

/// Formats a time in the largest unit that is exact.
pub(super) fn time_text(ms: u64) -> String {
    let units = [("d", 86_400_000), ("h", 3_600_000), ("m", 60_000), ("s", 1_000)];
    let (name, unit) = units.into_iter().find(|(_, unit)| ms > 0 && ms.is_multiple_of(*unit)).unwrap_or(("ms", 1));
    format!("{}{name}", ms / unit)
}

/// Bytes. A fraction of a byte is rounded up, so that a retention never keeps less than the file says.
fn parse_size(text: &str) -> Result<u64, String> {
    if let Some(bytes) = whole_number(text) {
        return Ok(bytes);
    }

    let Some((whole, fraction, unit)) = split_decimal(text) else { return size::parse(text) };
    if looks_like_thousands(text) {
        return Err(format!("{} is ambiguous: write it without a point, or with fewer decimals", quoted(text)));
    }

    let bytes = decimal_bytes(whole, fraction, unit);
    bytes.ok_or_else(|| format!("{} is not a size: write a number with KiB, MiB, GiB or TiB", quoted(text)))
}

/// The bytes in `whole.fraction` units, rounded up. `None` if a part is invalid or the result is too large.
fn decimal_bytes(whole: &str, fraction: &str, unit: &str) -> Option<u64> {
    let unit_bytes = size::parse(&format!("1 {unit}")).ok()?;
    // Programs write a whole number as `1000000.0`. Any other fraction of single bytes means that the unit is missing.
    let is_whole = fraction.bytes().all(|digit| digit == b'0');
    if unit_bytes <= 1 && !is_whole {
        return None;
    }

    // Integers keep the result exact: 1.25 KiB is 125 * 1024 / 100.
    let digits: u128 = format!("{whole}{fraction}").parse().ok()?;
    let decimals = u32::try_from(fraction.len()).ok()?;
    let divisor = 10_u128.checked_pow(decimals)?;
    let bytes = digits.checked_mul(unit_bytes.into())?.div_ceil(divisor);
    u64::try_from(bytes).ok()
}

/// Whether a quantity starts with a number such as `1.000`, which is a thousand in much of the world.
pub(super) fn looks_like_thousands(text: &str) -> bool {
    split_decimal(text).is_some_and(|(whole, fraction, _)| {
        (1..=3).contains(&whole.len()) && !whole.starts_with('0') && fraction.len() == 3
    })
}

/// Splits `1.5GiB` into `1`, `5` and `GiB`.
fn split_decimal(text: &str) -> Option<(&str, &str, &str)> {
    let (whole, rest) = text.trim().split_once('.')?;
    let unit = rest.trim_start_matches(|c: char| c.is_ascii_digit());
    Some((whole, rest.strip_suffix(unit)?, unit))
}

fn size_text(bytes: u64) -> String {
    ByteSize::new(bytes).to_string()
}

/// Declares a quantity. `$endless` is its word for no limit, if it may have none; the number is then `None`.
macro_rules! quantity {
    ($name:ident, $parse:path, $text:path, $endless:expr, $description:literal) => {
        #[doc = $description]
        #[derive(Clone, Copy)]
        pub(super) struct $name(pub(super) Option<u64>);

        impl $name {
            const ENDLESS: Option<&str> = $endless;

            /// To a config, a negative number is no limit.
            pub(super) fn from_config(value: String) -> Self {
                Self(value.parse().ok())
            }

            pub(super) fn to_config(self) -> String {
                self.0.map_or_else(|| "-1".to_owned(), |number| number.min(i64::MAX as u64).to_string())
            }
        }

        impl Serialize for $name {
            fn serialize<S: Serializer>(&self, to: S) -> Result<S::Ok, S::Error> {
                // Other APIs can store more than a config holds, and the file must read back as it was written.
                let number = self.0.map(|number| number.min(i64::MAX as u64));
                to.serialize_str(&number.map_or_else(|| Self::ENDLESS.unwrap_or_default().to_owned(), $text))
            }
        }

        impl<'de> Deserialize<'de> for $name {
            fn deserialize<D: Deserializer<'de>>(from: D) -> Result<Self, D::Error> {
                read(&String::deserialize(from)?, $parse, Self::ENDLESS).map(Self).map_err(D::Error::custom)
            }
        }

        impl JsonSchema for $name {
            fn schema_name() -> Cow<'static, str> {
                stringify!($name).into()
            }

            fn json_schema(_: &mut SchemaGenerator) -> Schema {
                json_schema!({"description": $description, "type": ["string", "integer"]})
            }
        }
    };
}

quantity!(Time, parse_time, time_text, None, "A time with a unit, such as 30s.");
quantity!(Size, parse_size, size_text, None, "A size, such as 4MiB.");
quantity!(TimeLimit, parse_time, time_text, Some("forever"), "A time with a unit, such as 7d, or forever.");
quantity!(SizeLimit, parse_size, size_text, Some("unlimited"), "A size, such as 10GiB, or unlimited.");

fn read(text: &str, parse: fn(&str) -> Result<u64, String>, endless: Option<&str>) -> Result<Option<u64>, String> {
    let Some(word) = endless else { return parse(text).map(Some) };
    if matches!(&*text.trim().to_ascii_lowercase(), "forever" | "unlimited" | "-1" | "-1.0") {
        return Ok(None);
    }
    match parse(text) {
        // To Busbar's flags 0 is no limit, and to Kafka it keeps nothing.
        Ok(0) => Err(format!("a limit of 0 is ambiguous: write `{word}`, or more than 0")),
        Ok(number) => Ok(Some(number)),
        Err(problem) => Err(format!("{problem}, or `{word}`")),
    }
}
