//! One node's part of a limit on connections. A connection counts while it holds a [`ConnectionSlot`].

use std::{
    collections::BTreeMap,
    sync::{
        Arc, Weak,
        atomic::{AtomicBool, Ordering::Relaxed},
    },
};

/// Shared by the streams of one connection.
#[derive(Debug)]
pub(super) struct ConnectionSlot {
    number: u64,
    is_revoked: AtomicBool,
}

impl ConnectionSlot {
    pub(super) fn is_revoked(&self) -> bool {
        self.is_revoked.load(Relaxed)
    }
}

/// The connections that count against one limit, by remote address.
#[derive(Debug, Default)]
pub(super) struct Connections {
    open: BTreeMap<Arc<str>, Weak<ConnectionSlot>>,
    admitted: u64,
}

impl Connections {
    /// The connection's slot. A new connection gets one only if fewer than `most` are open.
    pub(super) fn admit(&mut self, address: &Arc<str>, most: u64) -> Option<Arc<ConnectionSlot>> {
        if let Some(slot) = self.open.get(address).and_then(Weak::upgrade) {
            return Some(slot);
        }
        // `open` may include closed connections. `count` scans for those, which only matters at the limit.
        if self.open.len() as u64 >= most && self.count() >= most {
            return None;
        }
        self.admitted += 1;
        let slot = Arc::new(ConnectionSlot { number: self.admitted, is_revoked: AtomicBool::new(false) });
        self.open.insert(address.clone(), Arc::downgrade(&slot));
        Some(slot)
    }

    pub(super) fn count(&mut self) -> u64 {
        self.open.retain(|_, slot| slot.strong_count() > 0);
        self.open.len() as u64
    }

    /// Revokes the newest slots beyond `most`. Nodes that admit connections at the same time can exceed the limit.
    pub(super) fn trim(&mut self, most: u64) {
        if self.count() <= most {
            return;
        }
        let mut slots: Vec<_> = self.open.values().filter_map(Weak::upgrade).collect();
        slots.sort_by_key(|slot| slot.number);
        slots.iter().skip(most as usize).for_each(|slot| slot.is_revoked.store(true, Relaxed));
        self.open.retain(|_, slot| slot.upgrade().is_some_and(|slot| !slot.is_revoked()));
    }
}
