//! Tests what Busbar needs of openraft's core at delicate moments (docs/internals/decisions/0024). An upgrade must pass
//! them. The tests drive the disk manually, so they control how long each moment lasts.

use std::{collections::BTreeSet, pin::pin, time::Duration};

use busbar_machine::partition::SetMachine;
use busbar_proto::{LogPosition, NodeId};
use busbar_storage::Threading;
use futures::{FutureExt as _, poll};
use openraft::raft::AppendEntriesRequest;
use tokio::{task::yield_now, time::timeout};

use super::fixture::{Fixture, NODE, TIMEOUT, blank, follow, wait_for_leadership};
use crate::{
    Group,
    adapter::{checkpoint::Checkpoint, convert::log_id},
    handle::APPLY_TIMEOUT,
    types::{LogId, RaftVote, StoredMembership, TypeConfig},
    workarounds,
};

/// Awaits `future` while driving the disk.
async fn driven<T>(fixture: &Fixture, future: impl Future<Output = T>) -> T {
    let mut future = pin!(timeout(TIMEOUT, future));
    loop {
        if let Some(done) = future.as_mut().now_or_never() {
            return done.expect("the future completes in time");
        }
        fixture.engine.drive();
        yield_now().await;
    }
}

async fn until(condition: impl Fn() -> bool) {
    while !condition() {
        yield_now().await;
    }
}

fn heartbeat(vote: RaftVote, previous: LogId) -> AppendEntriesRequest<TypeConfig> {
    AppendEntriesRequest { vote, prev_log_id: Some(previous), entries: Vec::new(), leader_commit: None }
}

fn checkpoint(at: LogId) -> Checkpoint {
    Checkpoint { at, membership: StoredMembership::default(), state: SetMachine::new().encode(), installed: true }
}

/// A follower that has entries up to 10 from the leader of the returned vote, and knows that those up to 5 are
/// committed.
async fn follower() -> (Fixture, Group<SetMachine>, RaftVote) {
    let fixture = Fixture::new(Threading::Manual);
    let vote = RaftVote::new_committed(1, 2);
    let group = fixture.start().await;
    driven(&fixture, follow(&group)).await;
    let entries = (6..=10).map(|index| blank(1, index)).collect();
    let more = group.raft.append_entries(AppendEntriesRequest { entries, ..heartbeat(vote, log_id(1, 5)) });
    assert!(driven(&fixture, more).await.unwrap().is_ok());
    (fixture, group, vote)
}

#[tokio::test]
async fn a_leader_changes_no_members_before_an_entry_of_its_term_is_committed() {
    let fixture = Fixture::new(Threading::Manual);
    let group = fixture.start().await;
    driven(&fixture, group.initialize([NODE])).await.unwrap();
    driven(&fixture, until(|| group.may_change_members())).await;
    let before = fixture.log().state().last;
    let members = group.members_entry();
    // The node is elected again, and the first entry of the new term is not on the disk yet.
    driven(&fixture, workarounds::step_down(&group.control.core)).await;
    driven(&fixture, until(|| fixture.log().state().last > before)).await;
    wait_for_leadership(&group).await;

    let other = NodeId::new(2);
    let changes = [
        group.set_voters(BTreeSet::from([NODE])).boxed(),
        group.add_learner(other).boxed(),
        group.remove_learners(BTreeSet::from([other])).boxed(),
    ];
    for change in changes {
        let result = timeout(TIMEOUT, change).await;
        assert_eq!(group.members_entry(), members);
        assert!(result.unwrap().is_err());
        assert!(!group.may_change_members());
    }
    driven(&fixture, until(|| group.may_change_members())).await;
    driven(&fixture, group.add_learner(other)).await.unwrap();
    fixture.shut_down(group).await;
}

/// Otherwise the log would be reopened while the old core still writes to it.
#[tokio::test]
async fn a_cancelled_and_retried_stop_waits_for_the_core() {
    let (fixture, group, _) = follower().await;
    drop(poll!(pin!(group.raft.append_entries(heartbeat(RaftVote::new_committed(2, 3), log_id(1, 10))))));
    until(|| fixture.log().read_vote().is_some_and(|vote| vote.term == 2)).await;
    for limit in [Duration::from_millis(10), APPLY_TIMEOUT * 2] {
        assert!(timeout(limit, group.stop()).await.is_err(), "the core waits for its vote to be stored");
    }
    driven(&fixture, group.stop()).await;
    assert!(group.raft.is_initialized().await.is_err(), "a later call fails without a panic");
    fixture.shut_down(group).await;
}

#[tokio::test]
async fn a_follower_applies_its_entries_after_an_installed_checkpoint() {
    let (fixture, group, vote) = follower().await;
    assert_eq!(driven(&fixture, group.control.install_checkpoint(vote, checkpoint(log_id(1, 7)))).await, Ok(vote));
    let commit = AppendEntriesRequest { leader_commit: Some(log_id(1, 10)), ..heartbeat(vote, log_id(1, 10)) };
    assert!(driven(&fixture, group.raft.append_entries(commit)).await.unwrap().is_ok());
    driven(&fixture, until(|| group.progress().applied == Some(LogPosition::new(1, 10)))).await;
    fixture.shut_down(group).await;
}

/// A deposed leader that learns of a higher vote for itself would keep leading.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_vote_with_which_a_replica_steps_down_is_for_no_member() {
    let fixture = Fixture::new(Threading::Threads);
    let group = fixture.start().await;
    follow(&group).await;
    while fixture.log().read_vote().unwrap().term == 1 {
        workarounds::step_down(&group.control.core).await;
    }
    let candidate = NodeId::new(fixture.log().read_vote().unwrap().node);
    assert!(!group.members().0.contains(&candidate), "node {candidate}");
    fixture.shut_down(group).await;
}
