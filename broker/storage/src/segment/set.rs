//! The list of one group's segments in memory, oldest first. Does no I/O: `directory` loads and removes the files.

use std::collections::VecDeque;
use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::AtomicBool;

use parking_lot::Mutex;

use super::file::Segment;

/// One group's segments.
#[derive(Debug)]
pub(crate) struct SegmentSet {
    pub(crate) dir: PathBuf,
    /// Whether new segments get a position file. Listing the directory sets it if an old segment has one.
    pub(crate) has_positions: AtomicBool,
    /// `None` until the directory was listed.
    pub(super) list: Mutex<Option<VecDeque<Arc<Segment>>>>,
}

impl SegmentSet {
    pub(crate) fn new(dir: PathBuf) -> SegmentSet {
        SegmentSet { dir, has_positions: AtomicBool::new(false), list: Mutex::new(None) }
    }

    /// Adds the newest segment. Maintenance thread only.
    pub(crate) fn add(&self, segment: Arc<Segment>) {
        if let Some(list) = &mut *self.list.lock() {
            list.push_back(segment);
        }
    }

    /// Whether no segment starts after `first` and at or before `last`. Maintenance thread only.
    pub(crate) fn fits_in(&self, first: u64, last: u64) -> bool {
        let list = self.list.lock();
        list.as_ref().is_some_and(|list| list.iter().all(|known| known.first <= first || known.first > last))
    }

    /// Inserts a segment into a gap. Replaces and returns an unreadable segment with the same first index. Maintenance
    /// thread only.
    pub(crate) fn insert(&self, segment: Arc<Segment>) -> Option<Arc<Segment>> {
        let mut list = self.list.lock();
        let list = list.as_mut()?;
        let at = list.partition_point(|known| known.first < segment.first);
        if let Some(known) = list.get_mut(at).filter(|known| known.first == segment.first) {
            return Some(std::mem::replace(known, segment));
        }
        list.insert(at, segment);
        None
    }

    /// Replaces `old` by its rewrite `new`. Returns false if `old` is not in the list. Maintenance thread only.
    pub(crate) fn replace(&self, old: &Arc<Segment>, new: Arc<Segment>) -> bool {
        let mut list = self.list.lock();
        let slot = list.as_mut().and_then(|list| list.iter_mut().find(|known| Arc::ptr_eq(known, old)));
        slot.map(|slot| *slot = new).is_some()
    }

    /// The listed segment that starts at entry `first`.
    pub(crate) fn get(&self, first: u64) -> Option<Arc<Segment>> {
        let list = self.list.lock();
        let list = list.as_ref()?;
        list.binary_search_by_key(&first, |segment| segment.first).ok().map(|at| Arc::clone(&list[at]))
    }

    /// Whether this exact segment is in the list.
    pub(crate) fn contains(&self, segment: &Arc<Segment>) -> bool {
        self.list.lock().as_ref().is_some_and(|list| list.iter().any(|known| Arc::ptr_eq(known, segment)))
    }
}
