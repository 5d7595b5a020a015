//! The records and bytes that each principal has published to and read from each topic, and each topic's last read.
//!
//! Invariant: the number of accounts is bounded. When the table is full, a new pair of a principal and a topic counts
//! under its principal alone, and then under [`OTHER_PRINCIPALS`]. So everything is counted exactly once.

use std::{
    collections::BTreeMap,
    sync::{
        Arc,
        atomic::{AtomicI64, AtomicU64, Ordering::Relaxed},
    },
};

use busbar_proto::TopicId;

/// The most pairs of a principal and a topic that have their own account.
const PAIRS_MAX: usize = 2_000;
/// The most principals that have an account for their further topics.
const PRINCIPALS_MAX: usize = 500;
/// The principal of the account that all further principals share.
const OTHER_PRINCIPALS: &str = "__other";
/// A full table drops the accounts that were unused for this long. Prometheus has their last values by then.
const IDLE_SECONDS_MAX: u32 = 3_600;

/// The published records, their bytes, the read records and their bytes.
pub(crate) type Totals<T> = [T; 4];

/// The counters of one principal in one topic.
#[derive(Debug, Default)]
pub(crate) struct Account(Totals<AtomicU64>);

impl Account {
    pub(crate) fn add_published(&self, records: u64, bytes: u64) {
        let [published_records, published_bytes, ..] = &self.0;
        published_records.fetch_add(records, Relaxed);
        published_bytes.fetch_add(bytes, Relaxed);
    }

    pub(super) fn add_read(&self, records: u64, bytes: u64) {
        let [.., read_records, read_bytes] = &self.0;
        read_records.fetch_add(records, Relaxed);
        read_bytes.fetch_add(bytes, Relaxed);
    }

    fn totals(&self) -> Totals<u64> {
        self.0.each_ref().map(|total| total.load(Relaxed))
    }
}

/// An account at one moment.
#[derive(Debug)]
pub(crate) struct Balance {
    /// `None` for the topics that have found the table full.
    pub(crate) topic: Option<TopicId>,
    pub(crate) principal: Arc<str>,
    pub(crate) totals: Totals<u64>,
}

#[derive(Default)]
struct Entry {
    account: Arc<Account>,
    /// The totals at the last tick.
    totals: Totals<u64>,
    idle_seconds: u32,
}

impl Entry {
    fn tick(&mut self) {
        let totals = self.account.totals();
        let is_in_use = totals != self.totals || Arc::strong_count(&self.account) > 1;
        self.idle_seconds = if is_in_use { 0 } else { self.idle_seconds.saturating_add(1) };
        self.totals = totals;
    }

    /// An account that a stream holds must stay, or the stream's further records would be counted nowhere.
    fn must_stay(&self) -> bool {
        self.idle_seconds < IDLE_SECONDS_MAX
    }
}

type ByPrincipal = BTreeMap<Arc<str>, Entry>;

/// The accounts of one node. Finding an existing account allocates nothing.
#[derive(Default)]
pub(super) struct Accounts {
    by_topic: BTreeMap<TopicId, ByPrincipal>,
    /// The number of accounts in `by_topic`.
    pairs: usize,
    other_topics: ByPrincipal,
    /// In milliseconds since the Unix epoch; 0 before the first read.
    last_reads: BTreeMap<TopicId, Arc<AtomicI64>>,
}

impl Accounts {
    /// The account in which a principal's use of a topic counts. The caller has authorized that use, so a denied
    /// client takes no room.
    pub(super) fn account(&mut self, topic: TopicId, principal: &str) -> Arc<Account> {
        if let Some(known) = self.by_topic.get(&topic).and_then(|accounts| accounts.get(principal)) {
            return known.account.clone();
        }
        if self.pairs < PAIRS_MAX {
            self.pairs += 1;
            return self.by_topic.entry(topic).or_default().entry(principal.into()).or_default().account.clone();
        }

        let has_room = self.other_topics.len() < PRINCIPALS_MAX || self.other_topics.contains_key(principal);
        let principal = if has_room { principal } else { OTHER_PRINCIPALS };
        match self.other_topics.get(principal) {
            Some(known) => known.account.clone(),
            None => self.other_topics.entry(principal.into()).or_default().account.clone(),
        }
    }

    /// Where the readers of a topic note the time.
    pub(super) fn last_read(&mut self, topic: TopicId) -> Arc<AtomicI64> {
        self.last_reads.entry(topic).or_default().clone()
    }

    /// The time of each topic's last read; 0 if its readers have got nothing yet.
    pub(super) fn last_reads(&self) -> Vec<(TopicId, i64)> {
        self.last_reads.iter().map(|(topic, time_ms)| (*topic, time_ms.load(Relaxed))).collect()
    }

    pub(super) fn forget_last_read(&mut self, topic: TopicId) {
        self.last_reads.remove(&topic);
    }

    /// Counts one second, and makes room in a full table. Otherwise idle accounts stay, so that their series go on.
    pub(super) fn tick(&mut self) {
        let all = self.by_topic.values_mut().chain([&mut self.other_topics]);
        all.flat_map(BTreeMap::values_mut).for_each(Entry::tick);

        if self.pairs >= PAIRS_MAX {
            for accounts in self.by_topic.values_mut() {
                accounts.retain(|_, entry| entry.must_stay());
            }
            self.by_topic.retain(|_, accounts| !accounts.is_empty());
            self.pairs = self.by_topic.values().map(BTreeMap::len).sum();
        }
        if self.other_topics.len() >= PRINCIPALS_MAX {
            self.other_topics.retain(|_, entry| entry.must_stay());
        }
    }

    pub(super) fn balances(&self) -> Vec<Balance> {
        let named = self.by_topic.iter().map(|(topic, accounts)| (Some(*topic), accounts));
        let mut balances = Vec::new();
        for (topic, accounts) in named.chain([(None, &self.other_topics)]) {
            for (principal, entry) in accounts {
                balances.push(Balance { topic, principal: principal.clone(), totals: entry.account.totals() });
            }
        }
        balances
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const TOPIC: TopicId = TopicId::from_bytes([1; 16]);

    #[test]
    fn any_number_of_principals_has_bounded_accounts_that_add_up() {
        let mut accounts = Accounts::default();
        for principal in (0..5_000).chain(0..5_000) {
            accounts.account(TOPIC, &principal.to_string()).add_read(1, 10);
        }

        let balances = accounts.balances();
        assert_eq!(balances.len(), PAIRS_MAX + PRINCIPALS_MAX + 1);
        assert_eq!(balances.iter().map(|balance| balance.totals[2]).sum::<u64>(), 10_000);

        let first_beyond = balances.iter().find(|balance| balance.principal.parse::<usize>() == Ok(PAIRS_MAX)).unwrap();
        assert_eq!((first_beyond.topic, first_beyond.totals), (None, [0, 0, 2, 20]));
    }

    #[test]
    fn idle_accounts_make_room_only_in_a_full_table_and_a_held_one_stays() {
        let mut accounts = Accounts::default();
        let held = accounts.account(TOPIC, "held");
        accounts.account(TOPIC, "idle").add_published(1, 10);
        (0..=IDLE_SECONDS_MAX).for_each(|_| accounts.tick());
        assert_eq!(accounts.balances().len(), 2);

        for principal in 2..PAIRS_MAX {
            accounts.account(TOPIC, &principal.to_string());
        }
        accounts.tick();
        assert!(accounts.balances().iter().all(|balance| &*balance.principal != "idle"));
        assert!(Arc::ptr_eq(&held, &accounts.account(TOPIC, "held")));

        accounts.account(TOPIC, "new");
        assert!(accounts.balances().iter().all(|balance| balance.topic.is_some()));
    }
}
