//! Implements openraft's log storage on one group's log in the engine.
//!
//! * `append` returns once the entries are readable, and its callback fires after the fsync. So replication runs in
//!   parallel with the disk write.
//! * Truncations go through the same ordered queue as appends.
//! * The committed position that is read at startup is at most the durable end of the log. openraft replays up to it,
//!   and fails to start if entries are missing.
//! * Reads for apply return only an entry's summary, never its records.
//! * Reads for replication are limited in bytes and return at least one entry. The exception is the reader of a deposed
//!   leader, which gets none if the next leader has had them truncated.
//! * openraft stops the group permanently when a read fails. So a read that finds damage waits until the entry is
//!   repaired.

use std::{
    fmt::Debug,
    io,
    ops::{Bound, RangeBounds, RangeInclusive},
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering},
    },
};

use busbar_planted::{Bug, planted};
use busbar_proto::limits;
use busbar_storage::{Entry, GroupLog, Position, ReadError, ReadMode};
use futures::{Stream, stream};
use openraft::{
    OptionalSend,
    storage::{IOFlushed, LogState, RaftLogReader, RaftLogStorage},
};
use tokio::sync::oneshot;

use super::{convert, flush_gate::FlushGate, log_ends::LogEnds, read_retry::ReadRetry};
use crate::types::{LogId, RaftEntry, RaftVote, TypeConfig};

/// The limit of summary bytes in one read for apply.
pub(crate) const APPLY_READ_BYTES: usize = 4 << 20;
/// The size of each step of an unbounded read.
const READ_BYTES: usize = 8 << 20;

/// One group's log as openraft sees it. Clones share the log.
#[derive(Clone)]
pub struct LogStore {
    log: GroupLog,
    /// Mark of the last entry, or of the checkpoint when the log is empty; entries without records inherit it.
    mark: Arc<AtomicU64>,
    /// Acknowledge appends from memory (`durability = replicated`) instead of after the fsync.
    lazy: bool,
    read_retry: ReadRetry,
    pub(crate) flush_gate: Arc<FlushGate>,
    pub(crate) ends: Arc<LogEnds>,
    /// The term and candidate of the vote that was current when this reader was created.
    reader_vote: Option<(u64, u64)>,
}

impl LogStore {
    /// Wraps `log`. `mark` is shared with the state machine, which raises it to its checkpoint's mark.
    pub(crate) fn new(log: GroupLog, mark: Arc<AtomicU64>, lazy: bool, read_retry: ReadRetry) -> Self {
        mark.fetch_max(log.state().last_mark.unwrap_or(0), Ordering::AcqRel);
        Self { log, mark, lazy, read_retry, flush_gate: Arc::default(), ends: Arc::default(), reader_vote: None }
    }

    fn current_vote(&self) -> Option<(u64, u64)> {
        self.log.read_vote().map(|vote| (vote.term, vote.node))
    }

    async fn read(&self, from: u64, to: u64, max_bytes: usize, mode: ReadMode) -> io::Result<Vec<RaftEntry>> {
        let entries = match self.log.try_read_cached(from, to, max_bytes, mode) {
            Some(entries) => entries,
            // Boxed, because openraft would copy this large future many times for each entry.
            None => Box::pin(self.read_stored(from, to, max_bytes, mode)).await?,
        };
        entries.into_iter().map(|entry| convert::entry_from_log(entry).map_err(io::Error::other)).collect()
    }

    async fn read_stored(&self, from: u64, to: u64, max_bytes: usize, mode: ReadMode) -> io::Result<Vec<Entry>> {
        loop {
            match self.log.read(from, to, max_bytes, mode).await {
                Err(ReadError::Corrupt { .. }) if self.read_retry.wait().await => {}
                read => return read.map_err(read_failed),
            }
        }
    }

    /// An entry with a readable term, near the middle between `low` and `high`. A probe beside lost entries serves a
    /// binary search as well, so they keep a group from starting only if a term ends among them.
    async fn position_between(&self, low: u64, high: u64) -> Result<Position, ReadError> {
        let middle = low.midpoint(high);
        let damage = match self.log.term_of(middle).await {
            Err(damage @ ReadError::Corrupt { .. }) => damage,
            read => return read.map(|term| Position { term, index: middle }),
        };

        let lost = self.log.missing().into_iter().find(|lost| lost.contains(&middle));
        let neighbours = lost.into_iter().flat_map(|lost| [lost.start.saturating_sub(1), lost.end]);
        for index in neighbours.filter(|index| low < *index && *index < high) {
            if let Ok(term) = self.log.term_of(index).await {
                return Ok(Position { term, index });
            }
        }
        Err(damage)
    }

    /// Clamps `range` to the entries in the log, and returns it as `[from, to)`.
    fn clamp(&self, range: impl RangeBounds<u64>) -> (u64, u64) {
        let state = self.log.state();
        let end = state.last.map_or(0, |last| last.index + 1);
        let first = state.first.unwrap_or(end);

        let from = match range.start_bound() {
            Bound::Included(&index) => index,
            Bound::Excluded(&index) => index.saturating_add(1),
            Bound::Unbounded => 0,
        };
        let to = match range.end_bound() {
            Bound::Included(&index) => index.saturating_add(1),
            Bound::Excluded(&index) => index,
            Bound::Unbounded => u64::MAX,
        };

        (from.max(first), to.min(end))
    }
}

fn read_failed(error: ReadError) -> io::Error {
    let kind = match &error {
        ReadError::Corrupt { .. } => io::ErrorKind::InvalidData,
        _ => io::ErrorKind::Other,
    };
    io::Error::new(kind, error)
}

impl RaftLogReader<TypeConfig> for LogStore {
    /// Returns the entries without their records. openraft calls this when a group starts, to apply entries again and
    /// to find the membership, and holds 64 entries at a time in each group.
    async fn try_get_log_entries<RB: RangeBounds<u64> + Clone + Debug + OptionalSend>(
        &mut self,
        range: RB,
    ) -> Result<Vec<RaftEntry>, io::Error> {
        let (mut from, to) = self.clamp(range);
        let mut entries = Vec::new();
        while from < to {
            let more = self.read(from, to, READ_BYTES, ReadMode::HeadOnly).await?;
            let Some(last) = more.last() else { break };
            from = last.log_id.index() + 1;
            entries.extend(more);
        }
        Ok(entries)
    }

    async fn limited_get_log_entries(&mut self, start: u64, end: u64) -> Result<Vec<RaftEntry>, io::Error> {
        let read = self.read(start, end, limits::APPEND_BYTES_TARGET, ReadMode::Full).await;
        if read.is_ok() {
            return read;
        }

        // After a leader change, the entries may be gone. A replication task learns of the change a little late, and an
        // error would stop the whole group. openraft treats an empty result as a reason to wait, and checks who leads.
        let (from, to) = self.clamp(start..end);
        let is_start_in_log = from == start && from < to;
        if is_start_in_log {
            return read;
        }
        let is_deposed = self.current_vote() != self.reader_vote;
        if is_deposed { Ok(Vec::new()) } else { read }
    }

    async fn entries_stream<RB: RangeBounds<u64> + Clone + Debug + OptionalSend>(
        &mut self,
        range: RB,
    ) -> impl Stream<Item = Result<RaftEntry, io::Error>> + OptionalSend {
        // openraft collects the whole stream anyway, and a lazy one would be a large value that it copies often.
        let (mut from, to) = self.clamp(range);
        let mut results = Vec::new();
        while from < to {
            match self.read(from, to, APPLY_READ_BYTES, ReadMode::HeadOnly).await {
                Ok(entries) => {
                    from = entries.last().map_or(to, |last| last.log_id.index() + 1);
                    results.extend(entries.into_iter().map(Ok));
                }
                Err(error) => {
                    results.push(Err(error));
                    break;
                }
            }
        }
        stream::iter(results)
    }

    /// Finds the last entry of each term from entry headers alone, so that a group with damaged payloads can start.
    async fn get_key_log_ids(&mut self, range: RangeInclusive<LogId>) -> Result<Vec<LogId>, io::Error> {
        let mut at = convert::position(range.start());
        let last = convert::position(range.end());
        let mut ids = Vec::new();
        while at.term != last.term {
            // Binary search for the end of the term: entry `low` has the term `at.term`, and entry `high` has a later
            // term.
            let mut low = at.index;
            let mut high = last.index;
            let mut next_term = last.term;
            while high - low > 1 {
                let middle = self.position_between(low, high).await.map_err(read_failed)?;
                if middle.term == at.term {
                    low = middle.index;
                } else {
                    high = middle.index;
                    next_term = middle.term;
                }
            }

            ids.push(convert::log_id(at.term, low));
            at = Position { term: next_term, index: high };
        }

        ids.push(convert::from_position(last));
        Ok(ids)
    }

    async fn read_vote(&mut self) -> Result<Option<RaftVote>, io::Error> {
        Ok(self.log.read_vote().map(convert::vote_from_log))
    }
}

impl RaftLogStorage<TypeConfig> for LogStore {
    type LogReader = Self;

    async fn get_log_state(&mut self) -> Result<LogState<TypeConfig>, io::Error> {
        let state = self.log.state();
        let purged = state.purged.map(convert::from_position);
        let last = state.last.map(convert::from_position).or(purged);
        Ok(LogState { last_purged_log_id: purged, last_log_id: last })
    }

    async fn get_log_reader(&mut self) -> Self {
        Self { reader_vote: self.current_vote(), ..self.clone() }
    }

    async fn save_vote(&mut self, vote: &RaftVote) -> Result<(), io::Error> {
        // A deliberate bug for the simulator's self-test.
        if planted(Bug::ForgetVote) {
            return Ok(());
        }

        let (done, saved) = oneshot::channel();
        let callback = Box::new(move |result| drop(done.send(result)));
        self.log.save_vote(convert::vote_to_log(vote), callback).map_err(io::Error::other)?;
        saved.await.map_err(|_| io::Error::other("the log engine stopped before the vote was saved"))?
    }

    async fn save_committed(&mut self, committed: Option<LogId>) -> Result<(), io::Error> {
        self.ends.set_committed(committed);
        if self.lazy
            && let Some(at) = &committed
        {
            // A quorum that acknowledges from memory can lose this entry, so it is not stored as committed. It may
            // still leave the journal. See `recovery::divergence`.
            self.log.allow_retire_to(at.index());
        } else {
            self.log.save_committed(committed.as_ref().map(convert::position));
        }
        Ok(())
    }

    async fn read_committed(&mut self) -> Result<Option<LogId>, io::Error> {
        // A checkpoint covers the purged entries, so none of them is left to apply again.
        let purged = self.log.state().purged.map(|at| at.index);
        let held = self.log.read_committed().filter(|at| purged.is_none_or(|purged| at.index > purged));
        Ok(held.map(convert::from_position))
    }

    async fn append<I>(&mut self, entries: I, callback: IOFlushed<TypeConfig>) -> Result<(), io::Error>
    where
        I: IntoIterator<Item = RaftEntry> + OptionalSend,
        I::IntoIter: OptionalSend,
    {
        let mut entries: Vec<_> = entries.into_iter().map(|entry| convert::entry_to_log(entry, 0)).collect();
        // Wait if the disk is slow or full. An error here would stop the group's core permanently.
        self.log.wait_for_capacity(&entries).await;

        // A mark counts the records stored so far and never decreases, so an entry without records inherits it.
        // Only openraft's core task appends: nothing races between this load and the store below.
        let mut mark = self.mark.load(Ordering::Acquire);
        for entry in &mut entries {
            mark = mark.max(entry.mark);
            entry.mark = mark;
        }

        // The flush gate holds back the report of a leader's write until a follower has the entries too.
        let may_change_voters = entries.iter().any(|entry| !convert::is_normal(entry.kind));
        if may_change_voters {
            // The leader may become a quorum by itself, and must then wait for no follower.
            self.flush_gate.set_needs_followers(false);
        }

        let gate = self.flush_gate.clone();
        let first = entries.first().map_or(0, |entry| entry.index);
        self.ends.set_appended(entries.last().map(|entry| convert::log_id(entry.term, entry.index)));
        let report = Box::new(move |result| callback.io_completed(result));
        let done = Box::new(move |result| gate.on_flushed(first, result, report));

        // `planted` is a deliberate bug for the simulator's self-test.
        let ack_from_memory = self.lazy || planted(Bug::AckBeforeFsync);
        self.log.append_admitted(entries, ack_from_memory, done).map_err(io::Error::other)?;
        self.mark.store(mark, Ordering::Release);
        Ok(())
    }

    async fn truncate_after(&mut self, last: Option<LogId>) -> Result<(), io::Error> {
        self.log.truncate_after(last.map(|id| id.index())).map_err(io::Error::other)?;
        if let Some(mark) = self.log.state().last_mark {
            self.mark.store(mark, Ordering::Release);
        }
        Ok(())
    }

    async fn purge(&mut self, upto: LogId) -> Result<(), io::Error> {
        self.log.purge(convert::position(&upto));
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use std::path::Path;

    use busbar_storage::{LogEngine, LogOptions, Position, Threading, Vote, sim::SimVfs};
    use bytes::Bytes;

    use super::*;

    /// openraft stops a group permanently when a read fails, and a deposed leader's replication tasks keep reading
    /// briefly.
    #[tokio::test]
    async fn a_deposed_leader_reads_no_entries_where_its_log_was_truncated() {
        let options = LogOptions { file_bytes: 1 << 20, threading: Threading::Manual, ..LogOptions::default() };
        let (engine, _) = LogEngine::open(Arc::new(SimVfs::new()), Path::new("/log"), options).unwrap();
        let log = engine.group(busbar_storage::GroupId(7)).unwrap();
        let vote = |term, node| log.save_vote(Vote { term, node, committed: true }, Box::new(drop)).unwrap();
        let entry = |index| Entry { term: 1, index, kind: 0, mark: 0, time_ms: 0, head_len: 0, payload: Bytes::new() };
        log.append((0..10).map(entry).collect(), Box::new(drop)).unwrap();
        vote(1, 1);
        let mut store = LogStore::new(log.clone(), Arc::default(), false, ReadRetry::disabled());
        let mut reader = store.get_log_reader().await;
        assert_eq!(reader.limited_get_log_entries(5, 10).await.unwrap().len(), 5);
        assert!(reader.limited_get_log_entries(10, 12).await.is_err(), "a current leader's log is never truncated");

        vote(2, 2);
        log.truncate_after(Some(6)).unwrap();
        assert_eq!(reader.limited_get_log_entries(5, 10).await.unwrap().len(), 2, "the remaining entries");
        assert!(reader.limited_get_log_entries(7, 10).await.unwrap().is_empty(), "the entries were truncated");
        log.purge(Position { term: 2, index: 20 });
        assert!(reader.limited_get_log_entries(5, 10).await.unwrap().is_empty(), "a checkpoint has replaced it");
        let mut next = store.get_log_reader().await;
        assert!(next.limited_get_log_entries(5, 10).await.is_err(), "for a reader of the new term this is an error");
        engine.close();
    }
}
