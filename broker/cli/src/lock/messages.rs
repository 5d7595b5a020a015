//! What `busbar lock` and its watchdog tell each other: one line of JSON for each message, through two pipes.
//!
//! Invariant: a time is absolute, so a message that is written or read late never extends the command's time.

use std::{io::Write, time::Duration};

use rustix::time::{ClockId, clock_gettime};
use serde::{Deserialize, Serialize, de::DeserializeOwned};
use tokio::{
    io::{AsyncBufReadExt as _, BufReader, Lines},
    net::unix::pipe,
};

/// From `busbar lock`. The end of the pipe means that the command must be killed at once.
#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
pub(super) enum Order {
    /// The command may run until this time of [`now`].
    RunUntil(Duration),
    /// Pass on this signal.
    Signal(i32),
}

/// From the watchdog.
#[derive(Debug, Serialize, Deserialize)]
pub(super) enum Report {
    /// For the user. The watchdog prints nothing, because a terminal may stop a background process that does.
    Notice(String),
    /// The last message. No process of the command is left, unless the ending says so.
    Ended(Ending),
}

/// How the command has ended.
#[derive(Debug, Serialize, Deserialize)]
pub(super) enum Ending {
    /// All of it ran within the time of the orders. The code is the one that a shell would report.
    InTime { code: u8 },
    /// The orders ran out or stopped before its end.
    Late,
    /// The command could not be started or ended.
    Failed(String),
}

/// The system's monotonic clock. An `Instant` can't be passed to another process.
pub(super) fn now() -> Duration {
    let time = clock_gettime(ClockId::Monotonic);
    Duration::try_from(time).unwrap_or_default()
}

/// Sends a message in one write. A failure is ignored, because each side notices the other's end when it reads.
pub(super) fn send(mut pipe: impl Write, message: &impl Serialize) {
    if let Ok(line) = serde_json::to_string(message) {
        let _ = pipe.write_all(format!("{line}\n").as_bytes());
    }
}

/// The reading end of a pipe.
pub(super) struct Inbox(Lines<BufReader<pipe::Receiver>>);

impl Inbox {
    pub(super) fn new(pipe: pipe::Receiver) -> Self {
        Self(BufReader::new(pipe).lines())
    }

    /// `None` once the other side is gone. Cancel safe.
    pub(super) async fn next<T: DeserializeOwned>(&mut self) -> Option<T> {
        let line = self.0.next_line().await.ok()??;
        serde_json::from_str(&line).ok()
    }
}
