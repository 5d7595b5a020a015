//! The table of requests that wait for a reply. Pure: it has no clock and no channel.
//!
//! Invariants: a waiter is returned at most once, and only for the reply with its correlation id. There are at most
//! `max` waiters. A request number is never reused.

use std::collections::HashMap;

use super::headers::Correlation;

/// One requester's waiting requests.
#[derive(Debug)]
pub(crate) struct Pending<W> {
    requester: u64,
    next: u64,
    max: usize,
    waiting: HashMap<u64, W>,
}

/// The request that a reply belongs to.
#[derive(Debug, PartialEq, Eq)]
pub(crate) enum Owner<W> {
    /// A request that is waiting.
    Waiting(W),
    /// A request of this requester that no longer waits: it timed out, already got a reply, or was dropped.
    Late,
    /// Not a request of this requester.
    Foreign,
}

impl<W> Pending<W> {
    pub(crate) fn new(requester: u64, max: usize) -> Self {
        Self { requester, next: 0, max, waiting: HashMap::new() }
    }

    pub(crate) fn len(&self) -> usize {
        self.waiting.len()
    }

    /// Registers a waiting request. Returns `None` if the table is full.
    pub(crate) fn begin(&mut self, waiter: W) -> Option<Correlation> {
        if self.waiting.len() >= self.max {
            return None;
        }
        let number = self.next;
        self.next += 1;
        self.waiting.insert(number, waiter);
        Some(Correlation { requester: self.requester, number })
    }

    /// Finds and removes the request that a reply belongs to.
    pub(crate) fn resolve(&mut self, correlation: Option<Correlation>) -> Owner<W> {
        let ours = correlation.filter(|found| found.requester == self.requester && found.number < self.next);
        match ours {
            None => Owner::Foreign,
            Some(ours) => self.waiting.remove(&ours.number).map_or(Owner::Late, Owner::Waiting),
        }
    }

    /// Removes a request that no longer waits.
    pub(crate) fn remove(&mut self, correlation: Correlation) {
        self.waiting.remove(&correlation.number);
        // Release memory after a burst.
        if self.waiting.capacity() > 1024 && self.waiting.len() < self.waiting.capacity() / 8 {
            self.waiting.shrink_to(self.waiting.capacity() / 2);
        }
    }

    /// Removes all requests.
    pub(crate) fn clear(&mut self) {
        self.waiting = HashMap::new();
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use proptest::prelude::*;

    use super::*;

    const MAX: usize = 4;

    #[derive(Clone, Debug)]
    enum Step {
        Begin,
        /// A reply to request number n of requester r.
        Reply(u64, u64),
        Malformed,
        Remove(u64),
        Clear,
    }

    fn step() -> impl Strategy<Value = Step> {
        prop_oneof![
            5 => Just(Step::Begin),
            5 => (6_u64..9, 0_u64..12).prop_map(|(requester, number)| Step::Reply(requester, number)),
            1 => Just(Step::Malformed),
            2 => (0_u64..12).prop_map(Step::Remove),
            1 => Just(Step::Clear),
        ]
    }

    proptest! {
        #![proptest_config(crate::test_support::cases(256))]

        /// The model is the set of waiting request numbers. Each waiter is its own number.
        #[test]
        fn every_reply_goes_to_its_own_request_once(steps in prop::collection::vec(step(), 0..200)) {
            let mut pending = Pending::new(7, MAX);
            let mut started = 0;
            let mut waiting = BTreeSet::new();
            for step in steps {
                match step {
                    Step::Begin => {
                        let given = pending.begin(started);
                        prop_assert_eq!(given.is_some(), waiting.len() < MAX);
                        if let Some(given) = given {
                            prop_assert_eq!(given, Correlation { requester: 7, number: started });
                            waiting.insert(started);
                            started += 1;
                        }
                    }
                    Step::Reply(requester, number) => {
                        let want = if requester != 7 || number >= started {
                            Owner::Foreign
                        } else if waiting.remove(&number) {
                            Owner::Waiting(number)
                        } else {
                            Owner::Late
                        };
                        prop_assert_eq!(pending.resolve(Some(Correlation { requester, number })), want);
                    }
                    Step::Malformed => prop_assert_eq!(pending.resolve(None), Owner::Foreign),
                    Step::Remove(number) => {
                        pending.remove(Correlation { requester: 7, number });
                        waiting.remove(&number);
                    }
                    Step::Clear => {
                        pending.clear();
                        waiting.clear();
                    }
                }
                prop_assert_eq!(pending.len(), waiting.len());
            }
        }
    }

    #[test]
    fn memory_is_released_after_a_burst() {
        let mut pending = Pending::new(1, 1 << 20);
        let started: Vec<_> = (0..100_000).filter_map(|_| pending.begin(())).collect();
        assert_eq!(started.len(), 100_000);
        started.into_iter().for_each(|correlation| pending.remove(correlation));
        assert!(pending.waiting.capacity() <= 2048, "{}", pending.waiting.capacity());
    }
}
