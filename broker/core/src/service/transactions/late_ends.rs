//! Keeps a delayed EndTxn from ending the next transaction, for clients whose transactions share an epoch.
//!
//! ```text
//!   old connection   add ── end ─ ─ ─ ─ ─ ─ ─ ─ ─ ─ ─ ─ ─ ─ ─▶ late
//!   new connection            open ── the same end ── add
//! ```
//! The request does not name its transaction, so the only evidence is that this node has seen its retry. Any other
//! request is accepted: a client may use an old connection after its coordinator has moved, or use several.

use std::collections::BTreeMap;

use busbar_machine::transaction::{Outcome, Producer, TransactionalId};
use twox_hash::XxHash64;

/// The most retries that a node remembers.
const RETRIES_MAX: usize = 4096;

/// A hash of the transactional id, the producer, and whether it commits.
type Request = (u64, Producer, bool);

/// What one connection has done in transactions. A node numbers its connections as they open.
#[derive(Debug)]
pub struct ConnectionHistory {
    number: u64,
    /// The node's newest connection when this one last took part in a transaction.
    newest_at_last_use: u64,
    has_added: bool,
}

/// The EndTxn requests that a node has received as possible retries.
#[derive(Default)]
pub(super) struct LateEnds {
    newest_connection: u64,
    /// For each request, the newest connection on which the request has come before any participant was added.
    retries: BTreeMap<Request, u64>,
}

impl LateEnds {
    pub(super) fn open(&mut self) -> ConnectionHistory {
        self.newest_connection += 1;
        let number = self.newest_connection;
        ConnectionHistory { number, newest_at_last_use: number, has_added: false }
    }

    pub(super) fn note_add(&self, connection: &mut ConnectionHistory) {
        connection.newest_at_last_use = self.newest_connection;
        connection.has_added = true;
    }

    /// Returns whether an EndTxn is late: the same request has come as a retry on a connection that was opened after
    /// `connection` was last used. An EndTxn on a connection that has added no participant is remembered as a retry.
    pub(super) fn note_end(
        &mut self,
        connection: &mut ConnectionHistory,
        id: &TransactionalId,
        producer: Producer,
        outcome: Outcome,
    ) -> bool {
        // The id is authorized and the producer is not, so without the id one client could get another refused.
        let request = (XxHash64::oneshot(0, id.as_str().as_bytes()), producer, outcome == Outcome::Commit);
        if self.retries.get(&request).is_some_and(|retried_on| *retried_on > connection.newest_at_last_use) {
            return true;
        }

        connection.newest_at_last_use = self.newest_connection;
        if !connection.has_added {
            let retried_on = self.retries.entry(request).or_default();
            *retried_on = connection.number.max(*retried_on);
        }

        if self.retries.len() > RETRIES_MAX
            && let Some((&oldest, _)) = self.retries.iter().min_by_key(|(_, retried_on)| **retried_on)
        {
            self.retries.remove(&oldest);
        }
        false
    }
}

#[cfg(test)]
mod tests {
    use busbar_proto::{ProducerEpoch, ProducerId};

    use super::*;

    /// Whether each end is late. A step is a connection's name, and `o`pen, `+` for an add, `c`ommit or `a`bort.
    fn late(steps: &str) -> Vec<bool> {
        let id: TransactionalId = "billing".parse().unwrap();
        let producer = Producer { id: ProducerId::new(7), epoch: ProducerEpoch::new(0) };
        let mut ends = LateEnds::default();
        let mut connections = BTreeMap::new();
        let mut found = Vec::new();
        for (name, action) in steps.split(' ').map(|step| step.split_at(1)) {
            let connection = connections.entry(name).or_insert_with(|| ends.open());
            match action {
                "+" => ends.note_add(connection),
                "c" => found.push(ends.note_end(connection, &id, producer, Outcome::Commit)),
                "a" => found.push(ends.note_end(connection, &id, producer, Outcome::Abort)),
                _ => {}
            }
        }
        found
    }

    #[test]
    fn a_request_is_late_after_its_retry_on_a_new_connection() {
        assert_eq!(late("A+ Bc B+ Ac Bc"), [false, true, false]);
        assert_eq!(late("A+ Bo Ca C+ Cc C+ Ba Aa"), [false, false, true, true]);
    }

    #[test]
    fn without_a_retry_no_request_is_late() {
        for (steps, what) in [
            ("Ao Ac", "the coordinator has moved here"),
            ("A+ Ac Bo Ac", "it has moved away and back"),
            ("Ao Bo A+ Bc B+ Ac A+ Bc", "a pool of connections"),
            ("A+ Ac B+ Bc B+ Ac", "a pool that grows"),
            ("A+ Bc A+ Ac", "another process has committed"),
            ("A+ Ba B+ Ac", "another outcome"),
        ] {
            assert!(!late(steps).contains(&true), "{what}");
        }
    }
}
