//! Keeps records with priority from starving new records. Redeliveries have priority, and so have solo
//! deliveries, which run with no other record beside them. A queue and `busbar push` deliver each suspect solo. A
//! group's suspects first run concurrently, and get solo deliveries after a second crash.

use std::time::Duration;

use tokio::time::Instant;

/// After this many redeliveries in a row, redeliveries alternate with new records.
const REDELIVERIES_IN_A_ROW: u32 = 32;

/// Long enough to finish quick jobs and then try several suspects.
const TURN_MIN: Duration = Duration::from_millis(250);
const TURN_MAX: Duration = Duration::from_secs(24 * 3600);
/// The other records get this many times as long as the suspects have taken.
const REST_FACTOR: u32 = 9;

/// Decides between a redelivery, which usually goes first, and a new record.
#[derive(Debug, Default)]
pub struct RedeliveryStreak {
    length: u32,
}

impl RedeliveryStreak {
    /// Whether a new record goes before the next redelivery.
    pub fn prefers_new(&self) -> bool {
        self.length >= REDELIVERIES_IN_A_ROW
    }

    pub fn redelivered(&mut self) {
        self.length = self.length.saturating_add(1);
    }

    /// Notes the delivery of a new record. If redeliveries wait, one of them is next.
    pub fn delivered_new(&mut self, has_redeliveries: bool) {
        self.length = if has_redeliveries { REDELIVERIES_IN_A_ROW - 1 } else { 0 };
    }
}

/// Limits the time for which the solo deliveries of suspects keep other records waiting.
///
/// ```text
///  |turn|------- rest -------|  turn  |--------------- rest ---------------|
/// ```
/// During a turn, a worker takes no new record, so that it becomes free for a suspect. During a rest, a suspect goes only
/// to a worker that has nothing else to do. If the running jobs outlast a turn, the next turn is twice as long, so long
/// jobs can't starve a suspect either.
#[derive(Debug, Default)]
pub struct SuspectTurns {
    /// The current turn, or the last one.
    turn: Option<Turn>,
    /// The end of the rest that follows the solo deliveries, which may outlast their turn.
    rest_until: Option<Instant>,
}

#[derive(Clone, Copy, Debug)]
struct Turn {
    start: Instant,
    end: Instant,
    /// How long the first suspect waited for a free worker; `None` until a suspect is delivered.
    drain_time: Option<Duration>,
}

impl Turn {
    fn rest(&self) -> Duration {
        (self.end - self.start) * REST_FACTOR
    }

    /// The length of the next turn: twice the time that a worker needed to become free in this turn.
    fn next_length(&self, now: Instant) -> Duration {
        let needed = match self.drain_time {
            // No worker became free, so the whole turn was too short.
            None => self.end - self.start,
            Some(drain_time) if now < self.end + 2 * self.rest() => drain_time,
            // The jobs that were running so long ago say nothing about the present ones.
            Some(_) => Duration::ZERO,
        };
        (2 * needed).clamp(TURN_MIN, TURN_MAX)
    }
}

impl SuspectTurns {
    /// Asks for a turn, because a suspect is due. Returns the end of the turn, or `None` during a rest.
    pub fn request(&mut self, now: Instant) -> Option<Instant> {
        if let Some(turn) = self.turn.filter(|turn| now < turn.end) {
            return Some(turn.end);
        }

        let rests_after_turn = self.turn.is_some_and(|turn| now < turn.end + turn.rest());
        let rests_after_solo = self.rest_until.is_some_and(|until| now < until);
        if rests_after_turn || rests_after_solo {
            return None;
        }

        let end = now + self.turn.map_or(TURN_MIN, |turn| turn.next_length(now));
        self.turn = Some(Turn { start: now, end, drain_time: None });
        Some(end)
    }

    /// Notes the start of a solo delivery.
    pub fn started(&mut self, now: Instant) {
        let Some(turn) = &mut self.turn else { return };

        if turn.drain_time.is_none() {
            // After the turn, a suspect goes only to a worker that is free anyway.
            let waited = if now < turn.end { now - turn.start } else { Duration::ZERO };
            turn.drain_time = Some(waited);
        }

        // A long turn only serves to wait for a free worker, and that wait is over.
        turn.end = turn.end.min(now + TURN_MIN);
    }

    /// Notes the end of a solo delivery.
    pub fn finished(&mut self, started_at: Instant, now: Instant) {
        self.rest_until = self.rest_until.max(Some(now + (now - started_at) * REST_FACTOR));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const SECOND: Duration = Duration::from_secs(1);

    #[test]
    fn turns_double_until_a_suspect_is_delivered_and_each_is_followed_by_a_rest() {
        let mut turns = SuspectTurns::default();
        let mut now = Instant::now();

        for length in [1, 2, 4, 8, 16].map(|factor| TURN_MIN * factor) {
            assert_eq!(turns.request(now), Some(now + length));
            assert_eq!(turns.request(now + length), None);
            assert_eq!(turns.request(now + length * 9), None);
            now += length * 10;
        }

        assert_eq!(turns.request(now), Some(now + 8 * SECOND));
        turns.started(now + 5 * SECOND);
        assert_eq!(turns.request(now + 6 * SECOND), None, "the delivery ends the turn early");

        now += 3600 * SECOND;
        assert_eq!(turns.request(now), Some(now + TURN_MIN), "a later suspect starts with a short turn");
    }

    #[test]
    fn a_long_solo_delivery_is_followed_by_a_long_rest() {
        let mut turns = SuspectTurns::default();
        let start = Instant::now();

        turns.finished(start, start + 10 * SECOND);

        assert_eq!(turns.request(start + 99 * SECOND), None);
        assert!(turns.request(start + 100 * SECOND).is_some());
    }
}
