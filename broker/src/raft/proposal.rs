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
    /// Certainly not stored: this node does not lead (in that term).
    #[error("this node does not lead")]
    NotLeader {
        /// Who does, if known.
        leader: Option<NodeId>,
    },
    /// Certainly not stored: it leads, but no majority has confirmed that lately.
    #[error("the leader has not heard from a majority lately")]
    NoQuorum,
    /// Leadership was lost on the way: it may or may not be stored.
    #[error("leadership was lost before the outcome was known")]
    Unknown,
    /// The group has stopped.
    #[error("the group has stopped: {0}")]
    Stopped(String),
}

/// A queued proposal.
pub struct Proposed(pub(super) oneshot::Receiver<ClientWriteResult<TypeConfig>>);

impl Proposed {
    /// Waits until it is applied here, or has failed. Cancel safe.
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

    /// OPENRAFT.md, chapter 5: a leader that has just been elected or woken refuses writes until a majority has answered.
    /// That is no other leader's fault: the client stays and tries again.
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
