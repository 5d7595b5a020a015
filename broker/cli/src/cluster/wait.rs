//! `--wait` of the `cluster` commands. The wait only polls, so interrupting the command never cancels the operation.

use std::time::Duration;

use anyhow::bail;
use busbar_client::{ClientError, Staleness};
use tokio::time::Instant;

use crate::{progress::Progress, units};

/// Appended to the message about an operation that continues in the background.
pub(super) const PROGRESS_HINT: &str = "; `busbar cluster status` shows the progress";
/// How often `--wait` polls.
const WAIT_POLL: Duration = Duration::from_millis(250);
/// How long the catalog of a node without a quorum may lag behind the change that is waited for.
const CATALOG_LAG_MAX: Duration = Duration::from_secs(5);

#[derive(clap::Args)]
pub(super) struct WaitArgs {
    /// Wait until it is done; by default the command returns at once and the cluster continues in the background
    ///
    /// The exit code is 1 after the timeout, or if the moves are cancelled or redirected.
    #[arg(long)]
    pub(super) wait: bool,
    /// Stop waiting after this long
    #[arg(long, default_value = "10m", requires = "wait", value_parser = units::duration, value_name = "DURATION")]
    timeout: Duration,
}

/// What a poll has found.
#[derive(Debug, PartialEq, Eq)]
pub(super) enum State {
    Done,
    Running {
        done: u64,
        total: u64,
        unit: &'static str,
    },
    /// The responding node does not know the operation. The node may lag, so the wait fails with this text only after
    /// [`CATALOG_LAG_MAX`].
    Missing(String),
    /// The operation will not complete.
    Failed(String),
}

impl WaitArgs {
    /// With `--wait`, polls until the operation is done and shows its progress. A failed request is retried, because a
    /// leader may be changing.
    pub(super) async fn until_done(
        &self,
        label: String,
        mut poll: impl AsyncFnMut() -> Result<State, ClientError>,
    ) -> anyhow::Result<()> {
        if !self.wait {
            return Ok(());
        }

        let bar = Progress::items(label.as_str(), 1);
        let polls = async {
            let mut missing_since = None;
            loop {
                // A separate tracker keeps a stale poll from marking the command's result as possibly stale.
                match Staleness::default().track(poll()).await {
                    Ok(State::Done) => return Ok(()),
                    Ok(State::Running { done, total, unit }) => {
                        missing_since = None;
                        bar.set(done, total.max(1)); // a bar of nothing would be full
                        bar.set_message(format!("({unit})"));
                    }
                    Ok(State::Missing(cause)) => {
                        let since = missing_since.get_or_insert_with(Instant::now);
                        if since.elapsed() >= CATALOG_LAG_MAX {
                            bail!("{label}: {cause}");
                        }
                    }
                    Ok(State::Failed(cause)) => bail!("{label}: {cause}"),
                    Err(ClientError::Refused(refusal)) if refusal.denies_access() => bail!("{label}: {refusal}"),
                    Err(_) => bar.set_message("(no response from the cluster)"),
                }
                tokio::time::sleep(WAIT_POLL).await;
            }
        };
        tokio::time::timeout(self.timeout, polls).await.unwrap_or_else(|_| {
            let waited = units::duration_text(self.timeout);
            bail!("{label}: not done after {waited}; the cluster continues in the background{PROGRESS_HINT}")
        })
    }
}
