//! The JSON documents that both the HTTP API and `busbar -o json` return, and how they are derived from the client's
//! results. Their keys are stable. Where the wire has 0 or an empty text for "none", they have `null`.

#![expect(missing_docs, reason = "fields are JSON keys, described where the name does not say enough")]

pub mod access;
pub mod cluster;
pub mod dead_letters;
pub mod flow;
pub mod groups;
pub mod policies;
pub mod position;
pub mod topics;
pub mod why;

/// Maps the wire's 0 to `None`.
pub fn some_unless_zero(number: u64) -> Option<u64> {
    (number != 0).then_some(number)
}

fn some_unless_empty(text: String) -> Option<String> {
    Some(text).filter(|text| !text.is_empty())
}
