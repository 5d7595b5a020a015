//! Chooses which failures of an outage are logged: each cause once, for as long as it keeps occurring. Pure.

use std::time::Duration;

use tokio::time::Instant;

/// A cause that has not occurred for this long is new again.
const MEMORY: Duration = Duration::from_secs(60);
/// Keeps a cause whose text differs each time from flooding the log.
const CAUSES_MAX: usize = 16;

/// The causes of an outage, each with its latest occurrence.
#[derive(Debug, Default)]
pub(crate) struct RecentCauses(Vec<(String, Instant)>);

impl RecentCauses {
    /// Notes a failure, and returns whether to log it.
    pub(crate) fn is_new(&mut self, cause: &str, now: Instant) -> bool {
        self.0.retain(|(_, seen_at)| now < *seen_at + MEMORY);
        if let Some((_, seen_at)) = self.0.iter_mut().find(|(known, _)| known == cause) {
            *seen_at = now;
            return false;
        }

        let has_room = self.0.len() < CAUSES_MAX;
        if has_room {
            self.0.push((cause.to_owned(), now));
        }
        has_room
    }

    /// Ends the outage, and returns whether it was logged.
    pub(crate) fn end(&mut self) -> bool {
        !std::mem::take(&mut self.0).is_empty()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn causes_that_alternate_or_always_differ_do_not_flood() {
        let start = Instant::now();
        let logged = |cause_at: fn(u64) -> u64| {
            let mut causes = RecentCauses::default();
            (0..600).filter(|&at| causes.is_new(&cause_at(at).to_string(), start + Duration::from_secs(at))).count()
        };

        assert_eq!(logged(|_| 0), 1);
        assert_eq!(logged(|second| second % 2), 2);
        assert_eq!(logged(|second| second / 200 % 2), 3, "a cause that returns is logged again");
        assert_eq!(logged(|second| second), 10 * CAUSES_MAX);
    }
}
