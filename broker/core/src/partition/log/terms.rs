//! Finds where a leader's term ends in a partition. A consumer that has read past that offset under this term has read
//! records that the partition has lost, which only `durability = replicated` allows.

use busbar_proto::{LogIndex, Offset, Reason, Refusal, Term};
use busbar_storage::{ReadError, ReadMode};

use super::PartitionLog;

/// The latest term in the log up to `term`, and the offset after its last record. If the log has no such term, returns
/// `term` and the log start.
pub(super) async fn end_of(log: &PartitionLog, term: Term) -> Result<(Term, Offset), Refusal> {
    loop {
        match search(log, term).await {
            // Retention has removed entries during the search.
            Err(ReadError::Purged { .. }) => tokio::task::yield_now().await,
            Err(error) => return Err(Refusal::new(Reason::StorageCorrupt, format!("the log can't be read: {error}"))),
            Ok(found) => return Ok(found),
        }
    }
}

/// One attempt of [`end_of`]: a binary search for the first entry of a later term, where `term` ends.
async fn search(log: &PartitionLog, term: Term) -> Result<(Term, Offset), ReadError> {
    let group = &log.group;
    let applied = group.machine().applied().at;
    if applied.term <= term {
        let (_, high_watermark) = log.bounds();
        return Ok((applied.term, high_watermark));
    }

    // Entries below `low` have at most `term`, and the entry at `high` has a later one.
    let mut high = applied.index.get();
    let Some(first) = group.log().state().first.filter(|first| *first <= high) else {
        // Every applied entry is purged.
        let (log_start, _) = log.bounds();
        return Ok((term, log_start));
    };

    let mut low = first;
    let mut latest = term;
    // The term is usually a recent one, so the steps start small, where the log is in memory.
    let mut step = 1_u64;
    while low < high {
        let probe = high.saturating_sub(step).max(low.midpoint(high));
        let entries = group.log().read(probe, probe + 1, 0, ReadMode::HeadOnly).await?;
        match entries.first().map(|entry| Term::new(entry.term)).filter(|found| *found <= term) {
            Some(found) => {
                low = probe + 1;
                latest = found;
            }
            None => high = probe,
        }
        step = step.saturating_mul(2);
    }

    let end = log.first_offset_from(LogIndex::new(high)).await?;
    let (log_start, _) = log.bounds();
    Ok((latest, end.max(log_start)))
}
