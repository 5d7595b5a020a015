//! Speeds maintenance up while an operator waits for an erasure.
//!
//! Maintenance normally writes at a low fixed rate on a quiet node, at which a large log takes minutes. In haste it
//! pauses only if entries were appended during its step, and then keeps to its share of the time.

use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;

use crate::engine::LogEngine;
use crate::shared::Core;

/// Maintenance is in haste while one of these exists.
pub struct Haste(Arc<Core>);

impl Haste {
    /// Puts the engine's maintenance in haste.
    pub fn new(engine: &LogEngine) -> Haste {
        engine.core().haste_count.fetch_add(1, Relaxed);
        Haste(Arc::clone(engine.core()))
    }
}

impl Drop for Haste {
    fn drop(&mut self) {
        self.0.haste_count.fetch_sub(1, Relaxed);
    }
}
