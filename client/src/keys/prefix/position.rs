//! How far a watch has read. Pure.

use std::{fmt, str::FromStr};

use busbar_proto::{Reason, Refusal, limits::PARTITIONS_PER_TOPIC_MAX};

/// The point from which a [`KeyWatch`](super::KeyWatch) of the same keys can resume, also in another process. Its text
/// form has only letters, digits, `-` and `.`, and grows with the topic's partitions.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct WatchPosition {
    pub(super) incarnation: u64,
    /// The sum of the partitions' log starts. It changes whenever retention or a trim removes records, which ends their
    /// keys without a tombstone.
    pub(super) log_starts: u64,
    /// The next offset of each partition.
    pub(super) offsets: Vec<u64>,
}

impl WatchPosition {
    /// Moves forward to `offset`. Returns whether that was a move.
    pub(super) fn advance(&mut self, partition: u32, offset: u64) -> bool {
        let Some(next) = self.offsets.get_mut(partition as usize).filter(|next| **next < offset) else { return false };
        *next = offset;
        true
    }

    pub(super) fn has_reached(&self, partition: u32, offset: u64) -> bool {
        self.offsets.get(partition as usize).is_none_or(|next| *next >= offset)
    }
}

impl fmt::Display for WatchPosition {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        // The fixed part is last, so that a text that was cut short is an error, and not an earlier position.
        self.offsets.iter().try_for_each(|offset| write!(f, "{offset}."))?;
        write!(f, "{}-{:016x}", self.log_starts, self.incarnation)
    }
}

impl FromStr for WatchPosition {
    type Err = Refusal;

    fn from_str(text: &str) -> Result<Self, Refusal> {
        let parse = || {
            let (offsets, rest) = text.rsplit_once('.')?;
            let (log_starts, incarnation) = rest.split_once('-')?;
            let offsets = offsets.split('.').take(PARTITIONS_PER_TOPIC_MAX as usize);
            let position = Self {
                incarnation: u64::from_str_radix(incarnation, 16).ok()?,
                log_starts: log_starts.parse().ok()?,
                offsets: offsets.map(|offset| offset.parse().ok()).collect::<Option<_>>()?,
            };
            (position.to_string() == text).then_some(position)
        };
        let expected = "this is no position of a watch; pass the text that the watch gave, unchanged";
        parse().ok_or_else(|| Refusal::new(Reason::InvalidArgument, expected))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_whole_text_is_a_position() {
        let position = WatchPosition { incarnation: 0xc0ffee, log_starts: 3, offsets: vec![17, 0, u64::MAX] };
        let text = position.to_string();
        assert_eq!(text.parse(), Ok(position));
        for length in 0..text.len() {
            assert!(text[..length].parse::<WatchPosition>().is_err(), "{length}");
        }

        let too_long = "0.".repeat(PARTITIONS_PER_TOPIC_MAX as usize) + &text;
        assert!(too_long.parse::<WatchPosition>().is_err());
    }
}
