//! When a client may start its next round on a key, so that other clients get their turns. Pure.
//!
//! Of the rounds that have loaded the same version, the first to publish wins. Without pauses, the client nearest to the
//! leader would win every time. So a loser tries again at once, and it is the winner that waits.

use std::time::Duration;

use busbar_proto::backoff::jitter;
use tokio::time::Instant;

use crate::keys::Version;

/// A longer round, such as one during a failover, says nothing about the time that a rival needs.
const ROUND_MAX: Duration = Duration::from_millis(100);
/// A loser waits only after so many losses in a row, which suggest many rivals.
const LOSSES_WITHOUT_PAUSE: u32 = 4;
/// A rival that never wins leaves no trace. So a client that wins all the time also pauses: for a 32nd of its streak,
/// whenever that has doubled. After the longest streak, it starts again with the shortest.
const STREAK_MIN: Duration = Duration::from_millis(250);
const STREAK_MAX: Duration = Duration::from_secs(4);
const STREAK_PER_PAUSE: u32 = 32;

#[derive(Debug, Default)]
pub(super) struct Pace {
    pub(super) not_before: Option<Instant>,
    /// The version of the last record that this client has published.
    won: Option<Version>,
    /// Another writer has changed the key since then.
    has_rival: bool,
    losses: u32,
    /// The time spent on rounds that were won in a row, and that time at the last pause.
    streak: Duration,
    paused_streak: Duration,
}

impl Pace {
    pub(super) fn note_loaded(&mut self, current: Option<Version>) {
        self.has_rival |= self.won.is_some() && current > self.won;
    }

    pub(super) fn note_lost(&mut self, began: Instant, now: Instant, random: u64) {
        self.has_rival = true;
        self.losses = self.losses.saturating_add(1);
        let round = now.saturating_duration_since(began).clamp(Duration::from_millis(1), ROUND_MAX);
        let rounds = (self.losses / LOSSES_WITHOUT_PAUSE).min(2);
        self.not_before = Some(now + jitter(round * rounds, random));
    }

    pub(super) fn note_won(&mut self, version: Version, began: Instant, now: Instant, random: u64) {
        let round = now.saturating_duration_since(began).min(ROUND_MAX);
        let was_idle = self.not_before.is_none_or(|due| began > due + STREAK_MAX / STREAK_PER_PAUSE);
        if self.has_rival || was_idle || self.paused_streak >= STREAK_MAX {
            self.streak = Duration::ZERO;
            self.paused_streak = Duration::ZERO;
        }
        self.streak += round;

        // In about two rounds, two rivals have one turn each.
        let turns = round * 3 / 2 + jitter(round, random);
        let mut pause = if self.has_rival { turns } else { Duration::ZERO };
        if self.streak >= STREAK_MIN.max(self.paused_streak * 2).min(STREAK_MAX) {
            self.paused_streak = self.streak;
            pause = turns.max(self.streak / STREAK_PER_PAUSE);
        }

        self.not_before = Some(now + pause);
        self.won = Some(version);
        self.has_rival = false;
        self.losses = 0;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const ROUND: Duration = Duration::from_millis(2);

    /// Wins a round at the first allowed time. Returns the pause after it.
    fn win(pace: &mut Pace, start: Instant, offset: u64) -> Duration {
        let began = pace.not_before.unwrap_or(start);
        pace.note_won(Version::new(offset, 1), began, began + ROUND, 0);
        pace.not_before.map_or(Duration::ZERO, |due| due - (began + ROUND))
    }

    #[tokio::test(start_paused = true)]
    async fn a_winner_waits_only_after_a_rivals_record() {
        let start = Instant::now();
        let mut pace = Pace::default();
        for (loaded, stored, waits) in [(7, 8, false), (8, 9, false), (10, 11, true), (11, 12, false)] {
            pace.note_loaded(Some(Version::new(loaded, 1)));
            assert_eq!(win(&mut pace, start, stored) > ROUND, waits, "{loaded}");
        }
    }

    #[tokio::test(start_paused = true)]
    async fn a_lone_winner_leaves_long_gaps_but_loses_little_time() {
        let start = Instant::now();
        let mut pace = Pace::default();
        let pauses: Vec<Duration> = (0..10_000).map(|offset| win(&mut pace, start, offset)).collect();
        assert_eq!(pauses.iter().max(), Some(&(STREAK_MAX / STREAK_PER_PAUSE)));
        assert!(pauses.iter().sum::<Duration>() < ROUND * 10_000 / 15);
    }
}
