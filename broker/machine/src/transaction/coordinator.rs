//! The transactional ids of one shard, and their limits. They take no room from the shard's groups.
//!
//! A transaction has a *serial* in its shard, and writes to *participants*: partitions and groups. It is *ending* from
//! its decision until all markers are applied. A *temporary* id is generated for a producer without a name. A *family*
//! is the ids with one prefix.

use std::collections::{BTreeMap, BTreeSet};

use busbar_proto::{ErrorCode, PartitionId, Reason, Refusal};
use bytes::BytesMut;

use super::{
    ALL_ID_BYTES_MAX, Change, Description, EVICTABLE_AFTER_MS, Enlist, IDS_MAX, InitProducer, Outcome,
    PARTICIPANT_BYTES_MAX, PARTICIPANTS_MAX, Participant, Producer, Query, Reply, State, TEMPORARY_IDS_MAX,
    Transaction, TransactionCommand, TransactionRef, TransactionSerial, TransactionalId, UNFINISHED_MAX,
    id_state::{Context, IdState, unknown_id},
};
use crate::{
    capacity::{self, Occupancy, Size, Tenancy, Usage},
    codec::{DecodeError, Reader},
    field::Field,
};

/// The year 2248. A clock beyond it must not exhaust the serials and producer ids.
const TIME_MS_MAX: i64 = 1 << 43;
/// An id that was used this recently probably has a running producer.
const RECENT_MS: u64 = 5 * 60_000;
/// Ids in a transaction can't be evicted, so they must leave bytes for others, also with their reserve.
const UNFINISHED_LIMIT: Size = Size { entries: UNFINISHED_MAX, bytes: ALL_ID_BYTES_MAX / 8 * 7 };

/// The coordinator's state.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Coordinator {
    last_serial: TransactionSerial,
    last_producer: u64,
    totals: Totals,
    ids: BTreeMap<TransactionalId, IdState>,
    index: Index,
    participant_bytes: usize,
    /// The number of named ids that were evicted. The shard's checkpoint stores the number, from feature level 11.
    pub(crate) evicted: u64,
}

/// The transactions that a shard has decided.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Totals {
    /// The commits.
    pub committed: u64,
    /// The aborts.
    pub aborted: u64,
    /// The aborts that a timeout has caused.
    pub timed_out: u64,
}

impl Coordinator {
    /// Applies a command. `has_reserves` selects the limits of feature level 11, which keep room for small families.
    ///
    /// # Errors
    /// The change is refused.
    pub fn apply(&mut self, command: TransactionCommand, has_reserves: bool) -> Result<Reply, Refusal> {
        let TransactionCommand { shard, now_ms, epoch_max, completed, change } = command;
        let now_ms = now_ms.clamp(0, TIME_MS_MAX);
        // The producer id for a new transactional id, or for one that runs out of epochs.
        let unused = Producer::first(shard, self.next_producer(now_ms));
        let context = Context { shard, now_ms, epoch_max, unused, has_reserves };
        completed.into_iter().for_each(|serial| self.complete(serial));
        match change {
            Change::Init { id, init } if !self.ids.contains_key(&id) => self.create(id, init, context),
            Change::Init { id, init } => self.update(&id, context, |it| it.init(init, context)).map(Reply::Initialized),
            Change::Enlist(enlist) => {
                self.enlist(enlist, context).map(|serial| Reply::Enlisted(TransactionRef { shard, serial }))
            }
            Change::End { id, producer, outcome, serial_max } => {
                self.update(&id, context, |state| state.end(producer, outcome, serial_max, context))
            }
            Change::Resolve { id, producer } => {
                let outcome = self.update(&id, context, |state| Ok(state.resolve(producer, context)));
                Ok(Reply::Resolved(outcome.ok().flatten()))
            }
            Change::Abort { serial, is_overdue } => self.abort(serial, is_overdue, context),
            Change::Check(mut serials) => {
                serials.retain(|serial| !self.index.unfinished.contains_key(serial));
                Ok(Reply::Finished(serials))
            }
            Change::RemoveIdle { is_temporary, before_ms } => {
                let before = self.ids.len();
                while self.remove_oldest(is_temporary, before_ms) {}
                Ok(Reply::Changed(self.ids.len() < before))
            }
        }
    }

    /// The number of ids.
    pub fn id_count(&self) -> usize {
        self.ids.len()
    }

    /// The named ids that were forgotten early to make room, since feature level 11.
    pub fn evicted(&self) -> u64 {
        self.evicted
    }

    pub(crate) fn usage(&self, now_ms: i64) -> [Usage; 4] {
        let [named, _] = &self.index.kinds;
        let mut used = named.size();
        for id in named.idle_before(now_ms.saturating_sub_unsigned(EVICTABLE_AFTER_MS)) {
            used.entries -= 1;
            used.bytes -= id.as_str().len();
        }

        [
            Usage { table: "transactional_ids", used: used.entries, limit: IDS_MAX },
            Usage { table: "transactional_id_bytes", used: used.bytes, limit: ALL_ID_BYTES_MAX },
            Usage { table: "open_transactions", used: self.index.unfinished.len(), limit: UNFINISHED_MAX },
            Usage { table: "participant_bytes", used: self.participant_bytes, limit: PARTICIPANT_BYTES_MAX },
        ]
    }

    /// The serial of the transaction that began last.
    pub fn last_serial(&self) -> TransactionSerial {
        self.last_serial
    }

    /// The decisions so far.
    pub fn totals(&self) -> Totals {
        self.totals
    }

    /// An id's transaction that is open or ending.
    pub fn transaction(&self, id: &TransactionalId) -> Option<&Transaction> {
        self.ids.get(id)?.transaction.as_ref()
    }

    /// The transaction with this serial, if it is open or ending.
    pub fn by_serial(&self, serial: TransactionSerial) -> Option<&Transaction> {
        self.transaction(self.index.unfinished.get(&serial)?)
    }

    /// The transactions that are open or ending, oldest first.
    pub fn unfinished(&self) -> impl ExactSizeIterator<Item = (&TransactionalId, &Transaction)> {
        self.index.unfinished.values().map(|id| (id, self.transaction(id).expect("the index follows the ids")))
    }

    /// The transactions that are decided and not complete.
    pub fn ending(&self) -> &BTreeSet<TransactionSerial> {
        &self.index.ending
    }

    /// The open transaction, if it is the producer's and has all these participants.
    pub fn enlisted(&self, enlist: &Enlist) -> Option<TransactionSerial> {
        let open = self.ids.get(&enlist.id).filter(|state| state.producer == enlist.producer)?.open()?;
        enlist.participants.is_subset(&open.participants).then_some(open.serial)
    }

    /// The id of its kind that has been idle for longest, if that is since before `before_ms`.
    pub fn oldest_idle(&self, is_temporary: bool, before_ms: i64) -> Option<&TransactionalId> {
        self.index.kinds[usize::from(is_temporary)].idle_before(before_ms).next()
    }

    /// Describes ids of shard number `shard`, as they will be once the `completed` transactions are recorded.
    pub fn describe(&self, shard: PartitionId, query: &Query, completed: &[TransactionSerial]) -> Vec<Description> {
        let ids: Vec<&TransactionalId> = match query {
            Query::All => self.ids.keys().collect(),
            Query::Unfinished => self.index.unfinished.values().collect(),
            Query::Id(id) => vec![id],
            Query::Serial(serial) => self.index.unfinished.get(serial).into_iter().collect(),
        };
        let describe = |id: &TransactionalId| {
            let found = self.ids.get(id)?;
            let transaction = found.transaction.as_ref().filter(|it| !completed.contains(&it.serial));
            let state = match transaction {
                Some(transaction) => transaction.marker.map_or(State::Open, |marker| State::Ending(marker.outcome)),
                None if matches!(query, Query::Unfinished | Query::Serial(_)) => return None,
                None => found.last_outcome.map_or(State::Empty, State::Ended),
            };
            let detailed = transaction.filter(|_| matches!(query, Query::Id(_) | Query::Serial(_)));
            Some(Description {
                id: id.clone(),
                producer: found.producer,
                timeout_ms: found.timeout_ms,
                state,
                updated_ms: found.updated_ms,
                transaction: transaction.map(|it| TransactionRef { shard, serial: it.serial }),
                began_ms: transaction.map(|it| it.began_ms),
                participants: detailed.into_iter().flat_map(|it| &it.participants).cloned().collect(),
            })
        };
        ids.into_iter().filter_map(describe).collect()
    }

    /// Aborts a transaction without its producer, unless it is already decided.
    fn abort(&mut self, serial: TransactionSerial, is_overdue: bool, context: Context) -> Result<Reply, Refusal> {
        if self.is_ending(serial) {
            return Ok(Reply::Changed(false));
        }
        let Some(id) = self.index.unfinished.get(&serial).cloned() else { return Ok(Reply::Changed(false)) };

        self.totals.timed_out += u64::from(is_overdue);
        self.update(&id, context, |state| {
            state.end_epoch(Outcome::Abort, context);
            Ok(Reply::Changed(true))
        })
    }

    fn is_ending(&self, serial: TransactionSerial) -> bool {
        self.index.ending.contains(&serial)
    }

    fn next_producer(&self, now_ms: i64) -> u64 {
        self.last_producer.saturating_add(1).max(now_ms.cast_unsigned())
    }

    /// Adds a new id with its first producer.
    fn create(&mut self, id: TransactionalId, init: InitProducer, context: Context) -> Result<Reply, Refusal> {
        if context.has_reserves && !id.is_temporary() {
            self.make_room(&id, context.now_ms)?;
        } else {
            self.evict_one_if_full(id.is_temporary(), context.now_ms)?;
        }

        let state = IdState::new(init, context);
        self.last_producer = self.next_producer(context.now_ms);
        self.index.add(&id, &state);
        self.ids.insert(id, state);
        Ok(Reply::Initialized(context.unused))
    }

    /// Makes room for an id whose kind is limited only in number. A temporary id may go as soon as it is idle.
    fn evict_one_if_full(&mut self, is_temporary: bool, now_ms: i64) -> Result<(), Refusal> {
        let (ids_max, idle_before_ms, description) = if is_temporary {
            (TEMPORARY_IDS_MAX, i64::MAX, "unnamed producers, all in a transaction")
        } else {
            (
                IDS_MAX,
                now_ms.saturating_sub_unsigned(EVICTABLE_AFTER_MS),
                "transactional ids, all used within the last hour: reuse ids",
            )
        };

        if self.index.kinds[usize::from(is_temporary)].size().entries < ids_max {
            return Ok(());
        }
        let has_evicted = self.remove_oldest(is_temporary, idle_before_ms);
        if !has_evicted {
            return Err(Refusal::new(Reason::LimitReached, format!("the coordinator has {ids_max} {description}")));
        }
        Ok(())
    }

    /// Evicts idle ids until a new named one fits.
    ///
    /// An id is idle while it has no transaction. A family is large if it has over a tenth of the named ids or of their
    /// bytes, as when an application makes up a new id at each start.
    fn make_room(&mut self, id: &TransactionalId, now_ms: i64) -> Result<(), Refusal> {
        loop {
            let [named, _] = &self.index.kinds;
            let used = named.size();
            if used.entries < IDS_MAX && used.bytes + id.as_str().len() <= ALL_ID_BYTES_MAX {
                return Ok(());
            }
            // Long idle ids go first, because a recent one probably has a running producer. At each of the two stages a
            // large family pays for its own churn before other ids do.
            let recent_from_ms = now_ms.saturating_sub_unsigned(RECENT_MS);
            let evictable_before_ms = now_ms.saturating_sub_unsigned(EVICTABLE_AFTER_MS);
            let any_time_ms = i64::MAX;
            let oldest = named
                .oldest_of_large_families(recent_from_ms)
                .or_else(|| named.idle_before(evictable_before_ms).next())
                .or_else(|| named.oldest_of_large_families(any_time_ms))
                .or_else(|| named.idle_before(any_time_ms).next());
            let Some(oldest) = oldest.cloned() else {
                return Err(Refusal::new(
                    Reason::LimitReached,
                    "the coordinator is full of ids that are in a transaction",
                ));
            };
            self.remove(&oldest);
            self.evicted += 1;
        }
    }

    /// Removes the id that [`Self::oldest_idle`] finds. Returns whether there was one.
    fn remove_oldest(&mut self, is_temporary: bool, before_ms: i64) -> bool {
        let Some(oldest) = self.oldest_idle(is_temporary, before_ms).cloned() else { return false };
        self.remove(&oldest);
        true
    }

    fn remove(&mut self, id: &TransactionalId) {
        if let Some(state) = self.ids.remove(id) {
            self.index.remove(id, &state);
        }
    }

    /// Adds participants to the producer's open transaction, or begins one. Returns the transaction's serial.
    fn enlist(&mut self, enlist: Enlist, context: Context) -> Result<TransactionSerial, Refusal> {
        if let Some(serial) = self.enlisted(&enlist) {
            return Ok(serial);
        }

        let Enlist { id, producer, mut participants, adds, ended: _ } = enlist;
        let state = self.ids.get(&id).ok_or_else(|| unknown_id(&id))?;
        state.check(producer)?;

        let open = state.open();
        // Without `adds`, the request only verifies that the participants are enlisted, and they are not.
        if !adds {
            let message = "the partition or group was not added to an open transaction";
            return Err(ErrorCode::InvalidTransactionState.refusal(message));
        }
        if open.is_none() && state.transaction.is_some() {
            return Err(ErrorCode::ConcurrentTransactions.refusal("the previous transaction is still ending"));
        }

        match open {
            Some(open) => participants.retain(|participant| !open.participants.contains(participant)),
            None => self.check_begin(&id, context)?,
        }
        let bytes = bytes_of(&participants);
        self.check_room(open, participants.len(), bytes)?;

        // A serial is at least the time in microseconds, so that none is reused even after the loss of the log.
        let new_serial = self.last_serial.get().saturating_add(1).max(context.now_ms.cast_unsigned() * 1000);
        let serial = open.map_or(TransactionSerial::new(new_serial), |open| open.serial);
        self.last_serial = self.last_serial.max(serial);
        self.participant_bytes += bytes;
        self.update(&id, context, |state| {
            let began_ms = context.now_ms;
            let timeout_ms = state.timeout_ms;
            let new = Transaction { serial, began_ms, timeout_ms, participants: BTreeSet::new(), marker: None };
            state.transaction.get_or_insert(new).participants.extend(participants);
            Ok(serial)
        })
    }

    fn check_begin(&self, id: &TransactionalId, context: Context) -> Result<(), Refusal> {
        let has_room = if context.has_reserves {
            self.index.in_transaction.admits(id.as_str(), UNFINISHED_LIMIT)
        } else {
            self.index.unfinished.len() < UNFINISHED_MAX
        };
        if has_room {
            return Ok(());
        }
        Err(capacity::no_room("the coordinator's open transactions", id.as_str(), "end some first"))
    }

    fn check_room(&self, open: Option<&Transaction>, added: usize, bytes: usize) -> Result<(), Refusal> {
        let message = if open.map_or(0, |open| open.participants.len()) + added > PARTICIPANTS_MAX {
            format!("a transaction writes to at most {PARTICIPANTS_MAX} partitions and groups")
        } else if self.participant_bytes + bytes > PARTICIPANT_BYTES_MAX {
            format!("the partitions and groups of the coordinator's transactions exceed {PARTICIPANT_BYTES_MAX} bytes")
        } else {
            return Ok(());
        };
        Err(Refusal::new(Reason::LimitReached, message))
    }

    /// Forgets an ending transaction whose markers are all applied. Ignores any other serial.
    fn complete(&mut self, serial: TransactionSerial) {
        if !self.is_ending(serial) {
            return;
        }
        let Some(id) = self.index.unfinished.get(&serial).cloned() else { return };
        let Some(state) = self.ids.get_mut(&id) else { return };
        self.index.remove(&id, state);
        self.participant_bytes -= state.transaction.take().map_or(0, |done| bytes_of(&done.participants));
        self.index.add(&id, state);
    }

    /// Runs `change` on an id, and then updates the index and the counters.
    fn update<T>(
        &mut self,
        id: &TransactionalId,
        context: Context,
        change: impl FnOnce(&mut IdState) -> Result<T, Refusal>,
    ) -> Result<T, Refusal> {
        let state = self.ids.get_mut(id).ok_or_else(|| unknown_id(id))?;
        let was_open = state.open().is_some();
        self.index.remove(id, state);

        let result = change(state);
        if result.is_ok() {
            state.updated_ms = context.now_ms;
        }

        self.index.add(id, state);

        // A marker on a transaction that was open means that `change` has decided it.
        let marker = state.transaction.as_ref().and_then(|transaction| transaction.marker);
        if was_open && let Some(marker) = marker {
            match marker.outcome {
                Outcome::Commit => self.totals.committed += 1,
                Outcome::Abort => self.totals.aborted += 1,
            }
        }

        // An id that has run out of epochs has taken the unused producer id, which must not be given out again.
        if state.producer == context.unused {
            self.last_producer = self.next_producer(context.now_ms);
        }
        result
    }
}

impl Field for Coordinator {
    fn put(&self, out: &mut BytesMut) {
        let Self { last_serial, last_producer, totals, ids, index: _, participant_bytes: _, evicted: _ } = self;
        last_serial.put(out);
        last_producer.put(out);
        totals.put(out);
        ids.put(out);
    }

    fn get(reader: &mut Reader<'_>, _: &'static str) -> Result<Self, DecodeError> {
        let mut all = Self {
            last_serial: Field::get(reader, "last serial")?,
            last_producer: Field::get(reader, "last producer")?,
            totals: Field::get(reader, "totals")?,
            ids: Field::get(reader, "transactional ids")?,
            ..Self::default()
        };

        for (id, state) in &all.ids {
            if let Some(Transaction { serial, participants, .. }) = &state.transaction {
                if *serial > all.last_serial || all.index.unfinished.contains_key(serial) {
                    return Err(reader.invalid("serial", serial));
                }
                all.participant_bytes += bytes_of(participants);
            }
            all.index.add(id, state);
        }
        Ok(all)
    }
}

fields!(Totals { committed, aborted, timed_out });

/// Finds ids by their state.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
struct Index {
    unfinished: BTreeMap<TransactionSerial, TransactionalId>,
    ending: BTreeSet<TransactionSerial>,
    /// The named ids, and the temporary ones.
    kinds: [Occupancy<TransactionalId>; 2],
    in_transaction: Occupancy<TransactionalId>,
}

impl Index {
    fn add(&mut self, id: &TransactionalId, state: &IdState) {
        self.kinds[usize::from(id.is_temporary())].add(id, tenancy(id, state));
        if let Some(Transaction { serial, marker, .. }) = &state.transaction {
            self.unfinished.insert(*serial, id.clone());
            if marker.is_some() {
                self.ending.insert(*serial);
            }
            self.in_transaction.add(id, tenancy(id, state));
        }
    }

    fn remove(&mut self, id: &TransactionalId, state: &IdState) {
        self.kinds[usize::from(id.is_temporary())].remove(id, tenancy(id, state));
        if let Some(Transaction { serial, .. }) = &state.transaction {
            self.unfinished.remove(serial);
            self.ending.remove(serial);
            self.in_transaction.remove(id, tenancy(id, state));
        }
    }
}

fn tenancy(id: &TransactionalId, state: &IdState) -> Tenancy {
    Tenancy { bytes: id.as_str().len(), idle_since_ms: state.transaction.is_none().then_some(state.updated_ms) }
}

fn bytes_of(participants: &BTreeSet<Participant>) -> usize {
    participants.iter().map(Participant::bytes).sum()
}
