//! Detects that a group's Raft core has failed, and notifies the other voters. The owner of the group restarts it.
//!
//! openraft stops a core permanently when one storage read or write fails. The core's metrics stay as they were, so a
//! leader still appears to lead. The reliable signal is that openraft drops the state machine. It does so whenever the
//! core exits, and also when only the apply task has exited, without which the core is useless.

use std::{sync::OnceLock, time::Duration};

use busbar_peer::frame::Body;
use busbar_proto::{GroupId, NodeId};
use openraft::{async_runtime::watch::WatchReceiver as _, errors::Fatal, vote::RaftLeaderId as _};

use super::{divergence, rollback::missed_tombstones};
use crate::{
    control::RaftControl,
    core_handle::CoreHandle,
    network::{Links, link::Lane},
    workarounds,
};

/// How long a core may take to publish the reason for its exit.
const REASON_TIMEOUT: Duration = Duration::from_secs(1);

/// The reason why a core has failed, cached at the first query after the failure.
#[derive(Default)]
pub(crate) struct FailureReason(OnceLock<String>);

impl FailureReason {
    /// Why the core has failed or accepts nothing more. `None` while it runs, and after a regular stop.
    pub(crate) fn get(&self, control: &RaftControl) -> Option<&str> {
        if control.divergence.is_detected() {
            return Some(divergence::REASON);
        }
        if control.missed_tombstones.is_detected() {
            return Some(missed_tombstones::REASON);
        }

        if !control.core.exited().is_cancelled() {
            return None;
        }
        if let Some(known) = self.0.get() {
            return Some(known);
        }

        let running = control.core.raft().metrics().borrow_watched().running_state.clone();
        let reason = match running {
            Err(Fatal::Stopped) if control.core.stopping().is_cancelled() => return None,
            // A core whose apply task has panicked reports a regular stop.
            Ok(()) | Err(Fatal::Stopped) => {
                "the Raft core panicked or could not apply an entry: see the preceding log lines".to_owned()
            }
            Err(fatal) => fatal.to_string(),
        };
        Some(self.0.get_or_init(|| reason))
    }

    /// Waits until the core has failed and returns the reason. Never returns after a regular stop. Cancel safe.
    pub(crate) async fn wait(&self, control: &RaftControl) -> &str {
        control.core.exited().cancelled().await;

        let mut metrics = control.core.raft().metrics();
        let published = async {
            while metrics.borrow_watched().running_state.is_ok() {
                if metrics.changed().await.is_err() {
                    return;
                }
            }
        };
        let _ = tokio::time::timeout(REASON_TIMEOUT, published).await;

        match self.get(control) {
            Some(reason) => reason,
            None => std::future::pending().await,
        }
    }
}

/// Makes the other voters elect at once if `node`, whose core has failed, was the leader. The voters watch only the
/// leader's node, which is alive, so the group would wait for its own slow timers or stay asleep. The voters ignore the
/// message if the leader has changed.
pub(crate) fn resign(core: &CoreHandle, group: GroupId, node: NodeId, links: &Links) {
    let vote = core.vote();
    if !vote.is_committed() || *vote.leader_id().node_id() != node.get() {
        return;
    }

    let (voters, _) = core.members();
    for voter in voters.into_iter().filter(|voter| *voter != node) {
        links.get(voter, Lane::Control).notify(group, 0, Body::TransferLeader(workarounds::resignation(&vote, node)));
    }
}
