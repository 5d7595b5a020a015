//! A leader's checkpoint on its way into a follower's core. openraft takes one for the end of the log; owns what is done where
//! it is not. What a checkpoint does to the state is for [`super::state_machine`].

use openraft::raft::AppendEntriesRequest;

use super::checkpoint::Checkpoint;
use crate::raft::{
    pulse::Pulse,
    types::{RaftVote, Snapshot, SnapshotMeta},
};

impl Pulse {
    /// Takes a checkpoint from the leader of `vote`; the vote that counts here afterwards.
    pub(crate) async fn install(&self, vote: RaftVote, row: Checkpoint) -> Result<RaftVote, String> {
        let at = row.at;
        if self.is_overruled_by(&at) {
            return Err("the group is stopping on this node".to_owned());
        }
        // The leader has not heard that its entries came. The core would take those behind the checkpoint for not written, and
        // apply none until there is another. A checkpoint of what it knows as committed it leaves alone.
        let has_more = self.raft().with_raft_state(move |state| {
            state.log_ids.get(at.index()) == Some(at) && state.log_ids.last() > Some(&at)
        });
        if has_more.await.map_err(|fatal| fatal.to_string())? {
            // If it leads no more, the answer to its checkpoint says so.
            let heartbeat =
                AppendEntriesRequest { vote, prev_log_id: Some(at), entries: Vec::new(), leader_commit: Some(at) };
            self.raft().append_entries(heartbeat).await.map_err(|error| error.to_string())?;
        }
        let meta = SnapshotMeta { last_log_id: Some(at), last_membership: row.membership };
        let answer = self.raft().install_full_snapshot(vote, Snapshot { meta, snapshot: row.state }).await;
        answer.map(|answer| answer.vote).map_err(|fatal| fatal.to_string())
    }
}
