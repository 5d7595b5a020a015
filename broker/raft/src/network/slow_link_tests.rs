//! Tests on paused time that a transfer over a slow link ends only when it stops making progress.

use std::{
    io,
    sync::{Arc, atomic::AtomicUsize},
    time::Duration,
};

use busbar_env::{
    Net, Tasks,
    net::{Listener, Stream},
    util::channel::channel,
};
use busbar_peer::{self as wire, Frame, Hello, append_reply, frame::Body};
use busbar_proto::{GroupId, NodeId, Reason};
use bytes::Bytes;
use futures::{StreamExt as _, future::BoxFuture, stream};
use openraft::{
    EntryPayload,
    entry::RaftEntry as _,
    network::{NetStreamAppend as _, RPCOption, RaftNetworkFactory as _},
    raft::AppendEntriesRequest,
};
use prost::Message as _;
use tokio::io::{AsyncRead, AsyncReadExt as _, AsyncWrite, AsyncWriteExt as _, DuplexStream};
use tonic::codegen::{StdError, http};

use super::{
    AddressBook, Identity, Links,
    checkpoint_chunks::{self, Received, Transfer},
    client::NetworkFactory,
    frames::{Incoming, PREAMBLE, write_queued},
    link::{Lane, LinkError},
    protocol::PROTOCOL,
    receipts::{self, CountedRead},
    rpc_client::{Purpose, RpcClient, refusal},
};
use crate::{
    Proposal,
    adapter::convert,
    types::{RaftEntry, RaftVote, TypeConfig},
};

const PEER: NodeId = NodeId::new(2);
const GROUP: GroupId = GroupId::new(7);
/// The peer never responds for this group.
const HANGING_GROUP: GroupId = GroupId::new(8);
const REPLY_TIMEOUT: Duration = Duration::from_millis(2_600);
const BYTES_PER_SECOND: f64 = 300_000.0;
/// A message of this size needs 42 s, which exceeds every timeout.
const LARGE_BYTES: usize = 12 << 20;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Peer {
    Link,
    Grpc,
}

#[derive(Clone, Copy, Debug)]
struct SlowNet {
    peer: Peer,
    /// Each direction of a connection hangs after this many bytes.
    bytes_max: u64,
}

impl SlowNet {
    fn to(peer: Peer) -> Self {
        Self { peer, bytes_max: u64::MAX }
    }

    async fn copy(self, from: impl AsyncRead + Unpin, mut to: impl AsyncWrite + Unpin) -> io::Result<()> {
        let mut from = from.take(self.bytes_max);
        let mut buffer = vec![0; 16 << 10];
        while let read @ 1.. = from.read(&mut buffer).await? {
            tokio::time::sleep(Duration::from_secs_f64(read as f64 / BYTES_PER_SECOND)).await;
            to.write_all(&buffer[..read]).await?;
        }
        std::future::pending().await
    }

    async fn links(self) -> Arc<Links> {
        let identity = Arc::new(Identity::new("test".into(), String::new(), NodeId::new(1)));
        let addresses = Arc::new(AddressBook::default());
        addresses.insert(PEER, "peer:1".into());
        let links = Arc::new(Links::new(identity, addresses, Arc::new(self), Tasks::new(), REPLY_TIMEOUT));
        while !links.get(PEER, Lane::Bulk).is_up() {
            tokio::time::sleep(Duration::from_millis(1)).await;
        }
        links
    }

    async fn send_checkpoint(self, group: GroupId) -> Result<Body, LinkError> {
        let links = self.links().await;
        let checkpoint = wire::Checkpoint { data: vec![1; LARGE_BYTES].into(), ..wire::Checkpoint::default() };
        checkpoint_chunks::send(&links.get(PEER, Lane::Bulk), group, checkpoint, REPLY_TIMEOUT).await
    }
}

impl Net for SlowNet {
    fn listen(&self, _: &str) -> io::Result<Box<dyn Listener>> {
        Err(io::ErrorKind::Unsupported.into())
    }

    fn dial(&self, _: &str) -> BoxFuture<'static, io::Result<Stream>> {
        // A socket buffers 4 MiB, unless its unsent bytes are limited as for calls.
        let (near, entrance) = tokio::io::duplex(if self.peer == Peer::Grpc { 128 << 10 } else { 4 << 20 });
        let (exit, far) = tokio::io::duplex(4 << 20);
        let (from_node, to_node) = tokio::io::split(entrance);
        let (from_peer, to_peer) = tokio::io::split(exit);
        tokio::spawn(self.copy(from_node, to_peer));
        tokio::spawn(self.copy(from_peer, to_node));

        match self.peer {
            Peer::Grpc => drop(tokio::spawn(serve_call(far))),
            Peer::Link => drop(tokio::spawn(serve_link(far))),
        }
        Box::pin(async move { Ok(Box::new(near) as Stream) })
    }
}

async fn serve_link(mut socket: DuplexStream) -> io::Result<()> {
    socket.read_exact(&mut [0; PREAMBLE.len()]).await?;
    let (read, mut write) = tokio::io::split(socket);
    let received = AtomicUsize::new(0);
    let mut input = Incoming::untrusted(CountedRead { socket: read, received: &received });
    input.trust();

    let (output, mut responses) = channel(1024);
    let respond = async {
        let mut transfer = Transfer::default();
        while let Ok(Some(frame)) = input.next().await {
            if let Some(body) = response(&frame, &mut transfer) {
                drop(output.send(Frame { body: Some(body), ..frame }).await);
            }
        }
    };
    tokio::select! {
        () = respond => Ok(()),
        () = receipts::send_until_idle(&received, output.clone()) => Ok(()),
        written = write_queued(&mut responses, &mut write) => written,
    }
}

fn response(frame: &Frame, transfer: &mut Transfer) -> Option<Body> {
    let installed = Body::CheckpointReply(wire::CheckpointReply::default());
    Some(match frame.body.as_ref()? {
        Body::Hello(_) => Body::Hello(Hello { protocol: PROTOCOL, node: PEER.get(), ..Hello::default() }),
        Body::Beat(beat) => Body::Beat(*beat),
        _ if frame.group == HANGING_GROUP.get() => return None,
        Body::Checkpoint(_) => installed,
        Body::CheckpointChunk(chunk) => match transfer.receive(frame.stream, chunk) {
            Received::Reply(body) => body,
            Received::Whole(_) => installed,
        },
        Body::Append(append) => {
            let log_id = append.entries.last().map(|entry| wire::LogId { term: 1, index: entry.index });
            let result = Some(append_reply::Result::Matched(wire::LogIdOrNone { log_id }));
            Body::AppendReply(wire::AppendReply { result, ..wire::AppendReply::default() })
        }
        _ => return None,
    })
}

/// Reads one forwarded command, and responds with a large outcome.
async fn serve_call(socket: DuplexStream) -> Result<(), StdError> {
    let mut builder = h2::server::Builder::new();
    builder.initial_window_size(3 << 20).initial_connection_window_size(12 << 20);
    let mut connection = builder.handshake::<_, Bytes>(socket).await?;
    let (request, mut responder) = connection.accept().await.expect("a call")?;
    tokio::spawn(async move { while let Some(Ok(_)) = connection.accept().await {} });

    let mut body = request.into_body();
    while let Some(data) = body.data().await {
        body.flow_control().release_capacity(data?.len())?;
    }

    let message = wire::ForwardCommandResponse { outcome: vec![1; LARGE_BYTES].into() }.encode_to_vec();
    let mut trailers = http::HeaderMap::new();
    trailers.insert("grpc-status", http::HeaderValue::from_static("0"));
    let mut stream = responder.send_response(http::Response::new(()), false)?;
    stream.send_data([&[0][..], &(message.len() as u32).to_be_bytes(), &message].concat().into(), false)?;
    Ok(stream.send_trailers(trailers)?)
}

/// Appends entries of these sizes on a stream that stays open. Returns how many are acknowledged before an error.
async fn append(links: Arc<Links>, group: GroupId, sizes: Vec<usize>) -> usize {
    let requests = (1..).zip(sizes).map(|(index, bytes): (u64, usize)| {
        let proposal = Proposal { mark: 0, time_ms: 0, head_len: 0, payload: vec![1; bytes].into() };
        AppendEntriesRequest::<TypeConfig> {
            vote: RaftVote::new_committed(1, 1),
            prev_log_id: Some(convert::log_id(1, index - 1)),
            entries: vec![RaftEntry::new(convert::log_id(1, index), EntryPayload::Normal(proposal))],
            leader_commit: None,
        }
    });
    let input = Box::pin(stream::iter(requests).chain(stream::pending()));
    let mut factory = NetworkFactory::new(group, links, None);
    let mut network = factory.new_client(PEER.get(), &openraft::impls::EmptyNode {}).await;
    let responses = network.stream_append(input, RPCOption::new(REPLY_TIMEOUT)).await.unwrap();

    let acknowledged = responses.take_while(|response| std::future::ready(response.is_ok())).count();
    tokio::time::timeout(Duration::from_secs(600), acknowledged).await.expect("the stream ends")
}

#[tokio::test(start_paused = true)]
async fn a_checkpoint_crosses_a_slow_link() {
    let reply = SlowNet::to(Peer::Link).send_checkpoint(GROUP).await;
    assert!(matches!(reply, Ok(Body::CheckpointReply(_))), "{reply:?}");
}

#[tokio::test(start_paused = true)]
async fn a_checkpoint_fails_when_the_link_or_the_group_hangs() {
    let reply = SlowNet { peer: Peer::Link, bytes_max: 2 << 20 }.send_checkpoint(GROUP).await;
    assert!(matches!(reply, Err(LinkError::Broken { .. })), "{reply:?}");

    let reply = SlowNet::to(Peer::Link).send_checkpoint(HANGING_GROUP).await;
    assert!(matches!(reply, Err(LinkError::TimedOut { .. })), "{reply:?}");
}

#[tokio::test(start_paused = true)]
async fn a_large_entry_and_a_backlog_cross_a_slow_link() {
    for sizes in [vec![LARGE_BYTES], vec![512 << 10; 10]] {
        let links = SlowNet::to(Peer::Link).links().await;
        assert_eq!(append(links, GROUP, sizes.clone()).await, sizes.len());
    }
}

/// An open stream keeps the leader from purging the entries that the follower lacks.
#[tokio::test(start_paused = true)]
async fn the_streams_of_a_slow_and_of_a_hanging_replica_end() {
    let links = SlowNet::to(Peer::Link).links().await;
    let acknowledged = append(links.clone(), GROUP, vec![1 << 20; 100]).await;
    assert!((8..20).contains(&acknowledged), "{acknowledged}");

    assert_eq!(append(links, HANGING_GROUP, vec![100]).await, 0);
}

#[tokio::test(start_paused = true)]
async fn a_large_call_crosses_a_slow_link_in_both_directions() {
    let client = RpcClient::new(Arc::new(SlowNet::to(Peer::Grpc)));
    let outcome = client.forward("peer:1", vec![1; LARGE_BYTES].into()).await.unwrap();
    assert_eq!(outcome.len(), LARGE_BYTES);
}

#[tokio::test(start_paused = true)]
async fn a_call_fails_when_its_request_or_response_hangs() {
    for request_bytes in [LARGE_BYTES, 1] {
        let net = SlowNet { peer: Peer::Grpc, bytes_max: 2 << 20 };
        let client = RpcClient::new(Arc::new(net));
        let mut peer = client.peer_within(Purpose::Queues, "peer:1", REPLY_TIMEOUT).unwrap();
        let request = wire::ForwardCommandRequest { command: vec![1; request_bytes].into(), hello: None };

        let status = peer.forward_command(request).await.map(drop).unwrap_err();
        assert!(status.message().contains("no progress"), "{status}");
        assert_eq!(refusal("peer:1", &status).reason, Reason::OutcomeUnknown);
    }
}
