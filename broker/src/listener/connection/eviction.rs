//! Who has to go when what the node holds for its guests gets too much. Decides, and sends nobody away.

use std::cmp::Reverse;

/// What a guest keeps the node from giving back.
#[derive(Clone, Copy, Debug)]
pub(super) struct Debt {
    /// Whose.
    pub(super) number: u64,
    pub(super) bytes: usize,
    /// Since it moved last.
    pub(super) age_ms: u64,
}

/// Those who have kept most for longest, until their bytes make up for `excess`; nobody who has moved lately.
pub(super) fn slowest(mut debts: Vec<Debt>, patience_ms: u64, excess: usize) -> Vec<u64> {
    debts.retain(|debt| debt.bytes > 0 && debt.age_ms >= patience_ms);
    debts.sort_by_key(|debt| Reverse(debt.bytes as u128 * u128::from(debt.age_ms + 1)));
    let mut freed = 0;
    let is_needed = |debt: &Debt| {
        let before = freed;
        freed += debt.bytes;
        before < excess
    };
    debts.into_iter().take_while(is_needed).map(|debt| debt.number).collect()
}
