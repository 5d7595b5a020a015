//! What a copy must know of its source: where it ends, whether the copy has reached that end, and its codec.

use std::time::Duration;

use busbar_client::{Compression, internal::CopyScope};
use tokio::time::{Instant, sleep};

use super::Topics;
use crate::stored::{Part, Reader, Readers, Stored};

/// A working producer ends its transaction within this time. One that has died holds it for up to its timeout.
const TRANSACTION_WAIT: Duration = Duration::from_secs(5);
const TRANSACTION_POLL: Duration = Duration::from_millis(200);
/// How many of each partition's newest offsets are searched for a compressed batch.
const CODEC_SAMPLE: u64 = 1000;

/// The source, after a short wait for its open transactions.
pub(super) struct Source {
    pub(super) stored: Stored,
    /// Names a transaction behind which selected records may lie.
    held_back: Option<String>,
}

impl Source {
    /// Waits only for the records that are stored already, because a busy producer always has a transaction open.
    pub(super) async fn find(topics: &Topics<'_>, part: &Part) -> anyhow::Result<Self> {
        let mut stored = Stored::find(&topics.source, topics.from).await?;
        let until = part.until.offset.unwrap_or(u64::MAX);
        let ends: Vec<u64> = stored.topic.partitions.iter().map(|state| state.high_watermark.min(until)).collect();
        let deadline = Instant::now() + TRANSACTION_WAIT;
        while stored.offsets.iter().zip(&ends).any(|(readable, end)| readable.end < *end) {
            if Instant::now() >= deadline {
                return Ok(Self { held_back: stored.held_back.clone(), stored });
            }
            sleep(TRANSACTION_POLL).await;
            stored = Stored::find(&topics.source, topics.from).await?;
        }
        Ok(Self { stored, held_back: None })
    }

    /// Why the source has selected records beyond those that were found; `None` if it has none.
    pub(super) async fn shortfall(&self, topics: &Topics<'_>, part: &Part) -> anyhow::Result<Option<String>> {
        if self.held_back.is_some() || !self.has_arrivals(topics, part).await? {
            return Ok(self.held_back.clone());
        }
        let advice = if part.has_end() {
            "repeat the command once the producers have stopped, or have passed --until"
        } else {
            "stop the producers, or leave newer records out with --until TIME"
        };
        Ok(Some(format!("they arrived during the copy; {advice}")))
    }

    /// Whether the source has got records before the end of `part` since it was found.
    async fn has_arrivals(&self, topics: &Topics<'_>, part: &Part) -> anyhow::Result<bool> {
        let now = Stored::find(&topics.source, topics.from).await?;
        let until = part.until.offset.unwrap_or(u64::MAX);
        for (state, readable) in now.topic.partitions.iter().zip(&now.offsets) {
            let found = self.stored.offsets.get(state.partition as usize).map_or(0, |offsets| offsets.end);
            if state.high_watermark.min(until) <= found {
                continue;
            }
            if part.until.time_ms.is_none() && !now.topic.key_index {
                return Ok(true);
            }

            let mut reader = Reader::new(&topics.source, topics.from, state.partition, &(found..readable.end));
            while let Some(record) = reader.next().await? {
                let is_selected =
                    record.offset() < until && part.until.time_ms.is_none_or(|ms| record.timestamp_ms() < ms);
                // Nobody can stop keys from expiring, and the target ends its copies of these values by itself.
                let ends_a_copy = record.expired_offset().is_some_and(|offset| offset < found);
                if is_selected && !ends_a_copy {
                    return Ok(true);
                }
            }
        }
        Ok(false)
    }

    /// The offsets that `part` selects by their number, and that a trim or retention has removed.
    pub(super) fn removed_from(&self, part: &Part) -> u64 {
        let Some(from) = part.from.offset else { return 0 };
        let until = part.until.offset.unwrap_or(u64::MAX);
        self.stored.offsets.iter().map(|offsets| offsets.start.min(until).saturating_sub(from)).sum()
    }
}

/// The codec for the copies. An uncompressed source gets none, because some of Kafka's clients can't read each codec.
pub(super) async fn compression(topics: &Topics<'_>, scope: &CopyScope) -> anyhow::Result<Compression> {
    let newest =
        Vec::from_iter(scope.offsets.iter().map(|all| all.start.max(all.end.saturating_sub(CODEC_SAMPLE))..all.end));
    let mut readers = Readers::new(&topics.source, topics.from, &newest);
    for partition in 0..newest.len() as u32 {
        let mut reader = readers.take(partition).await?;
        while reader.next().await?.is_some() {
            // Gzip and Snappy are never written, so each gets the codec with the same aim.
            match reader.compression() {
                Compression::None => {}
                Compression::Lz4 | Compression::Snappy => return Ok(Compression::Lz4),
                Compression::Zstd | Compression::Gzip => return Ok(Compression::Zstd),
            }
        }
    }
    Ok(Compression::None)
}
