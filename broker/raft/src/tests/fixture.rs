//! One Raft group on a simulated disk, and helpers that act as its leader.

use std::{
    collections::{BTreeMap, BTreeSet},
    path::Path,
    sync::Arc,
    time::Duration,
};

use busbar_env::{Tasks, Tcp, state::faulty::FaultyState, util::channel::channel};
use busbar_machine::partition::{EntryHead, SetMachine};
use busbar_peer::{append_reply, frame::Body};
use busbar_proto::{GroupId, LogIndex, NodeId, Offset};
use busbar_storage::{GroupLog, LogEngine, LogOptions, Position, Threading, sim::SimVfs};
use openraft::{EntryPayload, Membership, entry::RaftEntry as _, impls::EmptyNode, raft::AppendEntriesRequest};

use crate::{
    Group, GroupOptions, Proposal, RaftTiming, Registry,
    adapter::convert,
    network::{
        AddressBook, Identity, Links,
        append_stream::{Request, append_stream},
    },
    types::{RaftEntry, RaftVote, TypeConfig},
};

pub(crate) const NODE: NodeId = NodeId::new(1);
/// Long enough that only a hang reaches it.
pub(crate) const TIMEOUT: Duration = Duration::from_secs(60);

pub(crate) struct Fixture {
    pub(crate) engine: LogEngine,
    pub(crate) store: Arc<FaultyState>,
    tasks: Tasks,
    lazy: bool,
}

impl Fixture {
    pub(crate) fn new(threading: Threading) -> Self {
        let options = LogOptions { file_bytes: 1 << 20, threading, ..LogOptions::default() };
        let (engine, _) = LogEngine::open(Arc::new(SimVfs::new()), Path::new("/log"), options).unwrap();
        Self { engine, store: Arc::default(), tasks: Tasks::new(), lazy: false }
    }

    /// A fixture whose group acknowledges from memory.
    pub(crate) fn lazy() -> Self {
        Self { lazy: true, ..Self::new(Threading::Threads) }
    }

    pub(crate) fn log(&self) -> GroupLog {
        self.engine.group(busbar_storage::GroupId(7)).unwrap()
    }

    pub(crate) async fn start(&self) -> Group<SetMachine> {
        let identity = Arc::new(Identity::new("test".into(), String::new(), NODE));
        let addresses = Arc::new(AddressBook::default());
        let deadline = Duration::from_secs(1);
        let options = GroupOptions {
            id: GroupId::new(7),
            node: NODE,
            log: self.log(),
            store: self.store.clone(),
            links: Arc::new(Links::new(identity, addresses, Arc::new(Tcp), self.tasks.child(), deadline)),
            registry: Arc::new(Registry::default()),
            timing: RaftTiming { heartbeat_ms: 20, election_min_ms: 100, election_max_ms: 200 },
            tasks: self.tasks.child(),
            lazy: self.lazy,
        };
        Group::start(options, SetMachine::new()).await.unwrap()
    }

    pub(crate) async fn shut_down(self, group: Group<SetMachine>) {
        group.stop().await;
        self.tasks.shutdown(Duration::from_secs(5)).await;
        self.engine.close();
    }
}

pub(crate) async fn wait_for_leadership(group: &Group<SetMachine>) {
    let mut leadership = group.watch_leadership();
    while !leadership.current().is_self {
        assert!(leadership.changed().await);
    }
}

pub(crate) fn proposal() -> Proposal {
    let payload = EntryHead::Trim { log_start: Offset::new(0) }.encode();
    Proposal { mark: 0, time_ms: 0, head_len: payload.len() as u32, payload }
}

/// Sends an append through an append stream. Returns the matched position, or `None` if the group refuses it.
pub(crate) async fn send_append(
    group: &Group<SetMachine>,
    request: AppendEntriesRequest<TypeConfig>,
) -> Option<Position> {
    let (queue, requests) = channel(1);
    let (output, mut responses) = channel(1);
    assert!(queue.try_send((1, Request { append: request, start: None })).is_ok());
    drop(queue);
    append_stream(group.id(), group.control.clone(), requests, output).await;
    match responses.recv().await.and_then(|frame| frame.body) {
        Some(Body::AppendReply(reply)) => match reply.result {
            Some(append_reply::Result::Matched(matched)) => {
                matched.log_id.map(|at| Position { term: at.term, index: at.index })
            }
            Some(append_reply::Result::HigherVote(_)) | None => None,
            other => panic!("{other:?}"),
        },
        Some(Body::Failed(_)) => None,
        other => panic!("{other:?}"),
    }
}

pub(crate) fn blank(term: u64, index: u64) -> RaftEntry {
    RaftEntry::new(convert::log_id(term, index), EntryPayload::Blank)
}

/// Sends entries 0 to 5 as the first leader, and waits until the group has applied them.
pub(crate) async fn follow(group: &Group<SetMachine>) {
    let nodes: BTreeMap<u64, EmptyNode> = [1, 2, 3].map(|id| (id, EmptyNode {})).into();
    let membership = Membership::new(vec![BTreeSet::from([1, 2, 3])], nodes).unwrap();
    let mut entries = vec![RaftEntry::new(convert::log_id(1, 0), EntryPayload::Membership(membership.into()))];
    entries.extend((1..=5).map(|index| blank(1, index)));
    let request = AppendEntriesRequest::<TypeConfig> {
        vote: RaftVote::new_committed(1, 2),
        prev_log_id: None,
        entries,
        leader_commit: Some(convert::log_id(1, 5)),
    };
    assert_eq!(send_append(group, request).await, Some(Position { term: 1, index: 5 }));
    while group.progress().applied.is_none_or(|at| at.index < LogIndex::new(5)) {
        tokio::task::yield_now().await;
    }
}
