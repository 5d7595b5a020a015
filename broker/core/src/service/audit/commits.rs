//! Bounds the audit records of Kafka's commits without a member.
//!
//! An admin client resets a group with such a commit. A consumer that assigns its own partitions sends the same request
//! every few seconds, and the protocol does not tell the two apart. So only the start of a streak of commits is recorded.

use std::{
    collections::BTreeMap,
    hash::{BuildHasher as _, BuildHasherDefault, DefaultHasher, Hash},
};

/// The commits of one streak that get a record.
const RECORDS_MAX: u32 = 10;
/// A streak ends after this many of the audit's windows without a commit, which is 10 minutes.
const QUIET_WINDOWS: u32 = 60;
/// The most streaks that are tracked. The commits of further clients are all recorded.
const STREAKS_MAX: usize = 100_000;

struct Streak {
    records_left: u32,
    windows_left: u32,
}

/// The streaks by a hash of their committer, so that a client can't choose how much memory an entry takes.
#[derive(Default)]
pub(super) struct CommitStreaks(BTreeMap<u64, Streak>);

impl CommitStreaks {
    /// The number of records that are left after this commit's; `None` if it gets none.
    pub(super) fn admit(&mut self, committer: impl Hash) -> Option<u32> {
        let key = BuildHasherDefault::<DefaultHasher>::default().hash_one(committer);
        if self.0.len() >= STREAKS_MAX && !self.0.contains_key(&key) {
            return Some(RECORDS_MAX);
        }

        let streak = self.0.entry(key).or_insert(Streak { records_left: RECORDS_MAX, windows_left: 0 });
        streak.windows_left = QUIET_WINDOWS;
        streak.records_left = streak.records_left.checked_sub(1)?;
        Some(streak.records_left)
    }

    pub(super) fn end_window(&mut self) {
        self.0.values_mut().for_each(|streak| streak.windows_left -= 1);
        self.0.retain(|_, streak| streak.windows_left > 0);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_steady_committer_is_recorded_at_first_and_again_after_a_pause() {
        let mut streaks = CommitStreaks::default();
        let mut recorded = 0;
        for _ in 0..1_000 {
            recorded += u32::from(streaks.admit("consumer").is_some());
            streaks.end_window();
        }
        assert_eq!(recorded, RECORDS_MAX);
        assert!(streaks.admit("admin").is_some());

        (0..QUIET_WINDOWS).for_each(|_| streaks.end_window());
        assert!(streaks.admit("consumer").is_some());
    }
}
