//! Turns a handler's panic into the failure of one record, for every runner of handlers.

use std::panic::{AssertUnwindSafe, catch_unwind};

use futures::FutureExt as _;

use super::handler::HandlerError;

/// A call of a handler that can't unwind into its runner.
pub(crate) struct Contained<F>(Result<F, HandlerError>);

impl<F: Future> Contained<F> {
    /// Calls the handler, which can panic before it returns a future. The call is immediate, because a runner that
    /// borrowed the handler across an await would need the handler to be `Sync`.
    pub(crate) fn call(handler: impl FnOnce() -> F) -> Self {
        Self(catch_unwind(AssertUnwindSafe(handler)).map_err(|panic| HandlerError::of_panic(&*panic)))
    }

    /// Returns the handler's output, or its panic as an error.
    pub(crate) async fn finish(self) -> Result<F::Output, HandlerError> {
        let handling = AssertUnwindSafe(self.0?);
        handling.catch_unwind().await.map_err(|panic| HandlerError::of_panic(&*panic))
    }
}
