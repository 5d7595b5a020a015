//! The *background runtime*: a tokio runtime on a thread of its own, for callers that have none. A process starts it at
//! the first such call, and keeps it. A program that calls the client only from tokio never starts it.

use std::{sync::LazyLock, thread};

use tokio::runtime::{Builder, Handle};

static RUNTIME: LazyLock<Handle> = LazyLock::new(start);

fn start() -> Handle {
    let runtime = Builder::new_current_thread().enable_all().build().expect("the system has resources for a runtime");
    let handle = runtime.handle().clone();

    let thread = thread::Builder::new().name("busbar-client".to_owned());
    thread.spawn(move || runtime.block_on(std::future::pending::<()>())).expect("the system can start a thread");
    handle
}

/// The background runtime.
pub(crate) fn runtime() -> &'static Handle {
    &RUNTIME
}

/// Calls `create` in the caller's runtime, or else in the background runtime. Tokio's timers, tasks and sockets need a
/// runtime only when they are created, so any thread can poll the result.
pub(crate) fn with_runtime<T>(create: impl FnOnce() -> T) -> T {
    let _entered = Handle::try_current().is_err().then(|| runtime().enter());
    create()
}
