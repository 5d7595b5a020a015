//! Waiting with deadlines. The limits are generous: a healthy cluster on a busy machine stays far below them, so a
//! timeout indicates a bug.

use std::{future::Future, time::Duration};

use anyhow::{Context, bail};

/// The interval between two polls.
const POLL_INTERVAL: Duration = Duration::from_millis(25);

/// Awaits `future` for at most `limit`. `what` describes the expected event in the error.
///
/// # Errors
/// The future fails or times out.
pub async fn within<T>(
    limit: Duration,
    what: &str,
    future: impl Future<Output = anyhow::Result<T>>,
) -> anyhow::Result<T> {
    match tokio::time::timeout(limit, future).await {
        Ok(outcome) => outcome.with_context(|| what.to_owned()),
        Err(_) => bail!("{what}: not within {limit:?}"),
    }
}

/// Polls `poll` until it returns `Ok`. Use it for conditions that can't be awaited.
///
/// # Errors
/// The last poll's error, after `limit`.
pub async fn eventually<T, F>(limit: Duration, what: &str, mut poll: impl FnMut() -> F) -> anyhow::Result<T>
where
    F: Future<Output = anyhow::Result<T>>,
{
    let mut last = anyhow::anyhow!("no poll completed");
    let polling = async {
        loop {
            match poll().await {
                Ok(found) => return found,
                Err(error) => last = error,
            }
            tokio::time::sleep(POLL_INTERVAL).await;
        }
    };
    match tokio::time::timeout(limit, polling).await {
        Ok(found) => Ok(found),
        Err(_) => Err(last.context(format!("{what}: not within {limit:?}; the last error"))),
    }
}
