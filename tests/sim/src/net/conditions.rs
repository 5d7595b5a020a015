//! The conditions of a link between two machines.

use std::time::Duration;

use crate::rng::SimRng;

/// The retransmission delay of a lost packet.
const RETRANSMIT_DELAY: Duration = Duration::from_millis(200);

/// The conditions of one direction of a link.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct LinkConditions {
    /// Nothing gets through. Data is held and may arrive once the link is restored.
    pub is_cut: bool,
    /// The latency, as a half-open range of milliseconds.
    pub delay_ms: (u64, u64),
    /// The packet loss rate. TCP retransmits, so loss appears as delay.
    pub lost_percent: u64,
    /// The bandwidth limit.
    pub bytes_per_ms: Option<u64>,
}

impl Default for LinkConditions {
    fn default() -> Self {
        Self { is_cut: false, delay_ms: (1, 3), lost_percent: 0, bytes_per_ms: None }
    }
}

impl LinkConditions {
    /// A cut link.
    pub fn cut() -> Self {
        Self { is_cut: true, ..Self::default() }
    }

    pub(super) fn delay(self, rng: &mut SimRng, bytes: usize) -> Duration {
        let mut delay = rng.ms(self.delay_ms.0..self.delay_ms.1);
        while self.lost_percent > 0 && rng.percent(self.lost_percent) {
            delay += RETRANSMIT_DELAY;
        }
        let narrow = self.bytes_per_ms.map(|rate| Duration::from_millis(bytes as u64 / rate.max(1)));
        delay + narrow.unwrap_or_default()
    }
}
