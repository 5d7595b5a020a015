//! Hides a large type from the compiler's checks of `Send` and `Sync`.

use std::{borrow::Borrow, ops::Deref};

/// A `T` behind a trait object. The compiler walks all fields of a type again for nearly every future and service that
/// holds the type, which takes minutes for a whole node. The fields of an erased `T` are walked only once, and each
/// access costs an indirect call.
pub struct Erased<T>(Box<dyn Borrow<T> + Send + Sync>);

impl<T: Send + Sync + 'static> Erased<T> {
    /// Moves the value to the heap.
    pub fn new(value: T) -> Self {
        Self(Box::new(value))
    }
}

impl<T> Deref for Erased<T> {
    type Target = T;

    fn deref(&self) -> &T {
        (*self.0).borrow()
    }
}
