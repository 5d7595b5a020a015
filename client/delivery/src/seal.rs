//! What a dead letter's seal covers.
//!
//! A topic that deletes finished records also deletes the originals of its dead letters, against which a replay would
//! check them. So the broker *seals* the original while it exists: it signs this digest with a key of the topic.
//!
//! Invariant: the digest covers all that a replay publishes of the record, apart from its trace context.

use busbar_proto::TopicId;
use sha2::{Digest as _, Sha256};

use crate::times::{DELIVER_AT, EXPIRES_AT};

/// The header of a dead letter with its seal.
pub const SEAL_HEADER: &str = "busbar-dlq-seal";
/// A seal has this many hexadecimal digits.
pub const SEAL_DIGITS: usize = 32;
/// Headers that publishing a dead letter changes.
const CHANGED_HEADERS: [&str; 5] = [DELIVER_AT, EXPIRES_AT, "traceparent", "tracestate", "baggage"];

/// Whether a header of this name is the same in a record and in its dead letters.
pub fn is_kept(name: &str) -> bool {
    !name.starts_with("busbar-dlq-") && !CHANGED_HEADERS.contains(&name)
}

/// A record in the topic in which it was first stored.
#[derive(Clone, Copy, Debug)]
pub struct Sealed<'a> {
    pub topic: TopicId,
    pub partition: u32,
    pub offset: u64,
    pub key: Option<&'a [u8]>,
    pub value: Option<&'a [u8]>,
}

impl Sealed<'_> {
    /// The digest of the record with these headers, which are its own or its dead letter's.
    pub fn digest<'h>(&self, headers: impl Iterator<Item = (&'h str, &'h [u8])>) -> [u8; 32] {
        let mut hasher = Sha256::new();
        hasher.update(self.topic.as_bytes());
        hasher.update(self.partition.to_be_bytes());
        hasher.update(self.offset.to_be_bytes());

        // Each part has its length in front, so that no byte can move from one part to the next.
        let mut add = |part: Option<&[u8]>| {
            hasher.update(part.map_or(u64::MAX, |bytes| bytes.len() as u64).to_be_bytes());
            hasher.update(part.unwrap_or_default());
        };
        add(self.key);
        add(self.value);
        for (name, value) in headers.filter(|(name, _)| is_kept(name)) {
            add(Some(name.as_bytes()));
            add(Some(value));
        }
        hasher.finalize().into()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn digest(record: Sealed<'_>, headers: &[(&str, &str)]) -> [u8; 32] {
        record.digest(headers.iter().map(|(name, value)| (*name, value.as_bytes())))
    }

    #[test]
    fn a_digest_covers_the_record_and_its_position_but_no_metadata() {
        let topic = TopicId::from_bytes([1; 16]);
        let record = Sealed { topic, partition: 2, offset: 3, key: Some(b"ab"), value: Some(b"") };
        let headers = [("h", "v")];
        let original = digest(record, &headers);
        assert_eq!(digest(record, &[(DELIVER_AT, "5"), ("h", "v"), (SEAL_HEADER, "x")]), original);

        for forged in [
            Sealed { topic: TopicId::from_bytes([2; 16]), ..record },
            Sealed { partition: 1, ..record },
            Sealed { offset: 4, ..record },
            Sealed { key: None, ..record },
            Sealed { value: None, ..record },
            Sealed { key: Some(b"a"), value: Some(b"b"), ..record },
        ] {
            assert_ne!(digest(forged, &headers), original, "{forged:?}");
        }
        assert_ne!(digest(record, &[("hv", "")]), original);
        assert_ne!(digest(record, &[("h", "v"), ("other", "")]), original);
    }
}
