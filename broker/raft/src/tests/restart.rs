//! Tests groups that are restarted in the same process, after a failure of the core or a divergence. The log engine
//! keeps running, and earlier writes must survive.

use std::time::Duration;

use busbar_proto::{GroupId, LogIndex};
use busbar_storage::{Entry, Position, Threading, Vote};
use bytes::Bytes;
use openraft::raft::AppendEntriesRequest;

use super::fixture::{Fixture, NODE, TIMEOUT, blank, follow, proposal, send_append, wait_for_leadership};
use crate::{
    ProposeError,
    adapter::convert,
    recovery::rebuild::StoredGroup,
    types::{LogId, RaftVote, TypeConfig},
};

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_failed_core_is_no_leader_and_its_group_continues_after_a_restart() {
    let fixture = Fixture::new(Threading::Threads);
    let group = fixture.start().await;
    group.initialize([NODE]).await.unwrap();
    wait_for_leadership(&group).await;
    group.propose(proposal()).await.unwrap();
    assert_eq!(group.failure(), None);
    let last = group.progress().last;

    fixture.store.fail_once();
    assert!(!group.reads_checkpoint().await);
    while group.failure().is_none() {
        tokio::task::yield_now().await;
    }
    let leadership = group.leadership();
    assert!(!leadership.is_self, "{leadership:?}");
    assert!(leadership.leader.is_none(), "{leadership:?}");
    assert!(group.control.sleep.idle_state().is_none(), "a failed leader must not put its followers to sleep");
    assert!(matches!(group.propose(proposal()).await, Err(ProposeError::Stopped(_))));
    group.stop().await;
    assert!(group.failure().is_some(), "a later stop keeps the failure");

    let group = fixture.start().await;
    wait_for_leadership(&group).await;
    assert!(group.progress().last >= last, "nothing is lost");
    group.propose(proposal()).await.unwrap();
    group.stop().await;
    assert_eq!(group.failure(), None, "a regular stop is not a failure");
    fixture.shut_down(group).await;
}

/// With one thread, the core's task runs only if the start waits for it.
#[tokio::test]
async fn a_started_group_shows_its_stored_voters_vote_and_log_at_once() {
    let fixture = Fixture::new(Threading::Threads);
    let group = fixture.start().await;
    follow(&group).await;
    let stored = (group.members(), group.control.core.vote(), group.progress().last);
    group.stop().await;

    let group = fixture.start().await;
    assert_eq!((group.members(), group.control.core.vote(), group.progress().last), stored);
    fixture.shut_down(group).await;
}

/// The replica has voted for another initial node, which failed before it sent the group's first entry.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_replica_that_voted_for_a_failed_initializer_initializes_the_group() {
    let fixture = Fixture::new(Threading::Threads);
    let stored = StoredGroup { id: GroupId::new(7), log: fixture.log(), store: fixture.store.clone() };
    stored.write_initial_entry(&[NODE]).unwrap();
    assert_eq!(fixture.log().state().last, None, "without a vote, openraft initializes the group");
    fixture.log().save_vote(Vote { term: 1, node: 2, committed: false }, Box::new(drop)).unwrap();
    let group = fixture.start().await;
    group.initialize([NODE]).await.unwrap();
    assert_eq!(group.members_entry(), None, "with a vote, openraft does not initialize the group");
    group.stop().await;
    for _ in 0..2 {
        stored.write_initial_entry(&[NODE]).unwrap();
        assert_eq!(fixture.log().state().last, Some(Position { term: 0, index: 0 }));
    }
    let group = fixture.start().await;
    wait_for_leadership(&group).await;
    fixture.shut_down(group).await;
}

/// Otherwise openraft would acknowledge entries that are not durable.
#[tokio::test(start_paused = true)]
async fn a_group_starts_only_when_all_of_its_log_is_durable() {
    let fixture = Fixture::new(Threading::Manual);
    let entry = Entry { term: 1, index: 0, kind: 0, mark: 0, time_ms: 0, head_len: 0, payload: Bytes::new() };
    fixture.log().save_vote(Vote { term: 1, node: 2, committed: true }, Box::new(drop)).unwrap();
    fixture.log().append(vec![entry], Box::new(drop)).unwrap();
    let group = {
        let start = fixture.start();
        tokio::pin!(start);
        let started = tokio::time::timeout(Duration::from_millis(100), &mut start).await;
        assert!(started.is_err(), "the entry is in memory only");
        fixture.engine.drive();
        start.await
    };
    assert_eq!(fixture.log().durable_index(), Some(0));
    fixture.shut_down(group).await;
}

/// An append from a new leader, which the two other replicas elected after they lost entries 3 to 5.
fn append_from_new_leader(leader_commit: LogId) -> AppendEntriesRequest<TypeConfig> {
    AppendEntriesRequest {
        vote: RaftVote::new_committed(2, 3),
        prev_log_id: Some(convert::log_id(1, 2)),
        entries: vec![blank(2, 3), blank(2, 4)],
        leader_commit: Some(leader_commit),
    }
}

/// Segments are never truncated, so the replica has the old entries after every restart.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_replica_with_divergent_segments_is_rebuilt_once_the_leader_has_committed() {
    let fixture = Fixture::lazy();
    let group = fixture.start().await;
    follow(&group).await;
    // This is the state after the entries have moved into a segment.
    fixture.log().save_committed(Some(Position { term: 1, index: 5 }));
    assert_eq!(send_append(&group, append_from_new_leader(convert::log_id(1, 2))).await, None);
    assert!(group.failure().is_some(), "it may be the only replica with the later entries");
    assert!(!group.needs_rebuild(), "it may be the only replica with the later entries");
    group.stop().await;

    let group = fixture.start().await;
    assert_eq!(send_append(&group, append_from_new_leader(convert::log_id(2, 3))).await, None);
    assert!(group.failure().is_some());
    assert!(group.needs_rebuild());
    fixture.shut_down(group).await;
}

/// openraft assumes that committed entries are the same on all replicas. It would keep the old entries and acknowledge
/// new ones that it does not have.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_surviving_replica_discards_entries_that_a_quorum_has_lost() {
    let fixture = Fixture::lazy();
    let group = fixture.start().await;
    follow(&group).await;
    group.checkpoint().await;
    while group.checkpoint_from(LogIndex::new(5)).unwrap().is_none() {
        tokio::task::yield_now().await;
    }

    let new = || append_from_new_leader(convert::log_id(1, 2));
    assert_eq!(send_append(&group, new()).await, None);
    assert!(group.failure().is_some(), "the group must be restarted");
    group.stop().await;

    let group = fixture.start().await;
    assert_eq!(send_append(&group, new()).await, Some(Position { term: 2, index: 4 }));
    assert_eq!(fixture.log().state().last, Some(Position { term: 2, index: 4 }));
    assert_eq!(fixture.log().term_of(3).await.unwrap(), 2);

    // An earlier leader that was cut off also has different entries there, but its log is the wrong one.
    let commit = AppendEntriesRequest::<TypeConfig> {
        vote: RaftVote::new_committed(2, 3),
        prev_log_id: Some(convert::log_id(2, 4)),
        entries: Vec::new(),
        leader_commit: Some(convert::log_id(2, 4)),
    };
    assert_eq!(send_append(&group, commit).await, Some(Position { term: 2, index: 4 }));
    while group.progress().applied.is_none_or(|at| at.index < LogIndex::new(4)) {
        tokio::task::yield_now().await;
    }
    let late = AppendEntriesRequest::<TypeConfig> {
        vote: RaftVote::new_committed(1, 2),
        prev_log_id: Some(convert::log_id(1, 2)),
        entries: vec![blank(1, 3), blank(1, 4)],
        leader_commit: None,
    };
    assert_eq!(send_append(&group, late).await, None);
    assert_eq!(group.failure(), None);
    fixture.shut_down(group).await;
}

/// openraft reports this as a regular stop, after which nothing would restart the replica.
#[tokio::test]
async fn a_panic_of_the_apply_task_is_a_failure() {
    let fixture = Fixture::new(Threading::Threads);
    let group = fixture.start().await;
    group.initialize([NODE]).await.unwrap();
    wait_for_leadership(&group).await;
    group.propose(proposal()).await.unwrap();
    group.raft.external_state_machine_request(|_| panic!("as planned")).await.unwrap();
    assert!(group.propose(proposal()).await.is_err());
    let failure = tokio::time::timeout(TIMEOUT, group.wait_failed()).await;
    assert!(failure.is_ok_and(|reason| reason.contains("panicked")));
    fixture.shut_down(group).await;
}
