//! Consumer group members that use the RPCs directly. Apart from heartbeats they do nothing automatically, so a test
//! can make them silent, late or misbehaving.

use std::{collections::BTreeMap, time::Duration};

use anyhow::{Context, bail, ensure};
use busbar_proto::v1::{
    self, Claim,
    groups_client::GroupsClient,
    member_request::{Action, Heartbeat, Join, Leave, Released},
    member_response::{Assignment, Event, Joined},
};
use bytes::Bytes;
use tokio::{sync::mpsc, task::JoinHandle};
use tokio_stream::wrappers::ReceiverStream;
use tonic::{Streaming, transport::Channel};

use crate::{
    process::ProcessCluster,
    topic,
    wait::{eventually, within},
};

/// Timeout for a shard to elect a leader, and for a member to receive an event.
const LIMIT: Duration = Duration::from_secs(60);

/// Connects to the group service of one node.
///
/// # Errors
/// The node does not respond.
pub async fn connect(address: &str) -> anyhow::Result<GroupsClient<Channel>> {
    let channel = Channel::from_shared(format!("http://{address}"))?.connect().await?;
    Ok(GroupsClient::new(channel).max_decoding_message_size(busbar_proto::limits::MESSAGE_BYTES_MAX))
}

/// Asks the running nodes for a group's shard and its leader.
///
/// # Errors
/// No running leader is found in time.
pub async fn find(cluster: &ProcessCluster, group: &str) -> anyhow::Result<v1::FindGroupResponse> {
    eventually(LIMIT, &format!("group {group} has a coordinator"), || async {
        let mut last = anyhow::anyhow!("no node is running");
        for id in cluster.ids().into_iter().filter(|id| cluster.node(*id).is_ok_and(|node| node.is_running())) {
            let request_future = async {
                let request = v1::FindGroupRequest { group: group.to_owned() };
                Ok(connect(&cluster.node(id)?.address).await?.find_group(request).await?.into_inner())
            };
            match request_future.await {
                Ok(found) if found.leader != 0 && cluster.node(found.leader)?.is_running() => return Ok(found),
                Ok(found) => last = anyhow::anyhow!("node {id} knows of leader {}", found.leader),
                Err(error) => last = error,
            }
        }
        Err(last)
    })
    .await
}

/// Waits until a group has the coordinator that it keeps. A [`Member`] does not follow a change of the coordinator.
///
/// # Errors
/// As [`find`] and [`topic::wait_for_preferred_leaders`].
pub async fn wait_for_preferred_coordinator(cluster: &ProcessCluster, group: &str) -> anyhow::Result<()> {
    // The first search creates the shards.
    find(cluster, group).await?;

    topic::wait_for_preferred_leaders(&cluster.client().await?, "__groups").await
}

/// A join request without a member name, and with a session timeout that a busy machine does not reach. Tests override
/// the fields that they need.
pub fn join(group: &str, topics: &[&str], instance: &str) -> Join {
    Join {
        group: group.to_owned(),
        topics: topics.iter().map(|topic| (*topic).to_owned()).collect(),
        session_timeout_ms: 60_000,
        instance: Bytes::copy_from_slice(instance.as_bytes()),
        ..Join::default()
    }
}

/// A member's stream. It sends heartbeats until it is dropped or [`Member::silence`] is called.
#[derive(Debug)]
pub struct Member {
    /// The response to its join.
    pub joined: Joined,
    /// Its latest assignment.
    pub assignment: Assignment,
    join: Join,
    address: String,
    requests: mpsc::Sender<v1::MemberRequest>,
    events: Streaming<v1::MemberResponse>,
    heartbeats: JoinHandle<()>,
}

impl Drop for Member {
    fn drop(&mut self) {
        self.heartbeats.abort();
    }
}

impl Member {
    /// Joins at the group's coordinator, retrying while the coordinator changes.
    ///
    /// # Errors
    /// The join does not succeed in time.
    pub async fn join(cluster: &ProcessCluster, join: Join) -> anyhow::Result<Self> {
        eventually(LIMIT, "a member joins", || async {
            let leader = find(cluster, &join.group).await?.leader;
            Self::join_at(&cluster.node(leader)?.address, join.clone()).await
        })
        .await
    }

    /// Makes one attempt to join at one node.
    ///
    /// # Errors
    /// The join is rejected. The error text starts with the reason code.
    pub async fn join_at(address: &str, join: Join) -> anyhow::Result<Self> {
        let (requests, sent) = mpsc::channel(16);
        requests.send(v1::MemberRequest { action: Some(Action::Join(join.clone())) }).await?;
        let mut events = connect(address).await?.member(ReceiverStream::new(sent)).await?.into_inner();
        let joined = match next(&mut events).await? {
            Event::Joined(joined) => joined,
            Event::Ended(error) => bail!("{}: {}", error.reason, error.message),
            other => bail!("unexpected response to a join: {other:?}"),
        };
        let heartbeat_sender = requests.clone();
        let every = Duration::from_millis(joined.heartbeat_interval_ms);
        let heartbeats = tokio::spawn(async move {
            let heartbeat = || v1::MemberRequest { action: Some(Action::Heartbeat(Heartbeat {})) };
            while heartbeat_sender.send(heartbeat()).await.is_ok() {
                tokio::time::sleep(every).await;
            }
        });
        let address = address.to_owned();
        let assignment = Assignment::default();
        Ok(Self { joined, assignment, join, address, requests, events, heartbeats })
    }

    /// Stops the heartbeats.
    pub fn silence(&self) {
        self.heartbeats.abort();
    }

    /// The request for rejoining as the same instance.
    pub fn rejoin(&self) -> Join {
        Join { member_id: self.joined.member_id, ..self.join.clone() }
    }

    /// Applies the next assignment and immediately releases revoked partitions, like a member with no records in
    /// progress.
    ///
    /// # Errors
    /// The membership ends (the error text starts with the reason code), or no event arrives.
    pub async fn reassigned(&mut self) -> anyhow::Result<()> {
        let assignment = self.next_assignment().await?;
        let kept: Vec<&Claim> = assignment.partitions.iter().filter_map(|given| given.claim.as_ref()).collect();
        let revoked: Vec<Claim> = self.claims().into_iter().filter(|held| !kept.contains(&held)).collect();
        self.assignment = assignment;
        if !revoked.is_empty() {
            self.send(Action::Released(Released { claims: revoked })).await?;
        }
        Ok(())
    }

    /// Returns the next assignment without applying it.
    ///
    /// # Errors
    /// As [`Self::reassigned`].
    pub async fn next_assignment(&mut self) -> anyhow::Result<Assignment> {
        loop {
            match next(&mut self.events).await? {
                Event::Assignment(assignment) => return Ok(assignment),
                Event::Alive(_) => {}
                Event::Ended(error) => bail!("{}: {}", error.reason, error.message),
                Event::Joined(_) => bail!("the member has already joined"),
            }
        }
    }

    /// Applies assignments until the member holds `count` partitions.
    ///
    /// # Errors
    /// The wait times out, or the membership ends.
    pub async fn holds(&mut self, count: usize) -> anyhow::Result<()> {
        let what = format!("member {} holds {count} partitions", self.joined.member_id);
        within(LIMIT, &what, async {
            while self.assignment.partitions.len() != count {
                self.reassigned().await?;
            }
            Ok(())
        })
        .await
    }

    /// Skips events until the membership ends, and returns the reason code.
    ///
    /// # Errors
    /// The stream fails without a reason.
    pub async fn ended(&mut self) -> anyhow::Result<String> {
        within(LIMIT, "the membership ends", async {
            loop {
                match next(&mut self.events).await? {
                    Event::Ended(error) => return Ok(error.reason),
                    _ => continue,
                }
            }
        })
        .await
    }

    /// The claims of the current assignment.
    pub fn claims(&self) -> Vec<Claim> {
        self.assignment.partitions.iter().filter_map(|given| given.claim.clone()).collect()
    }

    /// The claim number of each assigned partition.
    pub fn held(&self) -> BTreeMap<u32, u64> {
        self.claims().into_iter().map(|claim| (claim.partition, claim.claim)).collect()
    }

    /// The group's committed offset for a partition at the time of the assignment.
    pub fn committed(&self, partition: u32) -> Option<u64> {
        let is_it = |given: &&v1::member_response::Assigned| {
            given.claim.as_ref().is_some_and(|claim| claim.partition == partition)
        };
        Some(self.assignment.partitions.iter().find(is_it)?.committed.as_ref()?.offset)
    }

    /// Sends a request on the member's stream.
    ///
    /// # Errors
    /// The stream is closed.
    pub async fn send(&self, action: Action) -> anyhow::Result<()> {
        self.requests.send(v1::MemberRequest { action: Some(action) }).await.context("the member's stream is closed")
    }

    /// Leaves, and waits until the stream has ended.
    ///
    /// # Errors
    /// The stream breaks.
    pub async fn leave(mut self) -> anyhow::Result<()> {
        self.silence();
        self.send(Action::Leave(Leave {})).await?;
        within(LIMIT, "the stream of a member that left ends", async {
            while self.events.message().await?.is_some() {}
            Ok(())
        })
        .await
    }

    /// Commits one offset under a claim. Returns the reason code if the commit is rejected.
    ///
    /// # Errors
    /// The RPC fails.
    pub async fn commit(&self, claim: &Claim, offset: u64) -> anyhow::Result<Option<String>> {
        commit(&self.address, &self.join.group, self.joined.member_id, claim, offset).await
    }
}

/// Commits one offset at one node. Returns the reason code if the entry is rejected.
///
/// # Errors
/// The RPC fails.
pub async fn commit(
    address: &str,
    group: &str,
    member_id: u64,
    claim: &Claim,
    offset: u64,
) -> anyhow::Result<Option<String>> {
    let committed = v1::Committed { offset, state: Bytes::from_static(b"state"), record_time_ms: 1_000 };
    let entry = v1::commit_request::Entry { claim: Some(claim.clone()), committed: Some(committed), log_start: 0 };
    let request = v1::CommitRequest { group: group.to_owned(), member_id, entries: vec![entry], number: 0 };
    let response = within(LIMIT, "a response to a commit", async {
        Ok(connect(address).await?.commit(request).await?.into_inner())
    })
    .await?;
    ensure!(response.results.len() == 1, "{response:?}");
    Ok(response.results.into_iter().find_map(|result| result.error).map(|error| error.reason))
}

async fn next(events: &mut Streaming<v1::MemberResponse>) -> anyhow::Result<Event> {
    let event = async { events.message().await?.context("the member's stream ended") };
    within(LIMIT, "an event for a member", event).await?.event.context("no event")
}
