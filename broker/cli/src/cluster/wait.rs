//! `--wait`. It only polls the progress of an operation, so interrupting the command never cancels that.

use std::time::Duration;

use anyhow::bail;
use busbar_client::Admin;

use super::status::Status;

/// Appended to the message about an operation that continues in the background.
pub(super) const PROGRESS_HINT: &str = "; `busbar cluster status` shows the progress";
/// How often `--wait` polls.
const WAIT_POLL: Duration = Duration::from_millis(250);

#[derive(clap::Args)]
pub(super) struct WaitArgs {
    /// Wait until it is done; by default the command returns at once and the cluster continues in the background
    #[arg(long)]
    pub(super) wait: bool,
    /// Stop waiting after this long
    #[arg(long, default_value = "10m", requires = "wait", value_parser = humantime::parse_duration, value_name = "DURATION")]
    pub(super) timeout: Duration,
}

/// Polls the cluster's status until `is_done`. A failed request is retried, because a leader may be changing.
pub(super) async fn wait_until(
    admin: &Admin,
    timeout: Duration,
    is_done: impl Fn(&Status) -> bool,
) -> anyhow::Result<()> {
    let poll = async {
        loop {
            if let Ok(response) = admin.describe_cluster().await
                && is_done(&Status::from(response))
            {
                return;
            }
            tokio::time::sleep(WAIT_POLL).await;
        }
    };
    if tokio::time::timeout(timeout, poll).await.is_err() {
        let waited = humantime::format_duration(timeout);
        bail!("not done after {waited}; the cluster continues in the background{PROGRESS_HINT}");
    }
    Ok(())
}
