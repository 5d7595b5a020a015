//! The switch of the simulator's planted bug `isolate-after-one-crash`. This crate is published, so it can't depend on
//! `busbar-planted`. Without the feature `planted`, the switch has no effect.

use std::sync::atomic::{AtomicBool, Ordering};

static ISOLATES_AFTER_ONE_CRASH: AtomicBool = AtomicBool::new(false);

/// Makes every window in the process treat its suspects as poison candidates.
pub fn isolate_after_one_crash() {
    ISOLATES_AFTER_ONE_CRASH.store(true, Ordering::Relaxed);
}

pub(crate) fn isolates_after_one_crash() -> bool {
    cfg!(feature = "planted") && ISOLATES_AFTER_ONE_CRASH.load(Ordering::Relaxed)
}
