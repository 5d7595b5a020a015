//! The erasures whose records this node's disk is known not to have. The ledger is one JSON row of the state store, so
//! a restore of the data directory takes it back together with the logs.
//!
//! Invariant: an erasure is in the stored ledger before the report that lets it close. A lost row costs only a round.

use std::{collections::BTreeMap, io};

use busbar_machine::catalog::{Erasure, ErasureId, Erasures};
use serde::{Deserialize, Serialize};

use crate::env::StateStore;

const KEY: &[u8] = b"erasures";

pub(super) struct Ledger {
    current: Row,
    saved: Row,
}

/// The serde names are stored data.
#[derive(Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Row {
    /// The round of each finished erasure that the catalog still has.
    finished: BTreeMap<ErasureId, u32>,
    /// The highest id that was ever finished.
    highest: ErasureId,
    /// Stored, because the rollback may be over at the next start.
    is_too_old: bool,
}

impl Row {
    /// Blocks.
    pub(super) fn write(&self, store: &dyn StateStore) -> io::Result<()> {
        store.put(KEY, &serde_json::to_vec(self)?).map_err(io::Error::other)
    }
}

impl Ledger {
    /// A row that can't be read counts as lost. Blocks.
    pub(super) fn load(store: &dyn StateStore) -> Self {
        let stored = store.get(KEY).ok().flatten().and_then(|bytes| serde_json::from_slice(&bytes).ok());
        let saved: Row = stored.unwrap_or_default();
        Self { current: saved.clone(), saved }
    }

    pub(super) fn has_finished(&self, erasure: &Erasure) -> bool {
        self.current.finished.get(&erasure.id) == Some(&erasure.round)
    }

    /// Whether the disk is from before an erasure whose rule is gone, and so can't be cleaned.
    pub(super) fn is_too_old(&self) -> bool {
        self.current.is_too_old
    }

    pub(super) fn set_finished(&mut self, id: ErasureId, round: Option<u32>) {
        if let Some(round) = round {
            self.current.finished.insert(id, round);
            self.current.highest = self.current.highest.max(id);
        } else {
            self.current.finished.remove(&id);
        }
    }

    /// Drops the erasures that the catalog has dropped, and adds the closed ones for which the node has no log.
    pub(super) fn follow(&mut self, erasures: &Erasures, is_restored: bool, has_log: impl Fn(&Erasure) -> bool) {
        let missed: Vec<&Erasure> = erasures.iter().filter(|it| !it.is_open() && !self.has_finished(it)).collect();
        let has_missed_forgotten = missed.iter().any(|it| it.id <= erasures.forgotten() && it.targets.is_empty());
        if is_restored && (has_missed_forgotten || self.current.highest < erasures.forgotten()) {
            self.current.is_too_old = true;
        }

        self.current.finished.retain(|id, _| erasures.get(*id).is_some());
        for erasure in missed.into_iter().filter(|erasure| !has_log(erasure)) {
            self.set_finished(erasure.id, Some(erasure.round));
        }
    }

    /// The row to write, if the stored one differs.
    pub(super) fn unsaved(&self) -> Option<Row> {
        (self.current != self.saved).then(|| self.current.clone())
    }

    pub(super) fn note_saved(&mut self, row: Row) {
        self.saved = row;
    }
}
