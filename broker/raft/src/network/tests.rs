//! Tests the peer links against a scripted peer on a loopback port: the properties that Raft relies on, and the faults
//! that must not reach it.

use std::{
    sync::{
        Arc,
        atomic::{AtomicUsize, Ordering},
    },
    time::Duration,
};

use busbar_env::{
    Net, Tasks, Tcp,
    net::{Listener, Stream},
    util::channel::channel,
};
use busbar_peer::{self as wire, Frame, Hello, append_reply, frame::Body};
use busbar_proto::{GroupId, NodeId};
use futures::{StreamExt as _, future::BoxFuture, stream};
use openraft::{
    EntryPayload,
    entry::RaftEntry as _,
    errors::RPCError,
    network::{NetStreamAppend as _, NetVote as _, RPCOption, RaftNetworkFactory as _},
    raft::{AppendEntriesRequest, VoteRequest},
};
use tokio::{io::AsyncReadExt as _, net::TcpStream};

use super::{
    AddressBook, Identity, Links,
    client::NetworkFactory,
    frames::{Incoming, PREAMBLE, write_frame},
    link::{Lane, LinkError},
    protocol::{DUPLICATE_NODE, PROTOCOL},
    server::append_from_wire,
};
use crate::{
    adapter::convert,
    types::{RaftEntry, RaftVote, TypeConfig},
};

/// The scripted peer's response to a request. `None` sends no response.
type Script = fn(&Body) -> Option<Body>;

/// Serves one connection with the script until it closes.
async fn run_script(script: Script, mut socket: TcpStream) -> std::io::Result<()> {
    let mut preamble = [0; PREAMBLE.len()];
    socket.read_exact(&mut preamble).await?;
    assert_eq!(preamble, *PREAMBLE);
    let (read, mut write) = socket.into_split();
    let mut input = Incoming::untrusted(read);
    while let Some(frame) = input.next().await? {
        input.trust();
        let body = match frame.body {
            Some(Body::Hello(_)) => {
                let peer_address = PEER_ANNOUNCES.to_owned();
                Some(Body::Hello(Hello { protocol: PROTOCOL, node: PEER.get(), peer_address, ..Hello::default() }))
            }
            // This lets a test break the connection.
            Some(Body::Failed(_)) => return Ok(()),
            Some(Body::Beat(beat)) if frame.sequence > 0 => Some(Body::Beat(beat)),
            Some(body) => script(&body),
            None => None,
        };
        if body.is_some() {
            write_frame(&mut write, Frame { body, ..frame }).await?;
        }
    }
    Ok(())
}

/// For the tests in which no reply is meant to be late.
const REPLY_TIMEOUT: Duration = Duration::from_secs(60);
/// Long enough for a stall, and shorter than the timeouts that the tests pass to a link.
const LIMIT: Duration = Duration::from_secs(40);

const PEER: NodeId = NodeId::new(2);
const PEER_ANNOUNCES: &str = "127.0.0.1:1";

/// Returns connected links to a scripted peer.
async fn links(script: Script, reply_timeout: Duration) -> Arc<Links> {
    links_on(&[Lane::Bulk, Lane::Control], script, reply_timeout).await
}

/// Like `links`, but connects only these lanes.
async fn links_on(lanes: &[Lane], script: Script, reply_timeout: Duration) -> Arc<Links> {
    let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
    let address = listener.local_addr().unwrap().to_string();
    tokio::spawn(async move {
        while let Ok((socket, _)) = listener.accept().await {
            tokio::spawn(run_script(script, socket));
        }
    });
    let identity = Identity::new("test".into(), String::new(), NodeId::new(1));
    let addresses = AddressBook::default();
    addresses.insert(PEER, address);
    let links =
        Arc::new(Links::new(Arc::new(identity), Arc::new(addresses), Arc::new(Tcp), Tasks::new(), reply_timeout));
    for lane in lanes {
        let link = links.get(PEER, *lane);
        while !link.is_up() {
            tokio::task::yield_now().await;
        }
    }
    links
}

/// A new node may get a failed node's address. Its acknowledgements would count for both.
#[tokio::test]
async fn a_link_rejects_another_node_at_the_peers_address() {
    let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
    let identity = Identity::new("test".into(), String::new(), NodeId::new(1));
    let addresses = AddressBook::default();
    let lost = NodeId::new(3);
    addresses.insert(lost, listener.local_addr().unwrap().to_string());
    let links = Links::new(Arc::new(identity), Arc::new(addresses), Arc::new(Tcp), Tasks::new(), REPLY_TIMEOUT);
    let link = links.get(lost, Lane::Control);
    let alive: Script = |body| matches!(body, Body::Beat(_)).then(|| Body::Beat(wire::Beat::default()));
    let again = async {
        for _ in 0..2 {
            let (socket, _) = listener.accept().await.unwrap();
            tokio::spawn(run_script(alive, socket));
        }
    };
    tokio::time::timeout(LIMIT, again).await.expect("the link drops the first connection");
    assert!(!link.is_up());
}

/// Refuses every connection and signals each attempt.
#[derive(Debug, Default)]
struct RefusingNet(tokio::sync::Notify);

impl Net for RefusingNet {
    fn listen(&self, _: &str) -> std::io::Result<Box<dyn Listener>> {
        Err(std::io::ErrorKind::Unsupported.into())
    }

    fn dial(&self, _: &str) -> BoxFuture<'static, std::io::Result<Stream>> {
        self.0.notify_one();
        Box::pin(async { Err(std::io::ErrorKind::ConnectionRefused.into()) })
    }
}

#[tokio::test(start_paused = true)]
async fn a_redial_skips_the_backoff() {
    let identity = Identity::new("test".into(), String::new(), NodeId::new(1));
    let addresses = AddressBook::default();
    addresses.insert(PEER, "peer:1".into());
    let net = Arc::new(RefusingNet::default());
    let links = Links::new(Arc::new(identity), Arc::new(addresses), net.clone(), Tasks::new(), REPLY_TIMEOUT);
    links.get(PEER, Lane::Bulk);
    let dialled = async {
        for _ in 0..30 {
            net.0.notified().await;
            links.redial(PEER);
        }
    };
    tokio::time::timeout(Duration::from_secs(10), dialled).await.expect("with backoff this takes 25 s");
}

fn append(previous: Option<u64>) -> AppendEntriesRequest<TypeConfig> {
    AppendEntriesRequest {
        vote: RaftVote::new_committed(1, 1),
        prev_log_id: previous.map(|index| convert::log_id(1, index)),
        entries: Vec::new(),
        leader_commit: None,
    }
}

fn matched(index: u64) -> Body {
    let log_id = Some(wire::LogId { term: 1, index });
    let result = Some(append_reply::Result::Matched(wire::LogIdOrNone { log_id }));
    Body::AppendReply(wire::AppendReply { result, unread: true, ..wire::AppendReply::default() })
}

async fn responses(
    links: Arc<Links>,
    requests: Vec<AppendEntriesRequest<TypeConfig>>,
) -> Vec<Result<openraft::raft::AppendResult<TypeConfig>, RPCError<TypeConfig>>> {
    let mut factory = NetworkFactory::new(GroupId::new(7), links, None);
    let mut network = factory.new_client(PEER.get(), &openraft::impls::EmptyNode {}).await;
    // Like openraft's replication stream, it stays open after its last request.
    let input = Box::pin(stream::iter(requests).chain(stream::pending()));
    let responses = network.stream_append(input, RPCOption::new(Duration::from_secs(60))).await.unwrap();
    let until_failed = responses.scan(false, |failed, response| {
        let done = std::mem::replace(failed, !matches!(response, Ok(Ok(_))));
        futures::future::ready((!done).then_some(response))
    });
    tokio::time::timeout(LIMIT, until_failed.collect::<Vec<_>>()).await.unwrap()
}

/// A peer that drops every append must not block this leader's retention. openraft sets no deadline itself.
#[tokio::test]
async fn an_append_stream_to_a_black_hole_fails_within_the_deadline() {
    let links = links(|_| None, Duration::from_millis(200)).await;
    let got = responses(links, vec![append(Some(3))]).await;
    assert!(matches!(got.as_slice(), [Err(RPCError::Network(_))]), "{got:?}");
}

#[tokio::test]
async fn a_full_link_window_allows_one_append_and_is_released_with_its_stream() {
    for (window_bytes, unsent) in [(1, 2), (usize::MAX, 0)] {
        let links = Arc::into_inner(links_on(&[], |_| None, Duration::from_millis(200)).await).unwrap();
        let links = Arc::new(links.with_window(window_bytes));
        let link = links.get(PEER, Lane::Bulk);
        while !link.is_up() {
            tokio::task::yield_now().await;
        }
        let blank = |index| vec![RaftEntry::new_blank(convert::log_id(1, index))];
        let (requests, input) = futures::channel::mpsc::unbounded();
        for index in 1..=3 {
            requests.unbounded_send(AppendEntriesRequest { entries: blank(index), ..append(Some(index - 1)) }).unwrap();
        }
        let mut factory = NetworkFactory::new(GroupId::new(7), links, None);
        let mut network = factory.new_client(PEER.get(), &openraft::impls::EmptyNode {}).await;
        let mut responses = network.stream_append(input, RPCOption::new(Duration::from_secs(60))).await.unwrap();
        assert!(matches!(responses.next().await, Some(Err(RPCError::Network(_)))));
        assert_eq!((requests.len(), link.has_window()), (unsent, unsent == 0));
        drop(responses);
        assert!(link.has_window());
    }
}

#[tokio::test]
async fn an_acknowledgement_beyond_the_sent_entries_is_an_error() {
    let links = links(|_| Some(matched(9)), REPLY_TIMEOUT).await;
    let got = responses(links, vec![append(Some(3))]).await;
    assert!(matches!(got.as_slice(), [Err(RPCError::Network(_))]), "{got:?}");
}

#[tokio::test]
async fn responses_arrive_in_order_until_one_is_missing() {
    let respond_below_5 = |body: &Body| match body {
        Body::Append(append) if append.previous.is_some_and(|at| at.index < 5) => {
            Some(matched(append.previous.map_or(0, |at| at.index)))
        }
        _ => None,
    };
    let links = links(respond_below_5, Duration::from_secs(20)).await;
    let mut factory = NetworkFactory::new(GroupId::new(7), links, None);
    let mut network = factory.new_client(PEER.get(), &openraft::impls::EmptyNode {}).await;
    let input = Box::pin(stream::iter([3, 4, 5].map(|index| append(Some(index)))).chain(stream::pending()));
    let mut responses = network.stream_append(input, RPCOption::new(Duration::from_secs(60))).await.unwrap();
    for index in [3, 4] {
        assert_eq!(responses.next().await.unwrap().unwrap().unwrap().map(|id| id.index()), Some(index));
    }
    // Skips the timeout. A short one could end the wait for the first two responses too.
    tokio::time::pause();
    assert!(responses.next().await.unwrap().is_err());
}

/// The follower may have been restored meanwhile, and detects that only from the start of a stream.
#[tokio::test]
async fn an_idle_stream_names_the_acknowledged_entry_again_on_a_new_connection() {
    static STARTS: parking_lot::Mutex<Vec<Option<u64>>> = parking_lot::Mutex::new(Vec::new());
    let record_starts: Script = |body| {
        let Body::Append(append) = body else { return None };
        STARTS.lock().extend(append.start.map(|start| start.acknowledged.map(|at| at.index)));
        Some(matched(3))
    };
    let links = links(record_starts, REPLY_TIMEOUT).await;
    let link = links.get(PEER, Lane::Bulk);
    let group = GroupId::new(7);
    let mut network =
        NetworkFactory::new(group, links, None).new_client(PEER.get(), &openraft::impls::EmptyNode {}).await;
    let (requests, input) = tokio::sync::mpsc::channel(1);
    let input = tokio_stream::wrappers::ReceiverStream::new(input);
    let mut responses = network.stream_append(input, RPCOption::new(Duration::from_secs(60))).await.unwrap();
    for breaks in [false, true, false] {
        requests.send(append(Some(3))).await.unwrap();
        assert!(matches!(responses.next().await, Some(Ok(Ok(_)))));
        if breaks {
            link.notify(group, 0, Body::Failed(wire::Failed::default()));
            while link.connection() != Some(2) {
                tokio::time::sleep(Duration::from_millis(5)).await;
            }
        }
    }
    assert_eq!(*STARTS.lock(), [None, Some(3)]);
}

/// Otherwise each entry would cost a follower two requests at low rates.
#[tokio::test]
async fn the_commit_index_is_sent_with_the_next_entry_or_after_a_delay() {
    static EMPTY_APPENDS: AtomicUsize = AtomicUsize::new(0);
    let accept_all: Script = |body| {
        let Body::Append(append) = body else { return None };
        EMPTY_APPENDS.fetch_add(usize::from(append.entries.is_empty()), Ordering::Relaxed);
        let last = append.entries.last().map(|entry| entry.index);
        Some(matched(last.or(append.previous.map(|at| at.index)).unwrap_or_default()))
    };
    let links = links(accept_all, REPLY_TIMEOUT).await;
    let mut factory = NetworkFactory::new(GroupId::new(7), links, None);
    let mut network = factory.new_client(PEER.get(), &openraft::impls::EmptyNode {}).await;
    let (requests, input) = channel(8);
    let entry = |index: u64| AppendEntriesRequest {
        entries: vec![RaftEntry::new(convert::log_id(1, index), EntryPayload::Blank)],
        ..append(Some(index - 1))
    };
    let mut responses = network.stream_append(input, RPCOption::new(Duration::from_secs(60))).await.unwrap();
    let mut next_matched = async || responses.next().await.unwrap().unwrap().unwrap().map(|id| id.index());
    requests.send(entry(5)).await.unwrap();
    assert_eq!(next_matched().await, Some(5));
    requests.send(append(Some(5))).await.unwrap();
    requests.send(entry(6)).await.unwrap();
    assert_eq!((next_matched().await, EMPTY_APPENDS.load(Ordering::Relaxed)), (Some(6), 0));
    requests.send(append(Some(6))).await.unwrap();
    let later = tokio::time::timeout(LIMIT, next_matched()).await;
    assert_eq!((later.unwrap(), EMPTY_APPENDS.load(Ordering::Relaxed)), (Some(6), 1), "no entry follows");
}

/// openraft's default grants every pre-vote without asking.
#[tokio::test]
async fn a_pre_vote_is_sent_to_the_peer() {
    let deny_pre_votes = |body: &Body| match body {
        Body::Vote(vote) => {
            Some(Body::VoteReply(wire::VoteReply { vote: vote.vote, granted: !vote.pre_vote, last: None }))
        }
        _ => None,
    };
    let links = links(deny_pre_votes, REPLY_TIMEOUT).await;
    let mut factory = NetworkFactory::new(GroupId::new(7), links, None);
    let mut network = factory.new_client(PEER.get(), &openraft::impls::EmptyNode {}).await;
    let request = VoteRequest::<TypeConfig>::new(RaftVote::new(2, 1), None);
    let option = || RPCOption::new(REPLY_TIMEOUT);
    assert!(!network.pre_vote(request.clone(), option()).await.unwrap().vote_granted);
    assert!(network.vote(request, option()).await.unwrap().vote_granted);
}

/// A connection that is full of log entries would delay elections by seconds.
#[tokio::test]
async fn votes_do_not_need_the_bulk_lane() {
    let grant = |body: &Body| match body {
        Body::Vote(vote) => Some(Body::VoteReply(wire::VoteReply { vote: vote.vote, granted: true, last: None })),
        _ => None,
    };
    let links = links_on(&[Lane::Control], grant, REPLY_TIMEOUT).await;
    let mut factory = NetworkFactory::new(GroupId::new(7), links.clone(), None);
    let mut network = factory.new_client(PEER.get(), &openraft::impls::EmptyNode {}).await;
    assert!(!links.get(PEER, Lane::Bulk).is_up(), "the bulk link was only just created");
    let request = VoteRequest::<TypeConfig>::new(RaftVote::new(2, 1), None);
    assert!(network.vote(request, RPCOption::new(REPLY_TIMEOUT)).await.unwrap().vote_granted);
}

/// Each heartbeat is a separate stream, and the peer keeps a stream's resources until it is closed.
#[tokio::test]
async fn a_stream_close_is_sent_once_the_queue_has_space() {
    static CLOSED: AtomicUsize = AtomicUsize::new(0);
    let count: Script = |body| {
        CLOSED.fetch_add(usize::from(matches!(body, Body::CloseStream(_))), Ordering::Relaxed);
        None
    };
    let links = links(count, REPLY_TIMEOUT).await;
    let link = links.get(PEER, Lane::Control);
    // No other task runs during this loop, so the queue fills up.
    for _ in 0..2_000 {
        link.notify(GroupId::CATALOG, 0, Body::Beat(wire::Beat::default()));
    }
    link.close_stream(GroupId::new(7), 1);
    link.close_stream(GroupId::new(7), 2);
    let delivered = async {
        while CLOSED.load(Ordering::Relaxed) < 2 {
            links.send_heartbeat(wire::Beat::default());
            tokio::task::yield_now().await;
        }
    };
    tokio::time::timeout(LIMIT, delivered).await.expect("the peer receives both close frames");
}

#[test]
fn an_invalid_append_does_not_reach_a_group() {
    let vote = |committed| Some(wire::RaftVote { term: 1, node: 2, committed });
    let heartbeat = || wire::Append { vote: vote(true), ..wire::Append::default() };
    assert!(append_from_wire(heartbeat()).is_ok());
    assert!(append_from_wire(wire::Append { vote: vote(false), ..heartbeat() }).is_err(), "the vote is a candidate's");
    let previous = Some(wire::LogId { term: 1, index: u64::MAX });
    assert!(append_from_wire(wire::Append { previous, ..heartbeat() }).is_err(), "no index follows this one");
}

/// Two processes under one id would vote and acknowledge independently.
#[tokio::test]
async fn a_copy_of_a_connected_peer_does_not_take_its_place() {
    let links = links(|_| None, REPLY_TIMEOUT).await;
    let hello =
        |boot, address: &str| Hello { node: PEER.get(), boot, peer_address: address.into(), ..Hello::default() };
    let before = links.addresses();
    assert_eq!(links.accept(&hello(7, "127.0.0.1:2")).unwrap_err().reason, DUPLICATE_NODE);
    assert_eq!(links.addresses(), before);
    links.accept(&hello(7, PEER_ANNOUNCES)).expect("a restart at the same address");
}

#[tokio::test]
async fn a_request_without_a_response_times_out_and_is_removed() {
    let links = links(|_| None, REPLY_TIMEOUT).await;
    let link = links.get(PEER, Lane::Bulk);
    let body = Body::Done(wire::Done {});
    let error = link.call(GroupId::new(1), body, Duration::from_millis(100)).await.unwrap_err();
    assert!(matches!(error, LinkError::TimedOut { .. }), "{error}");
    assert_eq!(link.pending(), 0);
}

/// Otherwise the first entries of a node that starts to lead would wait for a handshake and a backoff.
#[tokio::test]
async fn the_bulk_lane_is_opened_before_any_group_needs_it() {
    let net = Arc::new(RefusingNet::default());
    let identity = Arc::new(Identity::new("test".into(), String::new(), NodeId::new(1)));
    let links = Arc::new(Links::new(identity, Arc::default(), net, Tasks::new(), REPLY_TIMEOUT));
    links.get(PEER, Lane::Control);
    tokio::spawn(links.clone().send_heartbeats(Duration::from_millis(10), Arc::new(busbar_env::SystemClock)));

    let opened = async {
        while !links.open.lock().contains_key(&(PEER, Lane::Bulk)) {
            tokio::task::yield_now().await;
        }
    };
    tokio::time::timeout(LIMIT, opened).await.expect("the bulk link exists");
}
