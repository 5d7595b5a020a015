//! Leaders that gave their group away or were doubted, with a group's real core: openraft lets a leader that has named an
//! heir neither write nor stand, and does not give back a lease that was dropped.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
    time::Duration,
};

use busbar_machine::partition::{EntryHead, PartitionMachine};
use busbar_proto::{
    GroupId, NodeId, Offset, Term,
    peer::{self as wire, frame::Body},
};
use busbar_storage::{LogEngine, LogOptions, OpenError, Position, Vote, vfs::real::RealVfs};
use openraft::{EntryPayload, Membership, entry::RaftEntry as _, impls::EmptyNode, raft::AppendEntriesRequest};
use tempfile::TempDir;

use super::{
    Group, GroupOptions, Proposal, RaftTiming, Registry,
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
use crate::env::{Clock, SystemClock, Tasks, Tcp, state::MemoryState};

const NODE: NodeId = NodeId::new(1);
/// The leader where this node is none. There is only what the tests say in its name.
const LEADER: NodeId = NodeId::new(2);
const BEAT: Duration = Duration::from_millis(20);
const LOG: busbar_storage::GroupId = busbar_storage::GroupId(7);

fn proposal() -> Proposal {
    let payload = EntryHead::Trim { log_start: Offset::new(0) }.encode();
    Proposal { mark: 0, time_ms: 0, head_len: payload.len() as u32, payload }
}

fn reign() -> RaftVote {
    RaftVote::new_committed(1, LEADER.get())
}

/// The first entry of a group with these voters.
fn founding<const COUNT: usize>(voters: [u64; COUNT]) -> RaftEntry {
    let nodes: BTreeMap<u64, EmptyNode> = voters.map(|id| (id, EmptyNode {})).into();
    let membership = Membership::new(vec![BTreeSet::from(voters)], nodes).unwrap();
    RaftEntry::new(convert::log_id(1, 0), EntryPayload::Membership(membership))
}

/// A node with one group.
struct World {
    _folder: TempDir,
    engine: LogEngine,
    tasks: Tasks,
    watch: PeerWatch,
    group: Group<PartitionMachine>,
}

impl World {
    async fn new() -> (Self, Failover) {
        Self::with(|_| ()).await
    }

    /// Its log was removed before, with this entry at its end, and this vote.
    async fn pledged(last: Position, vote: Option<Vote>) -> Self {
        let leave = |engine: &LogEngine| {
            let log = engine.group(LOG).unwrap();
            log.purge(last);
            vote.into_iter().for_each(|vote| log.save_vote(vote, Box::new(drop)).unwrap());
            engine.leave_group(LOG).unwrap();
        };
        Self::with(leave).await.0
    }

    async fn with(before: impl FnOnce(&LogEngine)) -> (Self, Failover) {
        let folder = tempfile::tempdir().unwrap();
        let options = LogOptions { file_bytes: 1 << 20, ..LogOptions::default() };
        let (engine, _) = LogEngine::open(Arc::new(RealVfs::default()), folder.path(), options).unwrap();
        before(&engine);
        let log = loop {
            match engine.group(LOG) {
                Err(OpenError::Removed(_)) => tokio::task::yield_now().await, // its files are not gone yet
                log => break log.unwrap(),
            }
        };
        let (tasks, registry) = (Tasks::new(), Arc::new(Registry::default()));
        let clock: Arc<dyn Clock> = Arc::new(SystemClock);
        let identity = Arc::new(Identity::new("test".into(), String::new(), NODE));
        let addresses = Arc::new(AddressBook::default());
        let links = Arc::new(Links::new(identity, addresses, Arc::new(Tcp), tasks.child(), Duration::from_secs(1)));
        let liveness = Arc::new(Liveness::new(Duration::from_millis(400), clock.now()));
        let (succession, news) = Failover::new(FailoverOptions {
            node: NODE,
            registry: registry.clone(),
            liveness: liveness.clone(),
            links: links.clone(),
            clock: clock.clone(),
            beat: BEAT,
        });
        let options = GroupOptions {
            id: GroupId::new(7),
            node: NODE,
            log,
            store: Arc::new(MemoryState::default()),
            links: links.clone(),
            registry,
            // Its own timers are out of the game.
            timing: RaftTiming { heartbeat_ms: 10_000, election_min_ms: 60_000, election_max_ms: 90_000 },
            tasks: tasks.child(),
            lazy: false,
        };
        let group = Group::start(options, PartitionMachine::new()).await.unwrap();
        (Self { _folder: folder, engine, tasks, watch: PeerWatch { liveness, news, links, clock }, group }, succession)
    }

    /// The leader sends entries, or a heartbeat; whether this node takes them.
    async fn hear(&self, entries: Vec<RaftEntry>) -> bool {
        self.hear_of_leader();
        let prev_log_id = entries.is_empty().then(|| convert::log_id(1, 0));
        let request = AppendEntriesRequest::<TypeConfig> { vote: reign(), prev_log_id, entries, leader_commit: None };
        self.group.raft.append_entries(request).await.unwrap().is_success()
    }

    fn hear_of_leader(&self) {
        self.watch.liveness.heard(LEADER, self.watch.clock.now());
    }

    /// From now on the leader leads here, in a group of three.
    async fn follow(&self) {
        let mut leadership = self.group.watch_leadership();
        self.hear(vec![founding([1, 2, 3])]).await;
        while self.group.pulse.vote() != reign() {
            assert!(leadership.changed().await);
        }
    }

    /// Whether this node would help the third one, which asks it, to be elected.
    async fn would_elect_another(&self) -> bool {
        self.hear_of_leader();
        self.would_elect(wire::LogId { term: 1, index: 0 }).await
    }

    /// The same, if that one's log ends there.
    async fn would_elect(&self, last: wire::LogId) -> bool {
        let wanted = Some(wire::RaftVote { term: 9, node: 3, committed: false });
        let message = wire::Vote { vote: wanted, last: Some(last), pre_vote: true, transfer: false };
        match vote(self.group.id(), &self.group.pulse, &self.watch, message).await {
            Ok(Body::VoteReply(reply)) => reply.granted,
            other => panic!("{other:?}"),
        }
    }

    async fn end(self) {
        self.group.stop().await;
        self.tasks.shutdown(Duration::from_secs(5)).await;
        self.engine.close();
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_leader_whose_heir_never_comes_leads_again() {
    let (world, succession) = World::new().await;
    world.tasks.spawn("succession", succession.run());
    let group = &world.group;
    group.initialize([NODE]).await.unwrap();
    let mut leadership = group.watch_leadership();
    while !leadership.current().is_self {
        assert!(leadership.changed().await);
    }
    group.propose(proposal()).await.unwrap();
    let before = leadership.current().term;

    group.transfer_leader(NodeId::new(2)).await.unwrap();
    assert!(group.propose(proposal()).await.is_err(), "it has given its group away");
    let again = async {
        while !leadership.current().is_self || leadership.current().term == before {
            assert!(leadership.changed().await);
        }
    };
    tokio::time::timeout(Duration::from_secs(10), again).await.expect("it leads again");
    group.propose(proposal()).await.expect("and takes what is written");
    world.end().await;
}

/// As one does that hands leadership back: it tries every 300 ms, and nothing can be written meanwhile.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_leader_that_names_its_heir_again_and_again_does_not_hold_up_those_who_would_follow() {
    let (world, succession) = World::new().await;
    world.tasks.spawn("succession", succession.run());
    world.follow().await;
    let mut leadership = world.group.watch_leadership();
    let stands = async {
        while leadership.current().term == Term::new(1) {
            assert!(leadership.changed().await);
        }
    };
    let tells = async {
        for _ in 0..100 {
            world.hear_of_leader();
            world.watch.news.given_away(world.group.id(), reign());
            tokio::time::sleep(BEAT * 5).await;
        }
    };
    tokio::select! {
        () = stands => {}
        () = tells => panic!("nobody stands"),
    }
    world.end().await;
}

/// Else every node that was slow once would leave its groups with voters that elect whoever asks.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_leader_that_is_heard_again_is_not_deposed_on_one_others_word() {
    let (world, _) = World::new().await;
    world.follow().await;
    assert!(!world.would_elect_another().await, "its leader lives");
    world.group.pulse.doubt(reign()).await;
    assert!(world.would_elect_another().await, "its leader was silent");
    world.hear(Vec::new()).await;
    assert!(!world.would_elect_another().await, "its leader is back");
    // Unless it says itself that it leads no more.
    world.group.pulse.forget_doubt();
    assert!(world.would_elect_another().await);
    world.end().await;
}

/// A partition that was moved away and comes back. One that was away all the while, and lacks what was agreed on since, still
/// takes both for voters: it would lead with this one's vote, beside the leader that there is.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_replica_whose_log_was_removed_elects_nobody_who_lacks_what_was_in_it() {
    for has_voted in [false, true] {
        // For another one than asks, in the term in which it asks.
        let vote = Vote { term: if has_voted { 9 } else { 3 }, node: 2, committed: false };
        let world = World::pledged(Position { term: 2, index: 8 }, Some(vote)).await;
        assert!(world.group.has_replica_tombstone());
        for (term, index, has_all) in [(1, 20, false), (2, 7, false), (2, 8, true), (3, 1, true)] {
            let elects = world.would_elect(wire::LogId { term, index }).await;
            assert_eq!(elects, has_all && !has_voted, "one with a log up to {term}/{index}, after {vote:?}");
        }
        world.end().await;
    }
}

/// What its leader feeds it begins with the members of long ago: this node alone. It would lead by itself, take records, and lose
/// them to the leader that there is.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_replica_whose_log_was_removed_does_not_lead_before_it_has_it_again() {
    let world = World::pledged(Position { term: 1, index: 2 }, None).await;
    let blank = |index| RaftEntry::new(convert::log_id(1, index), EntryPayload::Blank);
    assert!(world.hear(vec![founding([1])]).await);
    for entries in [vec![founding([1]), blank(1)], vec![founding([1]), blank(1), blank(2)]] {
        world.group.pulse.doubt(reign()).await;
        world.group.pulse.stand().await;
        world.group.pulse.inherit(reign()).await;
        world.group.pulse.heed_pledge();
        assert!(world.hear(entries).await, "it stands for election");
    }
    let leadership = world.group.watch_leadership();
    let leads = async {
        while !leadership.current().is_self {
            world.group.pulse.doubt(reign()).await;
            world.group.pulse.stand().await;
            tokio::time::sleep(BEAT).await;
        }
    };
    tokio::time::timeout(Duration::from_secs(20), leads).await.expect("it has all that it had");
    world.end().await;
}

/// Its lease was over, as nobody says anything in a group that sleeps: whoever was cut off from the leader alone was elected with
/// its second request.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_leader_of_a_group_that_slept_is_called_before_another_is_elected() {
    let (world, _) = World::new().await;
    world.follow().await;
    world.group.pulse.drop_lease(reign()).await;
    assert!(world.would_elect_another().await);
    world.group.pulse.sleep(&convert::log_id(1, 0));
    for request in 0..3 {
        assert!(!world.would_elect_another().await, "request {request}");
    }
    // It says nothing.
    let elects = async { while !world.would_elect_another().await {} };
    tokio::time::timeout(Duration::from_secs(10), elects).await.expect("it is gone");
    world.end().await;
}
