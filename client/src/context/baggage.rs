//! The W3C `baggage` header: percent-encoded names and values that an application propagates. Pure. Only the syntax is
//! checked.
//!
//! ```text
//!  user=42,region=eu%20west;priority=low       names = tokens, values = printable ASCII, properties behind ';'
//! ```

use busbar_proto::limits;

/// W3C requires support for at least 64 members; OpenTelemetry's implementations allow this many.
const MEMBERS_MAX: usize = 180;

/// Whether the header is valid and may be propagated.
pub(crate) fn is_valid(text: &str) -> bool {
    let members = || text.split(',');
    text.len() <= limits::BAGGAGE_BYTES_MAX && members().count() <= MEMBERS_MAX && members().all(is_member)
}

/// A record's own baggage, and then the members of `ambient` that have other names and still fit.
#[cfg(feature = "opentelemetry")]
pub(crate) fn merge(own: &[u8], ambient: &[u8]) -> bytes::Bytes {
    let name = |member: &str| member.split_once('=').map(|(name, _)| trim(name).to_owned());
    let mut merged = String::from_utf8_lossy(own).into_owned();
    let names: Vec<_> = merged.split(',').map(name).collect();
    for member in String::from_utf8_lossy(ambient).split(',').filter(|member| !names.contains(&name(member))) {
        let longer = format!("{merged},{member}");
        if is_valid(&longer) {
            merged = longer;
        }
    }
    merged.into()
}

fn is_member(member: &str) -> bool {
    let mut parts = member.split(';');
    let pair = parts.next().and_then(|pair| pair.split_once('='));
    let named = pair.is_some_and(|(name, value)| is_token(trim(name)) && is_value(trim(value)));
    named
        && parts.all(|property| match property.split_once('=') {
            Some((name, value)) => is_token(trim(name)) && is_value(trim(value)),
            None => is_token(trim(property)),
        })
}

fn trim(text: &str) -> &str {
    text.trim_matches([' ', '\t'])
}

/// RFC 7230's token.
fn is_token(name: &str) -> bool {
    !name.is_empty() && name.bytes().all(|byte| byte.is_ascii_alphanumeric() || b"!#$%&'*+-.^_`|~".contains(&byte))
}

/// Printable ASCII except space, `"`, `,`, `;` and `\`.
fn is_value(value: &str) -> bool {
    value.bytes().all(|byte| matches!(byte, b'!'..=b'~') && !b"\",;\\".contains(&byte))
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    #[test]
    fn the_rules_of_the_format() {
        for (text, valid) in [
            ("user=42".to_owned(), true),
            ("user=42,region=eu%20west;priority=low;hot , b = 1 ".to_owned(), true),
            ("empty=".to_owned(), true),
            ("a=b=c".to_owned(), true),
            (String::new(), false),
            ("user".to_owned(), false),
            ("=42".to_owned(), false),
            ("a=1,".to_owned(), false),
            ("a b=1".to_owned(), false),
            ("a=1 2".to_owned(), false),
            ("a=\"1\"".to_owned(), false),
            ("a=1;".to_owned(), false),
            ("a=ä".to_owned(), false),
            (vec!["a=1"; 181].join(","), false),
            (format!("a={}", "x".repeat(limits::BAGGAGE_BYTES_MAX)), false),
        ] {
            assert_eq!(is_valid(&text), valid, "{text:?}");
        }
    }

    proptest! {
        #![proptest_config(crate::test_support::cases(256))]

        #[test]
        fn no_text_causes_a_panic(text: String) {
            is_valid(&text);
        }
    }
}
