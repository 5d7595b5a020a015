//! What openraft's core gets wrong when it is asked at the wrong moment, and is not asked then: docs/decisions/0024. The
//! disk is driven by hand, so each moment lasts as long as a test wants.

use std::{collections::BTreeSet, pin::pin, time::Duration};

use busbar_machine::partition::PartitionMachine;
use busbar_proto::{LogPosition, NodeId};
use busbar_storage::Threading;
use futures::{FutureExt as _, poll};
use openraft::raft::AppendEntriesRequest;
use tokio::{task::yield_now, time::timeout};

use super::{
    Group,
    adapter::{checkpoint::Checkpoint, convert::log_id},
    ending_tests::{NODE, World, blank, follow, leads},
    types::{LogId, RaftVote, StoredMembership, TypeConfig},
};

const LIMIT: Duration = Duration::from_secs(20);

/// With a disk that works meanwhile.
async fn driven<T>(world: &World, future: impl Future<Output = T>) -> T {
    let mut future = pin!(timeout(LIMIT, future));
    loop {
        if let Some(done) = future.as_mut().now_or_never() {
            return done.expect("it ends in time");
        }
        world.engine.drive();
        yield_now().await;
    }
}

async fn until(is_so: impl Fn() -> bool) {
    while !is_so() {
        yield_now().await;
    }
}

fn heartbeat(vote: RaftVote, behind: LogId) -> AppendEntriesRequest<TypeConfig> {
    AppendEntriesRequest { vote, prev_log_id: Some(behind), entries: Vec::new(), leader_commit: None }
}

fn checkpoint(at: LogId) -> Checkpoint {
    Checkpoint { at, membership: StoredMembership::default(), state: PartitionMachine::new().encode(), installed: true }
}

/// It has entries up to 10 of the leader of that vote, and knows of those up to 5 that they are committed.
async fn follower() -> (World, Group<PartitionMachine>, RaftVote) {
    let (world, vote) = (World::new(Threading::Manual), RaftVote::new_committed(1, 2));
    let group = world.start().await;
    driven(&world, follow(&group)).await;
    let entries = (6..=10).map(|index| blank(1, index)).collect();
    let more = group.raft.append_entries(AppendEntriesRequest { entries, ..heartbeat(vote, log_id(1, 5)) });
    assert!(driven(&world, more).await.unwrap().is_success());
    (world, group, vote)
}

#[tokio::test]
async fn a_leader_changes_no_members_before_an_entry_of_its_term_is_committed() {
    let world = World::new(Threading::Manual);
    let group = world.start().await;
    driven(&world, group.initialize([NODE])).await.unwrap();
    driven(&world, until(|| group.may_change_members())).await;
    let (before, members) = (world.log().state().last, group.members_entry());
    // Elected once more, and the first entry of that term is not on the disk.
    driven(&world, group.pulse.step_down()).await;
    driven(&world, until(|| world.log().state().last > before)).await;
    leads(&group).await;

    let other = NodeId::new(2);
    let changes = [
        group.set_voters(BTreeSet::from([NODE])).boxed(),
        group.add_learner(other).boxed(),
        group.remove_learners(BTreeSet::from([other])).boxed(),
    ];
    for change in changes {
        let answer = timeout(LIMIT, change).await;
        assert_eq!(group.members_entry(), members);
        assert!(answer.unwrap().is_err() && !group.may_change_members());
    }
    driven(&world, until(|| group.may_change_members())).await;
    driven(&world, group.add_learner(other)).await.unwrap();
    world.end(group).await;
}

/// Else its log would be opened again while the old core still writes to it.
#[tokio::test]
async fn a_stop_that_is_given_up_and_tried_again_waits_for_the_core() {
    let (world, group, _) = follower().await;
    drop(poll!(pin!(group.raft.append_entries(heartbeat(RaftVote::new_committed(2, 3), log_id(1, 10))))));
    until(|| world.log().read_vote().is_some_and(|vote| vote.term == 2)).await;
    for patience in [Duration::from_millis(10), super::handle::APPLYING_MAX * 2] {
        assert!(timeout(patience, group.stop()).await.is_err(), "the core waits for its vote to be stored");
    }
    driven(&world, group.stop()).await;
    assert!(group.raft.is_initialized().await.is_err(), "and no panic");
    world.end(group).await;
}

#[tokio::test]
async fn a_follower_applies_what_it_has_behind_a_checkpoint() {
    let (world, group, vote) = follower().await;
    assert_eq!(driven(&world, group.pulse.install(vote, checkpoint(log_id(1, 7)))).await, Ok(vote));
    let commit = AppendEntriesRequest { leader_commit: Some(log_id(1, 10)), ..heartbeat(vote, log_id(1, 10)) };
    driven(&world, group.raft.append_entries(commit)).await.unwrap();
    driven(&world, until(|| group.progress().applied == Some(LogPosition::new(1, 10)))).await;
    world.end(group).await;
}
