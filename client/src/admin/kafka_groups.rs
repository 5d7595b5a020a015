//! Asks the coordinators of consumer groups for what no other node knows: the details of the groups that Kafka clients
//! use, and which groups are queues.

use std::time::Duration;

use busbar_proto::ops::{
    DescribeKafkaGroupsRequest, DescribeKafkaGroupsResponse, kafka_groups_client::KafkaGroupsClient,
};
use futures::{StreamExt as _, future::BoxFuture, stream::FuturesUnordered};
use tonic::{Code, Response};

use crate::{
    cluster::{Call, Cluster, Repeat, address::Address},
    error::ClientError,
};

/// A node that hangs delays a listing by this much.
const TIMEOUT: Duration = Duration::from_secs(3);
const RESPONSE_BYTES_MAX: usize = busbar_proto::limits::BATCH_MESSAGE_BYTES_MAX;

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

        let send = move |channel| async move {
            let mut client = KafkaGroupsClient::new(channel).max_decoding_message_size(RESPONSE_BYTES_MAX);
            match client.describe_kafka_groups(request.clone()).await {
                // A broker of the first release has no Kafka groups.
                Err(status) if status.code() == Code::Unimplemented => Ok(Response::new(Default::default())),
                response => response,
            }
        };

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
