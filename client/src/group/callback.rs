//! Functions of the application that a member calls.

use std::{fmt, sync::Arc};

use super::removed::RemovedRecords;
use crate::consumer::ConsumedRecord;

/// See [`GroupBuilder::on_removed`](crate::GroupBuilder::on_removed).
pub(super) type RemovedHandler = Callback<RemovedRecords, ()>;
/// See [`GroupBuilder::stop_before`](crate::GroupBuilder::stop_before).
pub(super) type StopCondition = Callback<ConsumedRecord, bool>;

/// A shared function that can be part of options, which are `Debug`.
#[derive(Clone)]
pub(super) struct Callback<A, R>(Arc<dyn Fn(&A) -> R + Send + Sync>);

impl<A, R> Callback<A, R> {
    pub(super) fn new(function: impl Fn(&A) -> R + Send + Sync + 'static) -> Self {
        Self(Arc::new(function))
    }

    pub(super) fn call(&self, argument: &A) -> R {
        (self.0)(argument)
    }
}

impl<A> Callback<A, ()> {
    /// For a call from one of the member's tasks, which must outlive a panic.
    pub(super) fn call_contained(&self, argument: &A) {
        if std::panic::catch_unwind(std::panic::AssertUnwindSafe(|| self.call(argument))).is_err() {
            tracing::error!("a callback of the application has panicked");
        }
    }
}

impl<A, R> fmt::Debug for Callback<A, R> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("Callback")
    }
}
