//! A leader's checkpoint on its way into a follower's core. openraft takes one for the end of the log, with nothing else under
//! way; owns that this is so. What a checkpoint does to the state is for [`super::state_machine`].

use openraft::raft::AppendEntriesRequest;

use super::{
    checkpoint::Checkpoint,
    pulse::Pulse,
    types::{LogId, RaftVote, Snapshot, SnapshotMeta},
};

impl Pulse {
    /// Takes a checkpoint from the leader of `vote`; the vote that counts here afterwards.
    pub(crate) async fn install(&self, vote: RaftVote, row: Checkpoint) -> Result<RaftVote, String> {
        let at = row.at;
        // Answered once all that the core has is through. Were the checkpoint to wait behind any of it, the core would apply
        // entries meanwhile that it has forgotten already, and panic.
        self.tell_committed(vote, None).await?;
        if self.is_overruled_by(&at) {
            return Err("the group is stopping on this node".to_owned());
        }
        // The leader has not heard that its entries came. The core would take those behind the checkpoint for not written, and
        // apply none until there is another. A checkpoint of what it knows as committed it leaves alone.
        let has_more = self.raft().with_raft_state(move |state| {
            state.log_ids.get(at.index()) == Some(at) && state.log_ids.last() > Some(&at)
        });
        if has_more.await.map_err(|fatal| fatal.to_string())? {
            self.tell_committed(vote, Some(at)).await?;
        }
        let meta = SnapshotMeta { last_log_id: Some(at), last_membership: row.membership };
        let answer = self.raft().install_full_snapshot(vote, Snapshot { meta, snapshot: row.state }).await;
        answer.map(|answer| answer.vote).map_err(|fatal| fatal.to_string())
    }

    /// A heartbeat in that leader's name. If it leads no more, the answer to its checkpoint says so.
    async fn tell_committed(&self, vote: RaftVote, at: Option<LogId>) -> Result<(), String> {
        let request = AppendEntriesRequest { vote, prev_log_id: at, entries: Vec::new(), leader_commit: at };
        self.raft().append_entries(request).await.map(drop).map_err(|error| error.to_string())
    }
}
