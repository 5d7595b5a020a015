//! Unary calls: to one node, or to any node with failover between them. A change that may have been applied is never
//! sent again.

use std::{any::Any, future::Future, time::Duration};

use busbar_proto::{ErrorCode, NodeId, Reason, Refusal};
use futures::{StreamExt, TryFutureExt, future::BoxFuture, stream::FuturesUnordered};
use tokio::time::Instant;
use tonic::{Response, Status};

use super::{
    Cluster,
    address::Address,
    channel::Channel,
    error::{ClientError, TransportError},
    probe,
    rpc::Rpc,
};
use crate::resilience::RETRY_BACKOFF;

/// How long to wait for one node's response to a call that other nodes could serve.
pub(super) const RESPONSE_TIMEOUT: Duration = Duration::from_secs(5);
/// If a node has not responded after this long, the call is also sent to the next node and the first response wins. A
/// frozen or unreachable node then costs this delay, not a timeout.
const HEDGE_DELAY: Duration = Duration::from_millis(250);

/// Whether a call may be repeated after its connection broke.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Repeat {
    /// Always: the call is a read or is idempotent.
    Safe,
    /// Only if the call certainly was not sent. Such a call is sent only to a node that has just responded.
    Unsent,
}

/// How a call is made.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Call {
    /// For messages: "create topic".
    pub(crate) what: &'static str,
    pub(crate) repeat: Repeat,
    pub(crate) timeout: Duration,
}

impl Call {
    /// An administrative change. Its timeout is long, because the catalog's leader must replicate it first.
    pub(crate) fn change(what: &'static str) -> Self {
        Self { what, repeat: Repeat::Unsent, timeout: Duration::from_secs(30) }
    }
}

/// A response of any type, so that the failover code is compiled once and not for each RPC.
type AnyResponse = Box<dyn Any + Send>;
type Sending<'a> = BoxFuture<'a, Result<AnyResponse, Status>>;
type SendFn<'a> = dyn Fn(Channel) -> Sending<'a> + Sync + 'a;

/// The result of a call to one node.
enum NodeResult {
    Done(AnyResponse),
    Failed(ClientError),
    /// Try the next node. After the last one, wait for at least `wait` and start another round.
    Next {
        error: ClientError,
        wait: Option<Duration>,
        node_status: NodeStatus,
    },
}

/// Why a node did not serve a call.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum NodeStatus {
    Unreachable,
    /// The connection broke during the call. The node may be reachable again at once.
    Broken,
    /// The node does not know the topic or partition. It may lag behind other nodes that do.
    UnknownTopic,
    /// The node is of an older release. During a rolling upgrade, a new node's gateway must find a node that is not.
    LacksCall,
    Refused,
}

/// The summary of a round in which no node served the call.
#[derive(Default)]
struct Round {
    /// The error to report: the latest, unless an earlier error [outranks](ClientError::outranks) it.
    last: Option<ClientError>,
    /// The longest delay that a node requested.
    wait: Option<Duration>,
    /// Whether any node was reachable.
    any_reachable: bool,
    /// Whether any connection broke during the call.
    broken: bool,
    /// The error of a node that does not know the topic, the partition or the call.
    unknown: Option<ClientError>,
    /// Whether some node refused the call for another reason than those of `unknown`.
    any_refused: bool,
}

impl Round {
    /// Notes why one node did not serve the call.
    fn add(&mut self, error: ClientError, wait: Option<Duration>, node_status: NodeStatus) {
        match node_status {
            NodeStatus::UnknownTopic => {
                self.any_reachable = true;
                self.unknown = Some(error);
                return;
            }
            NodeStatus::LacksCall => {
                self.any_reachable = true;
                self.unknown.get_or_insert(error);
                return;
            }
            NodeStatus::Refused => {
                self.any_reachable = true;
                self.any_refused = true;
            }
            NodeStatus::Broken => self.broken = true,
            NodeStatus::Unreachable => {}
        }

        self.wait = self.wait.max(wait);
        // A node's own reason says more than that another node is down.
        let hides_refusal = self.any_refused && error.has_no_side_effects();
        let is_outranked = hides_refusal || self.last.as_ref().is_some_and(|earlier| earlier.outranks(&error));
        let keeps_earlier_error = node_status != NodeStatus::Refused && is_outranked;
        if !keeps_earlier_error {
            self.last = Some(error);
        }
    }
}

impl Cluster {
    /// A call that only reads or is idempotent, with the request timeout.
    pub(crate) fn repeatable(&self, what: &'static str) -> Call {
        Call { what, repeat: Repeat::Safe, timeout: self.request_timeout }
    }

    /// Sends a [repeatable](Self::repeatable) request to any node.
    pub(crate) async fn ask<R: Rpc>(&self, what: &'static str, request: &R) -> Result<R::Response, ClientError> {
        self.call(self.repeatable(what), |channel| request.send(channel)).await
    }

    /// Sends a [change](Call::change) to any node.
    pub(crate) async fn change<R: Rpc>(&self, what: &'static str, request: &R) -> Result<R::Response, ClientError> {
        self.call(Call::change(what), |channel| request.send(channel)).await
    }

    /// Sends a request to any node, as [`Self::call`] does.
    pub(crate) async fn send<R: Rpc>(&self, call: Call, request: &R) -> Result<R::Response, ClientError> {
        self.call(call, |channel| request.send(channel)).await
    }

    /// Sends a request, once, that only `node` may serve.
    pub(crate) async fn send_to<R: Rpc>(
        &self,
        call: Call,
        node: NodeId,
        address: &Address,
        request: &R,
    ) -> Result<R::Response, ClientError> {
        let send = |channel: Channel| request.send(channel.only(node));
        self.call_at(call, address, send).await
    }

    /// Tries the nodes in rounds until one serves the call, one refuses it permanently, or the timeout expires. The
    /// first round without a reachable node ends the call, because the caller decides whether to wait for a cluster
    /// that is down. A broken connection allows one more round.
    pub(crate) async fn call<T, F>(&self, call: Call, send: impl Fn(Channel) -> F + Sync) -> Result<T, ClientError>
    where
        T: Send + 'static,
        F: Future<Output = Result<Response<T>, Status>> + Send,
    {
        self.dispatch(call, None, &|channel| erase(send(channel))).await.map(downcast)
    }

    /// Calls one node, once.
    pub(crate) async fn call_at<T, F>(
        &self,
        call: Call,
        address: &Address,
        send: impl Fn(Channel) -> F + Sync,
    ) -> Result<T, ClientError>
    where
        T: Send + 'static,
        F: Future<Output = Result<Response<T>, Status>> + Send,
    {
        self.dispatch(call, Some(address), &|channel| erase(send(channel))).await.map(downcast)
    }

    fn dispatch<'a>(
        &'a self,
        call: Call,
        only: Option<&'a Address>,
        send: &'a SendFn<'_>,
    ) -> BoxFuture<'a, Result<AnyResponse, ClientError>> {
        Box::pin(async move {
            if call.what != super::connect::CONNECT {
                self.check_connected().await?;
            }

            let Some(address) = only else { return self.try_in_rounds(call, send).await };
            match self.try_node(call, address, self.env.now() + call.timeout, send).await {
                NodeResult::Done(response) => Ok(response),
                NodeResult::Failed(error) | NodeResult::Next { error, .. } => Err(error),
            }
        })
    }

    /// Repeats rounds over all nodes, with a backoff between them, while another round could succeed in time.
    async fn try_in_rounds(&self, call: Call, send: &SendFn<'_>) -> Result<AnyResponse, ClientError> {
        let deadline = self.env.now() + call.timeout;
        let mut backoff = RETRY_BACKOFF;
        let mut may_retry_broken = true;
        loop {
            let addresses = self.candidates();
            let started = self.env.now();
            let round = match self.try_all_nodes(call, &addresses, deadline, send).await {
                Ok(final_result) => return final_result,
                Err(round) => round,
            };

            // One node may lag, so a topic or call is unknown only if all nodes that have responded say so.
            if !round.any_refused
                && let Some(unknown) = round.unknown
            {
                return Err(unknown);
            }

            let last_error = round.last.unwrap_or(ClientError::Closed);
            if !round.any_reachable {
                if self.tasks.has_runtime_ended() {
                    return Err(ClientError::RuntimeEnded);
                }

                // A node whose connection broke may accept a new one at once, which is worth one more round.
                let tries_again = round.broken && may_retry_broken;
                if !tries_again {
                    return Err(naming_all_nodes(last_error, addresses));
                }
                may_retry_broken = false;
            }

            let resume = self.env.now() + backoff.next_jittered(self.env.random(), round.wait);

            // A change that the deadline cuts short has an unknown outcome, which would hide why the nodes refuse it.
            // So another round starts only if it may take as long again as the last one, up to `RESPONSE_TIMEOUT` more.
            let needed = match call.repeat {
                Repeat::Unsent if round.any_refused => {
                    let last_round = self.env.now().saturating_duration_since(started);
                    last_round + last_round.min(RESPONSE_TIMEOUT)
                }
                _ => Duration::ZERO,
            };
            if resume + needed >= deadline {
                return Err(timeout(call, &last_error));
            }
            crate::time::sleep_until(resume).await;
        }
    }

    /// One round. Tries the next node when the previous one has failed or, for a repeatable call, is slow. `Ok` holds
    /// the call's final result, which may be an error. `Err` means that no node served the call, and another round may
    /// follow.
    async fn try_all_nodes(
        &self,
        call: Call,
        addresses: &[Address],
        deadline: Instant,
        send: &SendFn<'_>,
    ) -> Result<Result<AnyResponse, ClientError>, Round> {
        let mut round = Round::default();
        let mut waiting = addresses.iter();
        let mut in_flight = FuturesUnordered::new();
        in_flight.extend(waiting.next().map(|address| self.try_node(call, address, deadline, send)));

        while !in_flight.is_empty() {
            let may_hedge = call.repeat == Repeat::Safe && waiting.len() > 0;
            let response = tokio::select! {
                biased;
                response = in_flight.next() => response,
                () = crate::time::sleep(HEDGE_DELAY), if may_hedge => None,
            };

            match response {
                Some(NodeResult::Done(response)) => return Ok(Ok(response)),
                Some(NodeResult::Failed(error)) => return Ok(Err(error)),
                Some(NodeResult::Next { error, wait, node_status }) => round.add(error, wait, node_status),
                // The hedge delay has passed. The slow calls stay in flight beside the next one.
                None => {}
            }
            in_flight.extend(waiting.next().map(|address| self.try_node(call, address, deadline, send)));
        }
        Err(round)
    }

    /// Sends the call to one node. If the connection breaks during a change, the outcome is unknown and the call fails
    /// for good. To make that rare, a change is sent only after the node has answered a probe.
    async fn try_node(&self, call: Call, address: &Address, deadline: Instant, send: &SendFn<'_>) -> NodeResult {
        let channel = match self.pool.channel(address) {
            Ok(channel) => channel,
            Err(error) => return NodeResult::Failed(error),
        };

        // A busy connection may respond late. The keep-alive detects a frozen node sooner.
        let time_left = deadline.saturating_duration_since(self.env.now());
        if call.repeat == Repeat::Unsent
            && let Err(failure) = probe::probe(channel.clone(), time_left).await
        {
            self.avoid(address);
            let node_status = if failure.was_connected() { NodeStatus::Broken } else { NodeStatus::Unreachable };
            let error = ClientError::Unreachable { addresses: vec![address.clone()], source: failure.before_sending() };
            return NodeResult::Next { error, wait: None, node_status };
        }

        // A change may take long; a read moves on to another node sooner.
        let node_timeout = match call.repeat {
            Repeat::Safe => RESPONSE_TIMEOUT.min(call.timeout),
            Repeat::Unsent => call.timeout,
        };
        let until = deadline.min(self.env.now() + node_timeout);

        let mut node_status = NodeStatus::Unreachable;
        let failure = match crate::time::timeout_at(until, send(channel.clone())).await {
            Ok(Ok(response)) => {
                self.refresh_nodes(channel);
                self.prefer(address);
                return NodeResult::Done(response);
            }
            Ok(Err(status)) => match Refusal::from_status(&status) {
                Some(refusal) if status.code() == tonic::Code::Unimplemented => {
                    let node_status = NodeStatus::LacksCall;
                    return NodeResult::Next { error: refusal.into(), wait: None, node_status };
                }
                Some(refusal) => return refused(call, refusal),
                // tonic's code for a message above the client's own limit. Another node would be no different.
                None if status.code() == tonic::Code::OutOfRange => {
                    let text = format!("a message to or from {address} is too large: {}", status.message());
                    return NodeResult::Failed(ClientError::Protocol(text));
                }
                None if status.source_is_missing() => return not_a_broker(address, &status),
                None => {
                    let failure = TransportError::of(&status);
                    node_status = if failure.was_connected() { NodeStatus::Broken } else { node_status };
                    failure
                }
            },
            Err(_) => TransportError::timed_out(node_timeout),
        };

        if failure.was_connected() && call.repeat == Repeat::Unsent {
            let address = address.clone();
            return NodeResult::Failed(ClientError::Interrupted { what: call.what, address, source: failure });
        }

        let error = ClientError::Unreachable { addresses: vec![address.clone()], source: failure };
        NodeResult::Next { error, wait: None, node_status }
    }
}

fn erase<'a, T: Send + 'static>(sending: impl Future<Output = Result<Response<T>, Status>> + Send + 'a) -> Sending<'a> {
    Box::pin(sending.map_ok(|response| Box::new(response.into_inner()) as AnyResponse))
}

fn downcast<T: 'static>(response: AnyResponse) -> T {
    *response.downcast().expect("the response has the type that was erased")
}

/// Makes the error of one unreachable node name all the nodes that were tried.
fn naming_all_nodes(error: ClientError, addresses: Vec<Address>) -> ClientError {
    match error {
        ClientError::Unreachable { source, .. } => ClientError::Unreachable { addresses, source },
        other => other,
    }
}

fn refused(call: Call, refusal: Refusal) -> NodeResult {
    // Every node refuses a change above a storage quota, perhaps for hours. The caller decides whether to wait.
    if call.repeat == Repeat::Unsent && refusal.error_code() == Some(ErrorCode::Throttled) {
        return NodeResult::Failed(refusal.into());
    }

    let node_status = match refusal.reason {
        Reason::UnknownTopic | Reason::UnknownPartition if call.repeat == Repeat::Safe => NodeStatus::UnknownTopic,
        _ => NodeStatus::Refused,
    };
    let again = node_status == NodeStatus::UnknownTopic
        || refusal.reason.is_retryable() && (call.repeat == Repeat::Safe || refusal.reason.has_no_side_effects());
    let wait = refusal.retry_after;
    let error = ClientError::Refused(refusal);
    if again { NodeResult::Next { error, wait, node_status } } else { NodeResult::Failed(error) }
}

fn not_a_broker(address: &Address, status: &Status) -> NodeResult {
    let response = if status.message().is_empty() { status.code().description() } else { status.message() };
    let text = format!("{address} is not a broker's client port: it responded with {response:?}");
    NodeResult::Next { error: ClientError::Protocol(text), wait: None, node_status: NodeStatus::Unreachable }
}

fn timeout(call: Call, last: &ClientError) -> ClientError {
    match last {
        // The broker's refusal is more useful than the elapsed time.
        ClientError::Refused(refusal) => ClientError::Refused(refusal.clone()),
        last => ClientError::Timeout { what: call.what.to_owned(), waited: call.timeout, last: last.to_string() },
    }
}

/// Distinguishes a status sent by a peer from one created locally for a failed connection.
trait MadeByPeer {
    fn source_is_missing(&self) -> bool;
}

impl MadeByPeer for Status {
    fn source_is_missing(&self) -> bool {
        std::error::Error::source(self).is_none() && self.code() != tonic::Code::Unavailable
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_change_above_a_quota_is_left_to_the_caller_however_long_its_timeout() {
        let call = Call { what: "start the restore", repeat: Repeat::Unsent, timeout: Duration::from_secs(3600) };

        let above_quota = refused(call, ErrorCode::Throttled.refusal("full"));
        assert!(matches!(above_quota, NodeResult::Failed(error) if error.is_retryable()));
        assert!(matches!(refused(call, Refusal::new(Reason::Overloaded, "busy")), NodeResult::Next { .. }));
    }
}
