//! Decides when the single records of concurrent requests are sent. Pure: the caller supplies the time.
//!
//! An HTTP client sends its next record right after its response. A producer sends its next batch at that moment, so
//! each batch just misses half of the clients, and a batch costs the brokers the same whatever its size. With many
//! requests in flight, records are therefore collected in *rounds*, and sent when most of the clients have returned.

use std::time::Duration;

use tokio::time::Instant;

/// The producer sends a round after this time, even if it is incomplete. It must exceed a busy node's round trip.
pub(super) const LINGER: Duration = Duration::from_millis(10);
/// With fewer requests in flight, no record waits.
const BUSY: usize = 8;

/// What a request does with its record.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Step {
    /// Send the record at once, outside any round.
    Send,
    /// Add the record to the round.
    Join,
    /// Add the record, and send the round.
    Complete,
}

#[derive(Default)]
pub(super) struct Rounds {
    in_flight: usize,
    /// The most requests in flight since the previous round was sent.
    clients: usize,
    /// The open round's start and its number of records.
    open: Option<(Instant, usize)>,
}

impl Rounds {
    /// Counts a new request, and decides its step. A round older than `LINGER` has been sent by the producer, so the
    /// clients are then counted anew.
    pub(super) fn enter(&mut self, now: Instant) -> Step {
        self.in_flight += 1;
        if let Some((start, _)) = self.open
            && now >= start + LINGER
        {
            self.open = None;
            self.clients = 0;
        }
        self.clients = self.clients.max(self.in_flight);
        if self.clients < BUSY {
            return Step::Send;
        }

        let (_, records) = self.open.get_or_insert((now, 0));
        *records += 1;
        // Three quarters of the clients complete a round. If all were needed, a slow client would hold up the others,
        // and under steady arrivals each round would grow. Seven eighths would save a tenth of the CPU time at 16
        // connections, but a round of steady arrivals would last seven round trips instead of three.
        if *records * 4 < self.clients * 3 {
            return Step::Join;
        }

        self.open = None;
        self.clients = self.in_flight;
        Step::Complete
    }

    pub(super) fn leave(&mut self) {
        self.in_flight -= 1;
    }
}

#[cfg(test)]
mod tests {
    use super::{Step::*, *};

    #[test]
    fn records_wait_only_while_many_clients_return() {
        let mut rounds = Rounds::default();
        let now = Instant::now();
        let enter = |rounds: &mut Rounds, count, at| (0..count).map(|_| rounds.enter(at)).collect::<Vec<_>>();
        assert_eq!(enter(&mut rounds, 8, now), [Send, Send, Send, Send, Send, Send, Send, Join]);
        (0..7).for_each(|_| rounds.leave());
        assert_eq!(enter(&mut rounds, 7, now), [Join, Join, Join, Join, Complete, Send, Join]);
        (0..8).for_each(|_| rounds.leave());
        assert_eq!(enter(&mut rounds, 1, now + LINGER), [Send], "the clients are gone");
    }

    #[test]
    fn under_steady_arrivals_a_round_lasts_three_round_trips() {
        const ROUND_TRIP: usize = 20;
        let mut rounds = Rounds::default();
        let now = Instant::now();
        let mut leaving = vec![0; 3000];
        let mut joined = 0;
        let mut largest = 0;
        for tick in 0..2000 {
            (0..leaving[tick]).for_each(|_| rounds.leave());
            match rounds.enter(now) {
                Send => leaving[tick + ROUND_TRIP] += 1,
                Join => joined += 1,
                Complete => leaving[tick + ROUND_TRIP] += std::mem::take(&mut joined) + 1,
            }
            largest = largest.max(joined);
        }
        assert!((2 * ROUND_TRIP..=3 * ROUND_TRIP).contains(&largest), "{largest}");
    }
}
