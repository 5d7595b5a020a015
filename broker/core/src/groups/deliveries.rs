//! The decided transactions whose markers are all applied, and the requests that wait for that. The next command records
//! the transactions as complete, so a busy producer spends no Raft entry on the completion.

use std::collections::{BTreeMap, BTreeSet};

use busbar_machine::transaction::TransactionSerial;
use tokio::sync::watch;

/// The progress of a shard's markers, in its leader's memory. A new leader sends them again.
#[derive(Default)]
pub(crate) struct Deliveries {
    is_done: BTreeMap<TransactionSerial, watch::Sender<bool>>,
}

impl Deliveries {
    /// Becomes true when the markers are applied, and closes when the transaction is dropped here.
    pub(crate) fn watch(&mut self, serial: TransactionSerial) -> watch::Receiver<bool> {
        self.is_done.entry(serial).or_default().subscribe()
    }

    pub(crate) fn finish(&mut self, serial: TransactionSerial) {
        self.is_done.entry(serial).or_default().send_replace(true);
    }

    pub(crate) fn finished(&self) -> Vec<TransactionSerial> {
        self.is_done.iter().filter(|(_, is_done)| *is_done.borrow()).map(|(serial, _)| *serial).collect()
    }

    pub(crate) fn retain(&mut self, ending: &BTreeSet<TransactionSerial>) {
        self.is_done.retain(|serial, _| ending.contains(serial));
    }
}
