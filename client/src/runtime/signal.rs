//! The signals with which a terminal, systemd or a container runtime asks a process to stop.

use std::io;

use super::background::with_runtime;

/// Returns a future that completes at SIGTERM or Ctrl-C; on Windows, at Ctrl-C or a shutdown. Pass it to
/// [`Worker::run`](crate::Worker::run).
///
/// Listening begins with this call, so a signal before the first poll is not lost. From then on these signals never end
/// the process by themselves, even if the future is dropped. Call the function once for each worker or server: one signal
/// completes all the futures.
///
/// # Errors
/// The operating system refuses the signal handler.
///
/// # Panics
/// The caller's tokio runtime has no I/O driver.
pub fn stop_signal() -> io::Result<impl Future<Output = ()> + Send + 'static> {
    let mut interrupt = with_runtime(platform::interrupt)?;
    let mut terminate = with_runtime(platform::terminate)?;

    Ok(async move {
        tokio::select! {
            _ = interrupt.recv() => {}
            _ = terminate.recv() => {}
        }
    })
}

#[cfg(unix)]
mod platform {
    use std::io;

    use tokio::signal::unix::{Signal, SignalKind, signal};

    pub(super) fn interrupt() -> io::Result<Signal> {
        signal(SignalKind::interrupt())
    }

    pub(super) fn terminate() -> io::Result<Signal> {
        signal(SignalKind::terminate())
    }
}

#[cfg(windows)]
mod platform {
    pub(super) use tokio::signal::windows::{ctrl_c as interrupt, ctrl_shutdown as terminate};
}
