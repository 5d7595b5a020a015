//! The loop in which a partition's leader deletes the expired keys that no call has met, so that tables, watchers and
//! Kafka's readers learn of them.
//!
//! It takes the keys from the index of due times, which every replica has, so a new leader goes on at once. It reads
//! only this node's index until a key is due, so a hibernating group stays asleep.

use std::{collections::BTreeMap, sync::Arc, time::Duration};

use busbar_proto::{Offset, Refusal};
use bytes::Bytes;
use futures::future::join_all;
use tokio::{
    sync::Semaphore,
    time::{Instant, sleep},
};

use super::Support;
use crate::{
    env::clock::timer_now,
    partition::{PartitionSet, Replica, due_index::DuePosition},
};

/// The keys of one query. Their tombstones share a few entries.
const PAGE_KEYS: usize = 4096;
/// The bytes of records that are read for their keys at once.
const READ_BYTES: usize = 2 << 20;
/// So many partitions of a shared group hold such records at a time.
const PASSES_MAX: usize = 4;
/// The pause between two passes, in which the keys that fall due gather for one batch.
const PASS_GAP: Duration = Duration::from_millis(50);
/// The longest sleep while any key waits, because the wall clock may jump.
const CLOCK_CHECK: Duration = Duration::from_secs(1);
/// A pass begins this long before the time of the previous pass. The index is slow to skip the rows that it has deleted.
const OVERLAP_MS: i64 = 1_000;
/// A record may arrive with an older expiry than that, so a pass from the first row follows each change this soon.
const FULL_PASS_DELAY: Duration = Duration::from_secs(5);
const RETRY_DELAY: Duration = Duration::from_millis(500);
/// A failure is logged once it has lasted this long. Elections and a rebuilt index cause shorter ones.
const FAILURE_LOG_DELAY: Duration = Duration::from_secs(60);

/// What a leader knows of the keys that wait.
struct Schedule {
    /// The time of the last pass; `None` if the next begins at the first row.
    passed_ms: Option<i64>,
    /// No key expires before this time; `None` if none waits.
    next_ms: Option<i64>,
    full_pass_at: Option<Instant>,
}

impl Schedule {
    const UNKNOWN: Self = Self { passed_ms: None, next_ms: Some(i64::MIN), full_pass_at: None };

    /// Notes that the rows of the Raft group have changed. Unless the partition `has_grown`, they are another's, or
    /// come from an index that is being built.
    fn note_change(&mut self, now: Instant, has_grown: bool) {
        if has_grown {
            self.next_ms = Some(i64::MIN);
        }
        self.full_pass_at.get_or_insert(now + FULL_PASS_DELAY);
    }

    /// Where a pass must begin now; `None` if none is due.
    fn due_pass(&mut self, now: Instant, now_ms: i64) -> Option<DuePosition> {
        if self.full_pass_at.is_some_and(|at| at <= now) {
            *self = Self::UNKNOWN;
        }
        self.next_ms.filter(|next_ms| *next_ms <= now_ms)?;

        // The clock may have gone back since the last pass.
        let from_ms = self.passed_ms.map(|passed_ms| passed_ms.min(now_ms).saturating_sub(OVERLAP_MS).max(0));
        Some(from_ms.map_or(DuePosition::FIRST, |due_ms| DuePosition { due_ms, offset: Offset::ZERO }))
    }

    /// `None` if only a change needs another pass.
    fn sleep_time(&self, now_ms: i64) -> Option<Duration> {
        let until = |next_ms: i64| Duration::from_millis(next_ms.saturating_sub(now_ms).try_into().unwrap_or(0));
        let until_next = self.next_ms.map(|next_ms| until(next_ms).min(CLOCK_CHECK));
        until_next.or(self.full_pass_at.map(|_| CLOCK_CHECK))
    }
}

/// Runs as a task of a replica with a key index, until it is cancelled.
pub(crate) async fn expire_keys(set: Arc<PartitionSet>) {
    let passes = Semaphore::new(PASSES_MAX);
    let replicas = set.replicas();
    // A topic without any time in its records pays for nothing but this wait.
    if let Some(first) = replicas.first() {
        first.due_index().wait_until_needed().await;
    }
    join_all(replicas.iter().map(|replica| run(replica, &passes))).await;
}

/// Returns when the Raft group has stopped.
async fn run(replica: &Replica, passes: &Semaphore) {
    let set = replica.set();
    let mut changes = replica.due_index().changes();
    let mut leadership = set.group().watch_leadership();
    let mut schedule = Schedule::UNKNOWN;
    // The high watermark before the last pass.
    let mut passed_end = Offset::ZERO;
    let mut failure_log = FailureLog::default();
    loop {
        let is_leader = leadership.current().is_self;
        let is_active = is_leader && set.key_expiry_support() == Support::Enabled && !set.is_in_trash();
        let now_ms = set.unix_ms();
        if !is_active {
            schedule = Schedule::UNKNOWN;
            failure_log = FailureLog::default();
        } else if let Some(from) = schedule.due_pass(timer_now(), now_ms) {
            let permit = passes.acquire().await;
            passed_end = replica.bounds().1;
            let passed = Box::pin(pass(replica, from, now_ms)).await;
            drop(permit);
            match passed {
                Ok(next_ms) => {
                    schedule = Schedule { passed_ms: Some(now_ms), next_ms, ..schedule };
                    failure_log = FailureLog::default();
                    sleep(PASS_GAP).await;
                }
                Err(refusal) => {
                    failure_log.note(replica, &refusal);
                    sleep(RETRY_DELAY).await;
                }
            }
        }

        // No event tells a leader of a new feature level, new settings or the end of the trash.
        let sleep_time = if is_active { schedule.sleep_time(set.unix_ms()) } else { is_leader.then_some(CLOCK_CHECK) };
        tokio::select! {
            biased;
            is_alive = leadership.changed() => {
                if !is_alive {
                    return;
                }
                schedule = Schedule::UNKNOWN;
            }
            changed = changes.changed(), if is_active => {
                if changed.is_err() {
                    return;
                }
                schedule.note_change(timer_now(), replica.bounds().1 > passed_end);
            }
            () = sleep(sleep_time.unwrap_or_default()), if sleep_time.is_some() => {}
        }
    }
}

/// Deletes the keys that expire from `from` until `now_ms`, and returns the next time.
async fn pass(replica: &Replica, mut from: DuePosition, now_ms: i64) -> Result<Option<i64>, Refusal> {
    let index = replica.due_index();
    loop {
        replica.require_leading()?;
        let page = index.expired_keys(from, now_ms, PAGE_KEYS).await?;
        let mut rows = &page.rows[..];
        while !rows.is_empty() {
            // A burst of expiries could use up the disk's reserve, so only a call that meets a key may write there.
            replica.set().check_disk()?;
            let records = index.read(rows, READ_BYTES).await?;
            let (read, rest) = rows.split_at(records.len());
            rows = rest;

            // A record that has gone is no longer its key's version.
            let keys = read.iter().zip(records).filter_map(|(row, record)| Some((row.record.offset, record?.key?)));
            let keys: BTreeMap<Offset, Bytes> = keys.map(|(version, key)| (version, Bytes::from(key))).collect();
            replica.expire(keys).await?;
        }

        match page.next {
            Some(next) if next.due_ms <= now_ms => from = next,
            next => return Ok(next.map(|next| next.due_ms)),
        }
    }
}

/// Logs a lasting failure once.
#[derive(Default)]
struct FailureLog {
    since: Option<Instant>,
    is_logged: bool,
}

impl FailureLog {
    fn note(&mut self, replica: &Replica, refusal: &Refusal) {
        let group = replica.group_id();
        let partition = replica.partition();
        let now = timer_now();
        let since = *self.since.get_or_insert(now);
        if self.is_logged || now < since + FAILURE_LOG_DELAY {
            tracing::debug!(%group, %partition, %refusal, "expired keys were not deleted");
        } else {
            self.is_logged = true;
            tracing::warn!(%group, %partition, %refusal, "expired keys can't be deleted; retrying");
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const NOW_MS: i64 = 1_900_000_000_000;

    fn start_of(schedule: &mut Schedule, now: Instant, now_ms: i64) -> Option<i64> {
        schedule.due_pass(now, now_ms).map(|from| from.due_ms)
    }

    #[test]
    fn an_idle_leader_waits_for_a_change_or_for_the_next_key() {
        let now = timer_now();
        let mut schedule = Schedule { passed_ms: Some(NOW_MS), next_ms: None, full_pass_at: None };
        assert_eq!((start_of(&mut schedule, now, NOW_MS), schedule.sleep_time(NOW_MS)), (None, None));

        schedule.next_ms = Some(NOW_MS + 60_000);
        assert_eq!((start_of(&mut schedule, now, NOW_MS), schedule.sleep_time(NOW_MS)), (None, Some(CLOCK_CHECK)));
        assert_eq!(start_of(&mut schedule, now, NOW_MS + 60_000), Some(NOW_MS - OVERLAP_MS));
    }

    #[test]
    fn rows_behind_the_last_pass_are_found() {
        let now = timer_now();
        let mut schedule = Schedule { passed_ms: Some(NOW_MS), next_ms: None, full_pass_at: None };
        schedule.note_change(now, true);
        let earlier_ms = NOW_MS - 3_600_000;
        assert_eq!(start_of(&mut schedule, now, earlier_ms), Some(earlier_ms - OVERLAP_MS));

        schedule.next_ms = None;
        assert_eq!(schedule.sleep_time(NOW_MS), Some(CLOCK_CHECK));
        assert_eq!(start_of(&mut schedule, now + FULL_PASS_DELAY, NOW_MS), Some(DuePosition::FIRST.due_ms));
    }
}
