//! The `Groups` service: translates requests for the consumer group handlers.
//!
//! A member's stream is one task that reads its requests and pushes its assignments. While the member does not receive,
//! its requests are not read, so its session eventually expires.
//!
//! Another node sets `direct` on a call that this node must answer itself, without forwarding it.

use std::{pin::Pin, sync::Arc, time::Duration};

use busbar_broker::service::{
    Broker, RequestContext,
    diagnostics::{Activity, Registration, Role},
    groups::{
        admin::ResetOffsets,
        handler::{CommitOffsets, JoinGroup},
        membership::Membership,
    },
    validate,
};
use busbar_macros::grpc_service;
use busbar_proto::{
    CommitNumber, MemberId, Reason, Refusal,
    v1::{
        CommitRequest, CommitResponse, DeleteGroupRequest, DeleteGroupResponse, DescribeGroupRequest,
        DescribeGroupResponse, FindGroupRequest, FindGroupResponse, ListGroupsRequest, ListGroupsResponse,
        MemberRequest, MemberResponse, ResetGroupRequest, ResetGroupResponse, WatchReadersRequest,
        WatchReadersResponse, commit_response,
        groups_server::Groups,
        member_request::Action,
        member_response::{Alive, Event, Joined},
    },
};
use futures::Stream;
use tokio::sync::mpsc;
use tokio_stream::wrappers::ReceiverStream;
use tonic::{Request, Response, Status, Streaming};

use super::{admin_read::AdminRead, convert, transport::too_large};

/// Events that may be queued for a member's connection.
const EVENTS_QUEUED: usize = 4;
/// How long a new stream may take to send `Join`.
const JOIN_WAIT: Duration = Duration::from_secs(10);

type Events = mpsc::Sender<Result<MemberResponse, Status>>;

/// The request side of a member's stream.
struct Requests {
    stream: Streaming<MemberRequest>,
    /// Why the stream could not be read; this becomes the status of the call.
    failure: Option<Status>,
}

type MemberEvents = Pin<Box<dyn Stream<Item = Result<MemberResponse, Status>> + Send>>;

pub(super) struct GroupsService {
    broker: Arc<Broker>,
}

impl GroupsService {
    pub(super) fn new(broker: Arc<Broker>) -> Self {
        Self { broker }
    }
}

#[grpc_service]
impl Groups for GroupsService {
    type MemberStream = MemberEvents;

    async fn find_group(&self, request: Request<FindGroupRequest>) -> Result<Response<FindGroupResponse>, Status> {
        let (context, request) = convert::split(request);
        let found = self.broker.groups.find_coordinator(&context, &validate::group_name(&request.group)?).await?;
        let (leader, epoch) = found.leader.map_or((0, 0), |(node, term)| (node.get(), term.get()));
        Ok(Response::new(FindGroupResponse { shard: found.shard.get(), leader, epoch }))
    }

    async fn member(&self, request: Request<Streaming<MemberRequest>>) -> Result<Response<MemberEvents>, Status> {
        let version = super::canaries::member_version(request.metadata())?;
        let reads_replays = request.metadata().get(busbar_proto::headers::REPLAY_TOPICS).is_some_and(|it| it == "true");
        let (events, stream) = mpsc::channel(EVENTS_QUEUED);
        let broker = self.broker.clone();
        let (context, requests) = convert::split(request);

        self.broker.tasks().spawn("member stream", async move {
            let mut requests = Requests { stream: requests, failure: None };
            if let Err(refusal) = serve(&broker, &context, version, reads_replays, &mut requests, &events).await {
                // Bad or expired credentials become the call's status. Any other refusal is sent as the last event.
                if busbar_broker::service::authentication::ends_stream(&refusal) {
                    return drop(events.send(Err(refusal.to_status())).await);
                }
                send(&events, Event::Ended(refusal.to_wire())).await;
            }
            if let Some(status) = requests.failure {
                drop(events.send(Err(status)).await);
            }
        });
        Ok(Response::new(Box::pin(ReceiverStream::new(stream))))
    }

    async fn commit(&self, request: Request<CommitRequest>) -> Result<Response<CommitResponse>, Status> {
        let (context, request) = convert::split(request);
        let commit = commit_request(&self.broker, &context, request)?;
        let results = self.broker.groups.commit(&context, commit).await?;
        let results =
            results.into_iter().map(|result| commit_response::Result { error: result.err().map(|e| e.to_wire()) });
        Ok(Response::new(CommitResponse { results: results.collect() }))
    }

    async fn list_groups(&self, request: Request<ListGroupsRequest>) -> Result<Response<ListGroupsResponse>, Status> {
        let read = AdminRead::begin_if(!request.get_ref().direct, &self.broker, request.metadata()).await;
        let (context, request) = convert::split(request);
        read.respond(self.broker.group_admin.list(&context, request.direct).await)
    }

    async fn describe_group(
        &self,
        request: Request<DescribeGroupRequest>,
    ) -> Result<Response<DescribeGroupResponse>, Status> {
        let read = AdminRead::begin_if(!request.get_ref().direct, &self.broker, request.metadata()).await;
        let (context, DescribeGroupRequest { group, direct }) = convert::split(request);
        let group = validate::group_name(&group)?;
        read.respond(self.broker.group_admin.describe(&context, &group, direct).await)
    }

    async fn watch_readers(
        &self,
        request: Request<WatchReadersRequest>,
    ) -> Result<Response<WatchReadersResponse>, Status> {
        let (context, request) = convert::split(request);
        Ok(Response::new(self.broker.group_admin.watch_readers(&context, &request).await?))
    }

    async fn reset_group(&self, request: Request<ResetGroupRequest>) -> Result<Response<ResetGroupResponse>, Status> {
        let (context, request) = convert::split(request);
        self.broker.group_admin.reset(&context, ResetOffsets::parse(&request)?, request.direct).await?;
        Ok(Response::new(ResetGroupResponse {}))
    }

    async fn delete_group(
        &self,
        request: Request<DeleteGroupRequest>,
    ) -> Result<Response<DeleteGroupResponse>, Status> {
        let (context, DeleteGroupRequest { group, direct }) = convert::split(request);
        let group = validate::group_name(&group)?;
        self.broker.group_admin.delete(&context, &group, direct).await?;
        Ok(Response::new(DeleteGroupResponse {}))
    }
}

pub(super) fn commit_request(
    broker: &Broker,
    context: &RequestContext,
    request: CommitRequest,
) -> Result<CommitOffsets, Refusal> {
    let group = validate::group_name(&request.group)?;
    let log_starts = request.entries.iter().map(|entry| busbar_proto::Offset::new(entry.log_start)).collect();
    let entries = match convert::commit_entries(request.entries) {
        Ok(entries) => entries,
        Err(invalid) => {
            // A node that is not the coordinator reports that, even if the entries are invalid.
            broker.groups.require_coordinator(context, &group)?;
            return Err(invalid);
        }
    };
    let member = MemberId::new(request.member_id);
    let number = CommitNumber::new(request.number);
    Ok(CommitOffsets { group, member, number, entries, log_starts })
}

/// Returns false if the member has disconnected.
async fn send(events: &Events, event: Event) -> bool {
    events.send(Ok(MemberResponse { event: Some(event) })).await.is_ok()
}

/// The member's next request; `None` when its stream has closed or failed. A failure is kept in `requests`.
async fn next(requests: &mut Requests) -> Result<Option<Action>, Refusal> {
    let request = requests.stream.message().await.unwrap_or_else(|status| {
        requests.failure = Some(too_large::correct_status(status));
        None
    });
    let Some(request) = request else { return Ok(None) };
    let empty = || Refusal::new(Reason::InvalidArgument, "a member's request without an action");
    request.action.ok_or_else(empty).map(Some)
}

/// Waits for `Join`, joins the group, and serves the member until its stream ends or it loses its rights.
async fn serve(
    broker: &Broker,
    context: &RequestContext,
    version: String,
    reads_replays: bool,
    requests: &mut Requests,
    events: &Events,
) -> Result<(), Refusal> {
    let timed_out = || Refusal::new(Reason::DeadlineExceeded, "a member's stream must start with Join");
    let first_action = tokio::time::timeout(JOIN_WAIT, next(requests)).await.map_err(|_| timed_out())?;
    let join = match first_action? {
        Some(Action::Join(join)) => join,
        Some(_) => return Err(Refusal::new(Reason::InvalidArgument, "a member's stream must start with Join")),
        None => return Ok(()),
    };

    let request = convert::join_request(join, version, reads_replays)?;
    let membership = broker.groups.join(context, request.clone()).await?;
    let _registrations = register(broker, context, &request, membership.member());
    tokio::select! {
        biased;
        refusal = broker.groups.revoked(context, &request) => Err(refusal),
        ended = serve_member(broker, membership, requests, events) => ended,
    }
}

/// Lists a member among the node's clients while the result is held.
fn register(broker: &Broker, context: &RequestContext, join: &JoinGroup, member: MemberId) -> Vec<Registration> {
    let member = member.get().to_string();
    let mut topics = match &join.patterns {
        Some(selection) => selection.texts(),
        None => join.topics.iter().map(ToString::to_string).collect(),
    };
    topics.retain(|text| !text.starts_with('!'));

    let activities = topics.iter().map(|topic| Activity {
        role: Role::Member,
        topic: topic.as_str(),
        group: join.group.as_str(),
        member: &member,
        version: &join.version,
    });
    activities.map(|activity| broker.diagnostics.clients.register(context, activity)).collect()
}

/// Sends `Joined` and each new assignment, and handles the member's requests. Returns `Ok` when the member leaves or
/// disconnects.
async fn serve_member(
    broker: &Broker,
    mut membership: Membership,
    requests: &mut Requests,
    events: &Events,
) -> Result<(), Refusal> {
    let mut coordinator = membership.watch_coordinator();
    let joined = Joined {
        member_id: membership.member().get(),
        session_timeout_ms: membership.session_timeout_ms(),
        heartbeat_interval_ms: membership.heartbeat_interval_ms(),
        time_ms: broker.clock().unix_ms(),
    };
    if !send(events, Event::Joined(joined)).await {
        return Ok(());
    }

    loop {
        membership.follow_topics().await?;

        // `assignment` returns only a changed assignment, and fails once the membership has ended. So a change of the
        // group or its coordinator only has to wake this loop.
        if let Some(assignment) = membership.assignment()?
            && !send(events, Event::Assignment(convert::assignment(assignment))).await
        {
            return Ok(());
        }
        tokio::select! {
            action = next(requests) => {
                // A member whose stream closes has not left the group, so it may reconnect.
                let Some(action) = action? else { return Ok(()) };
                let stays_open = handle(broker, &membership, action, events).await?;
                if !stays_open {
                    return Ok(());
                }
            }
            () = membership.changed() => {}
            changed = coordinator.changed() => changed?,
            () = events.closed() => return Ok(()),
        }
    }
}

/// Returns false if the stream should close.
async fn handle(broker: &Broker, membership: &Membership, action: Action, events: &Events) -> Result<bool, Refusal> {
    match action {
        Action::Heartbeat(_) => {
            membership.heartbeat()?;
            Ok(send(events, Event::Alive(Alive { time_ms: broker.clock().unix_ms() })).await)
        }
        Action::Released(released) => {
            membership.heartbeat()?;
            membership.release(convert::released_claims(&released.claims)?).await.map(|()| true)
        }
        Action::Leave(_) => membership.leave(broker.clock().unix_ms()).await.map(|()| false),
        Action::Join(_) => Err(Refusal::new(Reason::InvalidArgument, "a member's stream may send Join only once")),
    }
}
