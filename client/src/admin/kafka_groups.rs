//! Asks the coordinators of consumer groups for what no other node knows: the details of the groups that Kafka clients
//! use, and which groups are queues.

use std::time::Duration;

use busbar_proto::ops::{DescribeKafkaGroupsRequest, DescribeKafkaGroupsResponse};
use futures::{StreamExt as _, future::BoxFuture, stream::FuturesUnordered};

use crate::{
    cluster::{Call, Cluster, Repeat, address::Address, rpc::Rpc as _},
    error::ClientError,
};

/// A node that hangs delays a listing by this much.
const TIMEOUT: Duration = Duration::from_secs(3);

/// Asks all nodes at once. Without `group`, merges the groups that each node coordinates. With `group`, returns the
/// first success, which comes from the coordinator. Fails only if no node succeeds.
pub(crate) fn describe(
    cluster: &Cluster,
    group: Option<String>,
) -> BoxFuture<'_, Result<DescribeKafkaGroupsResponse, ClientError>> {
    Box::pin(async move {
        let call =
            Call { what: "describe Kafka groups", repeat: Repeat::Safe, timeout: cluster.request_timeout.min(TIMEOUT) };
        let mut request = DescribeKafkaGroupsRequest::default();
        request.group = group.clone().unwrap_or_default();
        let request = &request;

        let send = move |channel| request.send(channel);
        let ask = |address: Address| async move { cluster.call_at(call, &address, send).await };
        let mut calls: FuturesUnordered<_> = cluster.members().into_iter().map(ask).collect();
        let mut groups = None::<DescribeKafkaGroupsResponse>;
        let mut failure = None;
        while let Some(outcome) = calls.next().await {
            match outcome {
                Ok(response) if group.is_some() => return Ok(response),
                Ok(response) => {
                    let all = groups.get_or_insert_default();
                    all.groups.extend(response.groups);
                    all.queues.extend(response.queues);
                    all.idle.extend(response.idle);
                }
                // A permanent refusal replaces any earlier error, because the other nodes only say that they are not
                // the coordinator.
                Err(error) if error.reason().is_some_and(|reason| !reason.is_retryable()) => failure = Some(error),
                Err(error) => failure = failure.or(Some(error)),
            }
        }

        match (groups, failure) {
            (None, Some(failure)) => Err(failure),
            (groups, _) => Ok(groups.unwrap_or_default()),
        }
    })
}
