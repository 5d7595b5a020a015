//! Tests leader transfers, suspected leaders and replica tombstones on a real core. In openraft, a leader that has
//! named a transfer target does not write or campaign for seconds, and a revoked lease is never renewed.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
    time::Duration,
};

use busbar_env::{Clock, SystemClock, Tasks, Tcp, state::MemoryState};
use busbar_machine::partition::SetMachine;
use busbar_peer::{self as wire, frame::Body};
use busbar_proto::{GroupId, NodeId, Term};
use busbar_storage::{GroupLog, LogEngine, LogOptions, OpenError, Position, Vote, vfs::real::RealVfs};
use futures::FutureExt as _;
use openraft::{EntryPayload, Membership, entry::RaftEntry as _, impls::EmptyNode, raft::AppendEntriesRequest};
use tempfile::TempDir;

use super::fixture::{NODE, proposal};
use crate::{
    Group, GroupOptions, RaftTiming, Registry,
    adapter::convert,
    failover::{
        election::{Failover, FailoverOptions},
        liveness::Liveness,
    },
    network::{
        AddressBook, Identity, Links,
        server::{PeerWatch, vote},
    },
    types::{RaftEntry, RaftVote, TypeConfig},
};

/// The leader when this node is a follower. It exists only as the messages that the tests send in its name.
const LEADER: NodeId = NodeId::new(2);
const HEARTBEAT_INTERVAL: Duration = Duration::from_millis(20);
/// Long enough for a stall, and shorter than the group's own timers.
const LIMIT: Duration = Duration::from_secs(40);
const LOG: busbar_storage::GroupId = busbar_storage::GroupId(7);

fn leader_vote() -> RaftVote {
    RaftVote::new_committed(1, LEADER.get())
}

/// The first entry of a group with these voters.
fn membership_entry<const COUNT: usize>(voters: [u64; COUNT]) -> RaftEntry {
    let nodes: BTreeMap<u64, EmptyNode> = voters.map(|id| (id, EmptyNode {})).into();
    let membership = Membership::new(vec![BTreeSet::from(voters)], nodes).unwrap();
    RaftEntry::new(convert::log_id(1, 0), EntryPayload::Membership(membership.into()))
}

async fn start_group(log: GroupLog, links: Arc<Links>, registry: Arc<Registry>, tasks: &Tasks) -> Group<SetMachine> {
    let options = GroupOptions {
        id: GroupId::new(7),
        node: NODE,
        log,
        store: Arc::new(MemoryState::default()),
        links,
        registry,
        // The group's own timers never fire during a test.
        timing: RaftTiming { heartbeat_ms: 10_000, election_min_ms: 60_000, election_max_ms: 90_000 },
        tasks: tasks.child(),
        lazy: false,
    };
    Group::start(options, SetMachine::new()).await.unwrap()
}

/// A node with one group.
struct Fixture {
    _dir: TempDir,
    engine: LogEngine,
    tasks: Tasks,
    watch: PeerWatch,
    group: Group<SetMachine>,
}

impl Fixture {
    async fn new() -> (Self, Failover) {
        Self::with(|_| ()).await
    }

    /// A node whose earlier log was removed, with this last entry and this vote.
    async fn with_tombstone(last: Position, vote: Option<Vote>) -> Self {
        let leave = |engine: &LogEngine| {
            let log = engine.group(LOG).unwrap();
            log.purge(last);
            vote.into_iter().for_each(|vote| log.save_vote(vote, Box::new(drop)).unwrap());
            engine.leave_group(LOG).unwrap();
        };
        Self::with(leave).await.0
    }

    async fn with(before: impl FnOnce(&LogEngine)) -> (Self, Failover) {
        let dir = tempfile::tempdir().unwrap();
        let options = LogOptions { file_bytes: 1 << 20, ..LogOptions::default() };
        let (engine, _) = LogEngine::open(Arc::new(RealVfs::default()), dir.path(), options).unwrap();
        before(&engine);
        let log = loop {
            match engine.group(LOG) {
                Err(OpenError::Removed(_)) => tokio::task::yield_now().await, // its files are not gone yet
                log => break log.unwrap(),
            }
        };
        let tasks = Tasks::new();
        let registry = Arc::new(Registry::default());
        let clock: Arc<dyn Clock> = Arc::new(SystemClock);
        let identity = Arc::new(Identity::new("test".into(), String::new(), NODE));
        let addresses = Arc::new(AddressBook::default());
        let links = Arc::new(Links::new(identity, addresses, Arc::new(Tcp), tasks.child(), Duration::from_secs(1)));
        // The tests revoke leases themselves, and a stall must not make the leader a suspect.
        let liveness = Arc::new(Liveness::new(Duration::from_secs(3_600), clock.now()));
        let (failover, events) = Failover::new(FailoverOptions {
            node: NODE,
            registry: registry.clone(),
            liveness: liveness.clone(),
            links: links.clone(),
            clock: clock.clone(),
            heartbeat_interval: HEARTBEAT_INTERVAL,
        });
        let group = start_group(log, links.clone(), registry, &tasks).await;
        (Self { _dir: dir, engine, tasks, watch: PeerWatch { liveness, events, links, clock }, group }, failover)
    }

    /// Delivers entries or a heartbeat from the leader. Returns whether this node accepts them.
    async fn receive_append(&self, entries: Vec<RaftEntry>) -> bool {
        self.record_leader_message();
        let prev_log_id = entries.is_empty().then(|| convert::log_id(1, 0));
        let request =
            AppendEntriesRequest::<TypeConfig> { vote: leader_vote(), prev_log_id, entries, leader_commit: None };
        self.group.raft.append_entries(request).await.unwrap().is_ok()
    }

    fn record_leader_message(&self) {
        self.watch.liveness.record_message(LEADER, self.watch.clock.now());
    }

    /// Makes this node a follower of `LEADER` in a group of three.
    async fn follow(&self) {
        let mut leadership = self.group.watch_leadership();
        self.receive_append(vec![membership_entry([1, 2, 3])]).await;
        while self.group.control.core.vote() != leader_vote() {
            assert!(leadership.changed().await);
        }
    }

    /// Whether this node grants a pre-vote to the third node.
    async fn grants_pre_vote(&self) -> bool {
        self.record_leader_message();
        self.grants_pre_vote_for(wire::LogId { term: 1, index: 0 }).await
    }

    /// Whether this node grants a pre-vote to the third node if that node's log ends at `last`.
    async fn grants_pre_vote_for(&self, last: wire::LogId) -> bool {
        let wanted = Some(wire::RaftVote { term: 9, node: 3, committed: false });
        self.grants(wire::Vote { vote: wanted, last: Some(last), pre_vote: true, ..wire::Vote::default() }).await
    }

    async fn grants(&self, message: wire::Vote) -> bool {
        match vote(self.group.id(), &self.group.control, &self.watch, message).await {
            Ok(Body::VoteReply(reply)) => reply.granted,
            other => panic!("{other:?}"),
        }
    }

    async fn restart(&mut self) {
        self.group.stop().await;
        let log = self.engine.group(LOG).unwrap();
        self.group = start_group(log, self.watch.links.clone(), Arc::default(), &self.tasks).await;
    }

    async fn shut_down(self) {
        self.group.stop().await;
        self.tasks.shutdown(Duration::from_secs(5)).await;
        self.engine.close();
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_leader_is_reelected_if_its_transfer_target_never_takes_over() {
    let (fixture, failover) = Fixture::new().await;
    let group = &fixture.group;
    group.initialize([NODE]).await.unwrap();
    let mut leadership = group.watch_leadership();
    while !leadership.current().is_self {
        assert!(leadership.changed().await);
    }
    group.propose(proposal()).await.unwrap();
    let before = leadership.current().term;

    group.transfer_leader(NodeId::new(2)).await.unwrap();
    assert!(group.propose(proposal()).await.is_err(), "the leader has started a transfer");
    // Only now, or it could end the transfer before that proposal.
    fixture.tasks.spawn("failover", failover.run());
    let again = async {
        while !leadership.current().is_self || leadership.current().term == before {
            assert!(leadership.changed().await);
        }
    };
    tokio::time::timeout(LIMIT, again).await.expect("the node is elected again");
    group.propose(proposal()).await.expect("the node accepts proposals again");
    fixture.shut_down().await;
}

/// A leader that returns leadership to the preferred node retries every 300 ms, and nothing can be written meanwhile.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn repeated_transfers_do_not_delay_the_other_candidates() {
    let (fixture, failover) = Fixture::new().await;
    fixture.tasks.spawn("failover", failover.run());
    fixture.follow().await;
    let mut leadership = fixture.group.watch_leadership();
    let campaigns = async {
        while leadership.current().term == Term::new(1) {
            assert!(leadership.changed().await);
        }
    };
    let repeats_transfer = async {
        for _ in 0..100 {
            fixture.record_leader_message();
            fixture.watch.events.transfer_started(fixture.group.id(), leader_vote());
            tokio::time::sleep(HEARTBEAT_INTERVAL * 5).await;
        }
    };
    tokio::select! {
        () = campaigns => {}
        () = repeats_transfer => panic!("the node did not campaign"),
    }
    fixture.shut_down().await;
}

/// Otherwise, after a node was slow once, the voters of its groups would elect any candidate.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_suspected_leader_that_returns_is_not_deposed_by_one_voter() {
    let (fixture, _) = Fixture::new().await;
    fixture.follow().await;
    assert!(!fixture.grants_pre_vote().await, "the leader is alive");
    fixture.group.control.lease.revoke_on_suspicion(leader_vote()).await;
    assert!(fixture.grants_pre_vote().await, "the leader is suspected");
    fixture.receive_append(Vec::new()).await;
    assert!(!fixture.grants_pre_vote().await, "the leader has returned");
    // This does not hold once the leader itself has given up leadership.
    fixture.group.control.lease.make_revocation_final();
    assert!(fixture.grants_pre_vote().await);
    fixture.shut_down().await;
}

/// A leader steps down when it learns that it was restored. Its group must not wait for the end of its lease.
#[tokio::test]
async fn a_lease_does_not_hold_back_its_own_leader_after_it_has_stepped_down() {
    let (fixture, _) = Fixture::new().await;
    fixture.follow().await;
    for (case, term, node, want) in [
        ("another candidate", 3, 3, false),
        ("a delayed request from before the leader had won", 2, LEADER.get(), false),
        ("the leader has left its term", 3, LEADER.get(), true),
    ] {
        let message = wire::Vote {
            vote: Some(wire::RaftVote { term, node, committed: false }),
            last: Some(wire::LogId { term: 1, index: 0 }),
            pre_vote: true,
            ..wire::Vote::default()
        };
        assert_eq!(fixture.grants(message).await, want, "{case}");
    }
    fixture.shut_down().await;
}

/// A partition moves away and returns. A voter that was offline all that time lacks the later commits, and still counts
/// both nodes as voters. With this node's vote it would become a second leader.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_replica_refuses_candidates_behind_its_tombstone() {
    for has_voted in [false, true] {
        // With `has_voted`, the vote is for another candidate in the term of the request.
        let vote = Vote { term: if has_voted { 9 } else { 3 }, node: 2, committed: false };
        let fixture = Fixture::with_tombstone(Position { term: 2, index: 8 }, Some(vote)).await;
        assert!(fixture.group.has_replica_tombstone());
        for (term, index, has_all) in [(1, 20, false), (2, 7, false), (2, 8, true), (3, 1, true)] {
            let elects = fixture.grants_pre_vote_for(wire::LogId { term, index }).await;
            assert_eq!(elects, has_all && !has_voted, "a candidate with a log up to {term}/{index}, after {vote:?}");
        }
        fixture.shut_down().await;
    }
}

/// The entries from the leader start with an old membership in which this node is the only voter. It would elect
/// itself, accept records, and lose them to the real leader.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_replica_does_not_lead_before_its_log_reaches_its_tombstone() {
    let fixture = Fixture::with_tombstone(Position { term: 1, index: 2 }, None).await;
    let blank = |index| RaftEntry::new(convert::log_id(1, index), EntryPayload::Blank);
    assert!(fixture.receive_append(vec![membership_entry([1])]).await);
    for entries in [vec![membership_entry([1]), blank(1)], vec![membership_entry([1]), blank(1), blank(2)]] {
        fixture.group.control.lease.revoke_on_suspicion(leader_vote()).await;
        fixture.group.control.campaign().await;
        fixture.group.control.take_over_transfer(leader_vote()).await;
        fixture.group.control.vote_restriction.update_elections();
        assert!(fixture.receive_append(entries).await, "the replica must not have campaigned");
    }
    let leadership = fixture.group.watch_leadership();
    let elected = async {
        while !leadership.current().is_self {
            fixture.group.control.lease.revoke_on_suspicion(leader_vote()).await;
            fixture.group.control.campaign().await;
            tokio::time::sleep(HEARTBEAT_INTERVAL).await;
        }
    };
    tokio::time::timeout(LIMIT, elected).await.expect("the log has reached the tombstone");
    fixture.shut_down().await;
}

/// A sleeping group sends no heartbeats, so the lease has expired. Without the probe, a node that is cut off only from
/// the leader would be elected with its second request.
#[tokio::test]
async fn the_leader_of_a_sleeping_group_is_probed_before_another_is_elected() {
    let (fixture, _) = Fixture::new().await;
    fixture.follow().await;
    fixture.group.control.lease.revoke(leader_vote()).await;
    assert!(fixture.grants_pre_vote().await);

    // A stall must not use up the leader's time to respond.
    tokio::time::pause();
    fixture.group.control.sleep.fall_asleep(&convert::log_id(1, 0));
    for request in 0..3 {
        assert!(!fixture.grants_pre_vote().await, "request {request}");
    }
    tokio::time::resume();

    // The leader does not respond.
    let elects = async { while !fixture.grants_pre_vote().await {} };
    tokio::time::timeout(LIMIT, elects).await.expect("the probe times out");
    fixture.shut_down().await;
}

/// Otherwise no group would have a leader for seconds after a restart of the whole cluster.
#[tokio::test]
async fn a_restarted_follower_keeps_a_lease_only_for_a_leader_that_has_reached_it() {
    let (mut fixture, _) = Fixture::new().await;
    fixture.follow().await;
    fixture.restart().await;
    assert!(fixture.grants_pre_vote().await, "the leader has sent nothing since the restart");
    fixture.receive_append(Vec::new()).await;
    assert!(!fixture.grants_pre_vote().await, "the leader has returned");

    fixture.restart().await;
    fixture.receive_append(Vec::new()).await;
    assert!(!fixture.grants_pre_vote().await, "the leader was first");
    fixture.shut_down().await;
}

#[tokio::test]
async fn a_transfer_bypasses_only_the_lease_of_the_leader_that_started_it() {
    let earlier_leader = RaftVote::new_committed(0, LEADER.get());
    let cases = [
        ("no transfer", None, false),
        ("a transfer by this leader", Some(leader_vote()), true),
        ("a delayed transfer by an earlier leader", Some(earlier_leader), false),
    ];
    for (case, from, want) in cases {
        let (fixture, _) = Fixture::new().await;
        fixture.follow().await;
        let message = wire::Vote {
            vote: Some(wire::RaftVote { term: 2, node: 3, committed: false }),
            last: Some(wire::LogId { term: 1, index: 0 }),
            pre_vote: false,
            transfer_from: from.as_ref().map(convert::vote_to_wire),
        };
        assert_eq!(fixture.grants(message).await, want, "{case}");
        fixture.shut_down().await;
    }
}

/// Hibernation and the vote restriction both stop the election timer, and neither may start it for the other.
#[tokio::test]
async fn the_election_timer_runs_only_if_nothing_stops_it() {
    let fixture = Fixture::with_tombstone(Position { term: 1, index: 1 }, None).await;
    fixture.follow().await;
    let control = &fixture.group.control;
    let has_timer = || fixture.group.raft.runtime_config().is_elect_enabled();
    control.core.timers().set_needed(false);
    control.core.timers().set_needed(true);
    assert!(!has_timer(), "the log is behind the tombstone");

    let next = RaftEntry::new(convert::log_id(1, 1), EntryPayload::Blank);
    assert!(fixture.receive_append(vec![membership_entry([1, 2, 3]), next]).await);
    control.sleep.fall_asleep(&convert::log_id(1, 1));
    control.vote_restriction.update_elections();
    assert!(!control.vote_restriction.is_active(), "the replica sleeps");
    assert!(!has_timer(), "the replica sleeps");
    assert!(control.sleep.wake(), "an overdue timer would fire before the leader's next request");
    assert!(!has_timer(), "an overdue timer would fire before the leader's next request");
    control.core.timers().set_needed(true);
    assert!(has_timer());
    fixture.shut_down().await;
}

/// Otherwise each entry would wake all subscriptions and controllers of a follower.
#[tokio::test]
async fn a_request_from_the_same_leader_is_no_change_of_leadership() {
    let (fixture, _) = Fixture::new().await;
    fixture.follow().await;
    fixture.receive_append(Vec::new()).await;
    let mut leadership = fixture.group.watch_leadership();
    assert_eq!(leadership.changed().now_or_never(), Some(true), "a new watch reports the current state");
    for _ in 0..3 {
        fixture.receive_append(Vec::new()).await;
    }
    assert_eq!(leadership.changed().now_or_never(), None);
    fixture.shut_down().await;
    while leadership.changed().await {}
}
