//! Deletes the dead rows of a key index: those below a log start, those of erased records, and a compacted topic's
//! tombstones. Rows are sorted by hash, so a sweep reads them all. It runs for an erasure, and when about a third of the
//! rows is dead.
//!
//! Invariant: a sweep uses only log starts that the stored manifest covers. If the log ever loses such a trim, it no
//! longer confirms the manifest.

use std::{
    ops::Range,
    sync::{Arc, atomic::Ordering::Relaxed},
};

use busbar_machine::partition::erasure::Unwanted;
use busbar_planted::bound;
use busbar_proto::{Offset, Refusal};

use super::{KeyIndex, rows::ROW_BYTES, tail::Tail, unavailable};

/// Fewer dead rows wait for an erasure.
const DEAD_ROWS_MIN: u64 = 64 << 10;

impl KeyIndex {
    /// Measures the rows, and sweeps them if that is worthwhile or an erasure waits for it. Cancel safe.
    pub(crate) async fn maintain(&self) -> Result<(), Refusal> {
        let Some(rows) = self.tail.read().stored.clone() else { return Ok(()) };
        let bytes = rows.size_bytes().await.map_err(unavailable)?;
        self.size_bytes.store(bytes, Relaxed);

        let retained = self.retained();
        let dead = {
            let tail = self.tail.read();
            deletions(&tail, &retained).saturating_sub(tail.swept)
        };
        let is_worthwhile = dead >= bound(DEAD_ROWS_MIN, 4).max(bytes / ROW_BYTES / 3);
        if self.is_running() && (is_worthwhile || self.is_sweep_owed.load(Relaxed)) {
            self.sweep().await?;
        }
        Ok(())
    }

    /// Deletes all rows that are dead now. They leave the disk with [`super::KeyIndexStore::erase_deleted`]. After a
    /// failure, [`Self::maintain`] tries again. Cancel safe.
    pub(crate) async fn sweep(&self) -> Result<(), Refusal> {
        let swept = self.delete_dead_rows(Arc::default()).await.and(self.note_replaced_rows().await);
        self.is_sweep_owed.store(swept.is_err(), Relaxed);
        swept
    }

    /// In a compacted topic, a new row replaces one that has the checksum of a superseded record. The store keeps that
    /// on the disk like a deleted row.
    async fn note_replaced_rows(&self) -> Result<(), Refusal> {
        let (build, added, rows) = {
            let tail = self.tail.read();
            let rows = tail.stored.clone().filter(|rows| rows.is_compacted && tail.added != tail.added_before_sweep);
            (tail.build, tail.added, rows)
        };
        let Some(rows) = rows else { return Ok(()) };
        self.store_applied().await?;
        rows.note_deletion().await.map_err(unavailable)?;

        let mut tail = self.tail.write();
        if tail.build == build {
            tail.added_before_sweep = added;
        }
        Ok(())
    }

    /// Also deletes the rows of the `erased` records, which are listed for each partition or for none. The log must no
    /// longer have these records, or the builder could add their rows again. Cancel safe.
    pub(in crate::partition) async fn delete_dead_rows(&self, erased: Arc<[Unwanted]>) -> Result<(), Refusal> {
        // The tombstones are counted first, so that all of them lie below the ends of `retained`.
        let (build, tombstones) = {
            let tail = self.tail.read();
            (tail.build, deletions(&tail, &[]))
        };
        let retained = self.retained();
        self.store_applied().await?;

        let rebuilt = || unavailable("it is being built again");
        let rows = {
            let mut tail = self.tail.write();
            if erased.is_empty() && deletions(&tail, &retained) == tail.swept {
                return Ok(());
            }
            tail.generation += 1;
            tail.stored.clone().ok_or_else(rebuilt)?
        };

        let mut from = None;
        loop {
            let permit = rows.store.write_permit().await;
            if self.tail.read().build != build {
                return Err(rebuilt());
            }
            from = rows.sweep(permit, from, retained.clone(), erased.clone()).await.map_err(unavailable)?;
            if from.is_none() {
                break;
            }
        }

        let mut tail = self.tail.write();
        if tail.build == build {
            tail.swept = tombstones.saturating_add(trimmed(&retained));
        }
        Ok(())
    }

    /// Each partition's log start and high watermark.
    fn retained(&self) -> Arc<[Range<Offset>]> {
        let machine = self.group.machine().read();
        let states = self.logs.iter().map(|log| machine.partition(log.slot()));
        states.map(|state| state.log_start()..state.high_watermark()).collect()
    }
}

/// A number that rises by one for each row that may have died.
fn deletions(tail: &Tail, retained: &[Range<Offset>]) -> u64 {
    let is_compacted = tail.stored.as_ref().is_some_and(|rows| rows.is_compacted);
    let tombstones = if is_compacted { tail.tombstones } else { 0 };
    tombstones.saturating_add(trimmed(retained))
}

fn trimmed(retained: &[Range<Offset>]) -> u64 {
    retained.iter().map(|offsets| offsets.start.get()).fold(0, u64::saturating_add)
}
