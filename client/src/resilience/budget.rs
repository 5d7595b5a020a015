//! The options of a retry budget. `busbar_delivery::budget` has the rule.

use std::time::Duration;

use busbar_delivery::budget::{Budget, BudgetSettings};
use tokio::time::Instant;

/// How many batches a producer may resend to one broker.
///
/// ```
/// use busbar_client::RetryBudget;
///
/// let budget = RetryBudget::new(5, 10); // 5 a second, and 10 for each hundred batches
/// assert_eq!((budget.min_per_second, budget.percent), (5, 10));
/// ```
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct RetryBudget {
    /// The time window over which batches and retries are counted. Default 10 s.
    pub span: Duration,
    /// Retries a second that are always allowed. Default 10.
    pub min_per_second: u32,
    /// Retries for each hundred batches sent. Default 20.
    pub percent: u32,
}

impl Default for RetryBudget {
    fn default() -> Self {
        let BudgetSettings { span, min_per_second, percent } = BudgetSettings::default();
        Self { span, min_per_second, percent }
    }
}

impl RetryBudget {
    /// A budget with these rates and the default span of 10 s.
    pub fn new(min_per_second: u32, percent: u32) -> Self {
        Self { min_per_second, percent, ..Self::default() }
    }

    /// An unused budget with these options.
    pub(crate) fn start(self, now: Instant) -> Budget {
        let Self { span, min_per_second, percent } = self;
        Budget::new(BudgetSettings { span, min_per_second, percent }, now)
    }
}
