//! Finds what retention can remove from a partition. The leader moves the log start, and each replica then purges the
//! entries that no partition of the group needs.
//!
//! A record's age is measured from its append time, which the leader stamps. Record timestamps come from producers and
//! can be anything. Imported history must not expire at once, and one wrong clock must not keep all later records
//! forever.

mod own;
mod shared;

use busbar_proto::{LogIndex, Offset};
use busbar_storage::ReadError;

pub(super) use self::{own::OwnRetention, shared::SharedRetention};

/// The retention of one partition. While nothing expires, it reads no file.
pub struct Retention(Layout);

enum Layout {
    Own(OwnRetention),
    Shared(SharedRetention),
}

impl Retention {
    pub(super) fn own(retention: OwnRetention) -> Self {
        Self(Layout::Own(retention))
    }

    pub(super) fn shared(retention: SharedRetention) -> Self {
        Self(Layout::Shared(retention))
    }

    /// The log start that keeps at least `keep_bytes`, or `None` if there is nothing to remove.
    pub async fn start_by_size(&self, keep_bytes: u64) -> Option<Offset> {
        match &self.0 {
            Layout::Own(own) => own.start_by_size(keep_bytes).await,
            Layout::Shared(shared) => shared.start_by_size(keep_bytes).await,
        }
    }

    /// The offset of the first record that was not appended before `before_ms`, or `None` if that is the log start.
    pub async fn start_by_age(&self, before_ms: i64) -> Option<Offset> {
        match &self.0 {
            Layout::Own(own) => own.start_by_age(before_ms).await,
            Layout::Shared(shared) => shared.start_by_age(before_ms).await,
        }
    }

    /// The append time of the oldest record; `None` if there is none or it can't be read.
    pub async fn oldest_time_ms(&self) -> Option<i64> {
        match &self.0 {
            Layout::Own(own) => own.oldest_time_ms().await,
            Layout::Shared(shared) => shared.first().await.ok()?.map(|first| first.appended_ms),
        }
    }

    /// The first log entry that may hold a record at or after the log start, or `None`.
    pub async fn first_needed(&self) -> Result<Option<LogIndex>, ReadError> {
        match &self.0 {
            Layout::Own(own) => own.first_needed().await,
            Layout::Shared(shared) => Ok(shared.first().await?.map(|first| first.index)),
        }
    }

    /// Like [`Self::first_needed`], but may return what an earlier call has found for the same log start. `applied` was
    /// read before this call.
    pub(super) async fn first_needed_cached(&self, applied: LogIndex) -> Result<Option<LogIndex>, ReadError> {
        match &self.0 {
            Layout::Own(own) => own.first_needed_cached(applied).await,
            Layout::Shared(_) => self.first_needed().await,
        }
    }
}

/// The last index that may be purged: before `first`, the first entry with a retained record, and never beyond the
/// applied index. Later entries may still be replaced.
pub(super) fn last_purgeable(applied: LogIndex, first: Option<LogIndex>) -> Option<LogIndex> {
    first.map_or(Some(applied), |first| first.prev().map(|last| last.min(applied)))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_log_is_purged_up_to_its_start_and_not_beyond_the_applied_index() {
        for (applied, first, want, why) in [
            (9, Some(4), Some(3), "entry 4 has a retained record"),
            (9, None, Some(9), "no record is retained, and entry 10 is not known yet"),
            (9, Some(12), Some(9), "entries 10 and 11 may be replaced by some with records"),
            (9, Some(0), None, "nothing may be purged"),
        ] {
            let got = last_purgeable(LogIndex::new(applied), first.map(LogIndex::new));
            assert_eq!(got, want.map(LogIndex::new), "{why}");
        }
    }
}
