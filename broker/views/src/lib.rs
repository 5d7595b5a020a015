//! The JSON documents that both the HTTP API and `busbar -o json` return, and how they are derived from the client's
//! results. Their keys are stable. Where the wire has 0 or an empty text for "none", they have `null`.
//!
//! An operation that takes several calls of the client is here too, so that both run the same steps. So some functions
//! change the cluster: they delete records, reset offsets or pause groups.

#![expect(missing_docs, reason = "fields are JSON keys, described where the name does not say enough")]

pub mod access;
pub mod availability;
pub mod bounded;
pub mod bundle;
mod carry;
pub mod cluster;
pub mod copy;
pub mod dead_letters;
pub mod diagnostics;
pub mod erasure;
pub mod eviction;
pub mod flow;
pub mod forget;
pub mod group_figures;
pub mod group_filter;
pub mod groups;
pub mod json;
pub mod keys;
pub mod ownership;
pub mod pause;
pub mod policies;
pub mod position;
pub mod queues;
pub mod record;
pub mod remote;
pub mod rename;
pub mod reporter;
pub mod reset;
pub mod restore;
pub mod scheduled;
pub mod skip;
pub mod stored;
pub mod text;
pub mod time;
pub mod tolerance;
pub mod topics;
pub mod transactions;
pub mod trash;
pub mod trim;
pub mod usage;
pub mod why;

/// Maps the wire's 0 to `None`.
pub fn some_unless_zero(number: u64) -> Option<u64> {
    (number != 0).then_some(number)
}

/// Adds `"possibly_stale": true` to a serialized object. Any other document is returned as it is.
pub fn marked_as_stale(json: &str) -> String {
    match json.strip_prefix('{') {
        Some(rest) if rest.trim_start().starts_with('}') => format!(r#"{{"possibly_stale":true{rest}"#),
        Some(rest) => format!(r#"{{"possibly_stale":true,{rest}"#),
        None => json.to_owned(),
    }
}

fn some_unless_empty(text: String) -> Option<String> {
    Some(text).filter(|text| !text.is_empty())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_an_object_is_marked_as_stale() {
        let cases = [
            (r#"{"a":{}}"#, r#"{"possibly_stale":true,"a":{}}"#),
            ("{}", r#"{"possibly_stale":true}"#),
            ("[{}]", "[{}]"),
        ];
        for (json, want) in cases {
            assert_eq!(marked_as_stale(json), want);
        }
    }
}
