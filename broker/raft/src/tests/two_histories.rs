//! A follower whose leader has other committed entries accepts nothing, also where terms and indexes are equal.

use busbar_env::util::channel::channel;
use busbar_machine::partition::SetMachine;
use busbar_peer::{self as wire, append_reply::Status, frame::Body};
use busbar_storage::Threading;
use openraft::{EntryPayload, entry::RaftEntry as _, raft::AppendEntriesRequest};

use super::fixture::{Fixture, blank, follow, proposal, send_append};
use crate::{
    Group, Proposal,
    adapter::convert,
    network::append_stream::{Request, append_stream},
    recovery::conflict::fingerprint,
    types::{RaftEntry, RaftVote, TypeConfig},
};

fn data(time_ms: i64) -> RaftEntry {
    RaftEntry::new(convert::log_id(2, 7), EntryPayload::Normal(Proposal { time_ms, ..proposal() }))
}

fn append(term: u64, previous: (u64, u64), entries: Vec<RaftEntry>) -> AppendEntriesRequest<TypeConfig> {
    let prev_log_id = Some(convert::log_id(previous.0, previous.1));
    AppendEntriesRequest { vote: RaftVote::new_committed(term, 2), prev_log_id, entries, leader_commit: None }
}

/// The status with which a replica responds after a restart. Its log ends with a blank entry, an entry with data and
/// another blank entry of term 2, at the indexes 6 to 8, all committed.
async fn status_after(
    append_request: AppendEntriesRequest<TypeConfig>,
    start: impl FnOnce(u32) -> wire::StreamStart,
) -> Status {
    let fixture = Fixture::new(Threading::Threads);
    let group = fixture.start().await;
    follow(&group).await;
    let own = append(2, (1, 5), vec![blank(2, 6), data(100), blank(2, 8)]);
    send_append(&group, AppendEntriesRequest { leader_commit: Some(convert::log_id(2, 8)), ..own }).await.unwrap();
    group.machine().watch().wait_for(|applied| applied.at.index.get() == 8).await.unwrap();
    group.stop().await;
    let group: Group<SetMachine> = fixture.start().await;
    let (_, own_fingerprint) = fingerprint::last_to(&fixture.log(), 8).await.unwrap();

    let (queue, requests) = channel(1);
    let (output, mut responses) = channel(1);
    assert!(queue.try_send((1, Request { append: append_request, start: Some(start(own_fingerprint)) })).is_ok());
    drop(queue);
    append_stream(group.id(), group.control.clone(), requests, output).await;
    let Some(Body::AppendReply(reply)) = responses.recv().await.and_then(|frame| frame.body) else { panic!() };
    if reply.status() == Status::Conflict {
        assert_eq!(group.registry.recovering().in_conflict, [group.id()]);
        assert_eq!(fixture.log().state().last.map(|last| (last.term, last.index)), Some((2, 8)));
    }
    fixture.shut_down(group).await;
    reply.status()
}

fn ending_at(term: u64, index: u64) -> wire::StreamStart {
    wire::StreamStart { leader_last: Some(wire::LogId { term, index }), ..wire::StreamStart::default() }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_entry_with_the_same_term_and_index_is_compared_by_content() {
    for (time_ms, want) in [(100, Status::Current), (101, Status::Conflict)] {
        let in_request = append(3, (2, 6), vec![data(time_ms), blank(2, 8), blank(3, 9)]);
        assert_eq!(status_after(in_request, |_| ending_at(3, 9)).await, want);
    }
    for (flipped, want) in [(0, Status::Current), (1, Status::Conflict)] {
        let fingerprint_at = Some(wire::LogId { term: 2, index: 7 });
        let start = |own| wire::StreamStart { fingerprint_at, fingerprint: own ^ flipped, ..ending_at(3, 9) };
        assert_eq!(status_after(append(3, (2, 8), vec![blank(3, 9)]), start).await, want);
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_leader_that_replaces_or_lacks_committed_entries_is_refused() {
    let replaces = append(3, (2, 6), vec![blank(3, 7), blank(3, 8)]);
    assert_eq!(status_after(replaces, |_| ending_at(3, 8)).await, Status::Conflict);
    assert_eq!(status_after(append(2, (2, 6), Vec::new()), |_| ending_at(2, 6)).await, Status::Conflict);
    let deposed = append(1, (1, 5), vec![blank(1, 6)]);
    assert_eq!(status_after(deposed, |_| ending_at(1, 6)).await, Status::Current, "it gets the higher vote");
}
