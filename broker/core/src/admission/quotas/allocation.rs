//! Divides a limit among the nodes by their demand. Pure. Every node computes the same division from the same reports,
//! so there is no coordinator to fail.

/// The whole limit, as a demand or a share.
pub(super) const WHOLE: u64 = 1_000_000;

/// The most unused allowance that is made up for later, in seconds of the limit. It bounds the cluster's burst.
const SURPLUS_MAX: f64 = 0.2;
/// The most excess that is taken back later, in seconds of the limit.
const DEFICIT_MAX: f64 = 1.0;
/// A surplus or deficit is evened out over this many seconds. Less than two report intervals would oscillate.
const CORRECTION_TIME: f64 = 0.25;
/// A deficit never lowers the total rate below this part of the limit.
const TOTAL_MIN: f64 = 0.1;
/// A node with waiting requests asks for at least this part of the limit.
const WAITING_DEMAND_MIN: f64 = 0.02;
/// A node without waiting requests asks for this multiple of its recent rate, so that its traffic can grow.
const HEADROOM: f64 = 1.25;
/// The same multiple with waiting requests. A client sends more only when its requests complete, so waiting requests
/// understate what it wants.
const HEADROOM_WHILE_WAITING: f64 = 2.0;
/// The highest demand, as a multiple of the limit.
const DEMAND_MAX: f64 = 2.0;
/// A request is large if it costs more than this many seconds of the limit.
const LARGE_REQUEST_TIME: f64 = 1.0;

/// Divides `total` by max-min fairness: no node gets more than another unless that one has all that it asks for. What
/// nobody asks for is divided equally, so that new traffic can start at once.
pub(super) fn allocate(total: u64, demands: &[u64]) -> Vec<u64> {
    let mut order: Vec<usize> = (0..demands.len()).collect();
    order.sort_by_key(|&node| demands[node]);
    let mut shares = vec![0; demands.len()];
    let mut left = total;
    for (served, &node) in order.iter().enumerate() {
        shares[node] = demands[node].min(left / (demands.len() - served) as u64);
        left -= shares[node];
    }

    for (served, share) in shares.iter_mut().enumerate() {
        let extra = left / (demands.len() - served) as u64;
        *share += extra;
        left -= extra;
    }
    shares
}

/// Among the nodes at which only large requests wait, moves half of each share to the one that needs least.
///
/// With equal shares their requests would all complete at once, after many times as long as one takes, and clients would
/// time out meanwhile. The other half stays, so that no node starves. `needs` has [`Regulator::need`] for each node.
fn favour_smallest_need(shares: &mut [u64], needs: &[u32]) {
    let large = || (0..shares.len().min(needs.len())).filter(|&node| needs[node] > 0);
    let Some(favoured) = large().min_by_key(|&node| needs[node]) else { return };
    for node in large().collect::<Vec<_>>() {
        let half = shares[node] / 2;
        shares[node] -= half;
        shares[favoured] += half;
    }
}

/// What happened at one node's bucket since its last report.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Usage {
    /// Tokens that were paid out.
    pub(super) used: f64,
    /// Tokens that waiting requests still need.
    pub(super) backlog: f64,
    pub(super) has_waited: bool,
    /// The lowest cost among the requests that are being paid, and the fewest tokens that one of them still needs.
    pub(super) smallest_cost: f64,
    pub(super) smallest_need: f64,
}

/// Estimates one node's demand for a rate, and keeps the cluster's total at the limit.
///
/// Demands are estimates and arrive late, so the shares alone would miss the limit. Each node therefore also subtracts
/// what all nodes have used from what the limit allowed, and corrects the total by that balance.
#[derive(Debug)]
pub(super) struct Regulator {
    /// Tokens per second.
    pub(super) limit: f64,
    /// Allowed minus used, in seconds of the limit.
    balance: f64,
    /// This node's recent rate, as a part of the limit.
    recent: f64,
}

impl Regulator {
    pub(super) fn new(limit: f64) -> Self {
        Self { limit: if limit > 0.0 { limit } else { 1.0 }, balance: 0.0, recent: 0.0 }
    }

    /// Records the tokens that another node has used.
    pub(super) fn record_peer(&mut self, used: f64) {
        self.balance -= used.max(0.0) / self.limit;
    }

    /// Records this node's usage in the last `seconds`, and returns its demand.
    pub(super) fn record_own(&mut self, usage: Usage, seconds: f64) -> u64 {
        let used_seconds = usage.used / self.limit;
        self.balance = (self.balance + seconds - used_seconds).clamp(-DEFICIT_MAX, SURPLUS_MAX);

        // The rates and the demand are parts of the limit. `recent` is a moving average.
        let latest_rate = used_seconds / seconds;
        self.recent = (self.recent + latest_rate) / 2.0;

        let demand = if usage.has_waited {
            let rate_to_clear_backlog = usage.backlog / self.limit / CORRECTION_TIME;
            (self.recent * HEADROOM_WHILE_WAITING + rate_to_clear_backlog).max(WAITING_DEMAND_MIN)
        } else {
            self.recent * HEADROOM
        };
        (demand.min(DEMAND_MAX) * WHOLE as f64) as u64
    }

    /// If only large requests wait, the seconds of the limit that the nearest to completion still needs; otherwise 0.
    ///
    /// The seconds are whole, so that nodes with about the same need agree on their order although reports arrive late.
    pub(super) fn need(&self, usage: Usage) -> u32 {
        // Below one token a second, every request would count as large.
        let is_large = self.limit >= 1.0 && usage.smallest_cost > self.limit * LARGE_REQUEST_TIME;
        if is_large { (usage.smallest_need / self.limit).ceil().max(1.0) as u32 } else { 0 }
    }

    /// The tokens per second of the node at index `own` of `demands` and `needs`.
    pub(super) fn rate(&self, demands: &[u64], needs: &[u32], own: usize) -> f64 {
        // Below one token a second, the balance is too small to hold the cost of a token. A surplus would then refill an
        // idle bucket faster than the limit, and never be taken back.
        let total = if self.limit < 1.0 { 1.0 } else { (1.0 + self.balance / CORRECTION_TIME).max(TOTAL_MIN) };
        let mut shares = allocate((total * WHOLE as f64) as u64, demands);
        favour_smallest_need(&mut shares, needs);
        let share = shares.get(own).copied().unwrap_or(0);
        self.limit * share as f64 / WHOLE as f64
    }
}

#[cfg(test)]
mod tests {
    use proptest::{collection::vec, prelude::*};

    use super::*;

    proptest! {
        #[test]
        fn shares_add_up_and_are_max_min_fair(
            total in 0..2 * WHOLE,
            demands in vec(prop_oneof![Just(0), 0..WHOLE, Just(u64::MAX)], 1..10),
        ) {
            let shares = allocate(total, &demands);
            prop_assert_eq!(shares.iter().sum::<u64>(), total);
            let largest = shares.iter().copied().max().unwrap_or(0);
            for (&share, &demand) in shares.iter().zip(&demands) {
                // A node that is left short gets as much as any other, up to rounding.
                prop_assert!(share >= demand || share + 1 >= largest, "{:?}", shares);
            }
        }

        #[test]
        fn demands_within_the_total_are_met(demands in vec(0..20_u64, 1..10), more in 0..5_u64) {
            let shares = allocate(demands.iter().sum::<u64>() + more, &demands);
            prop_assert!(shares.iter().zip(&demands).all(|(share, demand)| share >= demand), "{:?}", shares);
        }
    }
}
