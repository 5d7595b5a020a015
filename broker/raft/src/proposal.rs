//! The outcome of a proposal, as the proposer sees it.

use busbar_proto::{LogPosition, NodeId};
use openraft::{
    errors::{ClientWriteError, ForwardReason},
    raft::ClientWriteResult,
};
use tokio::sync::oneshot;

use super::{adapter::convert, machine::Applied, types::TypeConfig};

/// Why a proposal has no result.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum ProposeError {
    /// Certainly not stored: this node is not the leader, or not in the requested term.
    #[error("this node is not the leader")]
    NotLeader {
        /// The leader, if known.
        leader: Option<NodeId>,
    },
    /// Certainly not stored: this node is the leader, but no quorum has confirmed that recently.
    #[error("the leader has no recent response from a quorum")]
    NoQuorum,
    /// Leadership was lost while the proposal was in flight. It may or may not be stored.
    #[error("leadership was lost before the outcome was known")]
    Unknown,
    /// The group has stopped.
    #[error("the group has stopped: {0}")]
    Stopped(String),
}

/// A queued proposal.
pub struct Proposed(pub(super) oneshot::Receiver<ClientWriteResult<TypeConfig>>);

impl Proposed {
    /// Waits until the proposal is applied on this node or has failed. Cancel safe.
    pub async fn outcome(&mut self) -> Result<(LogPosition, Applied), ProposeError> {
        match (&mut self.0).await {
            Ok(Ok(done)) => Ok((convert::log_position(&done.log_id), done.data)),
            Ok(Err(error)) => Err(propose_error(&error)),
            Err(_) => Err(ProposeError::Unknown),
        }
    }
}

fn propose_error(error: &ClientWriteError<TypeConfig>) -> ProposeError {
    match error {
        ClientWriteError::ForwardToLeader(forward) if forward.reason == ForwardReason::LeaseExpired => {
            ProposeError::NoQuorum
        }
        ClientWriteError::ForwardToLeader(forward) => {
            ProposeError::NotLeader { leader: forward.leader_id.map(NodeId::new) }
        }
        ClientWriteError::PreconditionFailed(_) => ProposeError::NotLeader { leader: None },
        ClientWriteError::LogEntryDiscarded(_) | ClientWriteError::ChangeMembershipError(_) => ProposeError::Unknown,
    }
}

#[cfg(test)]
mod tests {
    use openraft::errors::ForwardToLeader;

    use super::*;

    /// In openraft, a leader that was just elected or woken refuses writes until a quorum has responded. There is no
    /// other leader then, so the client must retry on the same node.
    #[test]
    fn a_leader_without_its_lease_is_still_the_leader() {
        let forward = |reason| {
            ClientWriteError::ForwardToLeader(ForwardToLeader { leader_id: Some(2), leader_node: None, reason })
        };
        assert_eq!(propose_error(&forward(ForwardReason::LeaseExpired)), ProposeError::NoQuorum);
        assert_eq!(
            propose_error(&forward(ForwardReason::NotLeader)),
            ProposeError::NotLeader { leader: Some(NodeId::new(2)) }
        );
    }
}
