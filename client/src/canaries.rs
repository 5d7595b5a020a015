//! The state of a consumer group's canary, which only the group's coordinator knows.

use std::time::Duration;

use busbar_proto::{
    NodeId, Reason, Refusal,
    ops::{DescribeCanaryRequest, DescribeCanaryResponse, canaries_client::CanariesClient},
    v1::{DescribeGroupRequest, MetadataRequest},
};
use futures::future::BoxFuture;
use tonic::{Code, Response};

use crate::{
    cluster::{Call, Cluster, Repeat, rpc::Rpc as _},
    error::ClientError,
};

const RETRY_DELAY: Duration = Duration::from_millis(100);

/// See [`Admin::describe_canary`](crate::Admin::describe_canary).
pub(crate) fn describe(cluster: &Cluster, group: String) -> BoxFuture<'_, Result<DescribeCanaryResponse, ClientError>> {
    Box::pin(async move {
        let call = Call { what: "describe the group's canary", repeat: Repeat::Safe, timeout: cluster.request_timeout };
        let deadline = cluster.env.now() + call.timeout;
        loop {
            let (coordinator, group) = (find_coordinator(cluster, call, &group).await?, &group);
            let send = |channel| async move {
                let mut request = DescribeCanaryRequest::default();
                request.group.clone_from(group);
                match CanariesClient::new(channel).describe_canary(request).await {
                    // A broker of the first release has no canaries.
                    Err(status) if status.code() == Code::Unimplemented => Ok(Response::new(Default::default())),
                    response => response,
                }
            };
            let unknown = || Refusal::new(Reason::NoLeader, format!("the address of node {coordinator} is not known"));
            let described = match cluster.address_of(coordinator) {
                Some(address) => cluster.call_at(call, &address, send).await,
                None => Err(unknown().into()),
            };
            match described {
                Err(error) if error.reason().is_some_and(Reason::is_retryable) && cluster.env.now() < deadline => {
                    tokio::time::sleep(RETRY_DELAY).await;
                }
                described => return described,
            }
        }
    })
}

/// Unlike `FindGroup`, this does not create the shards, and fails for a group that does not exist.
async fn find_coordinator(cluster: &Cluster, call: Call, group: &str) -> Result<NodeId, ClientError> {
    let request = || DescribeGroupRequest { group: group.to_owned(), direct: false };
    let described = cluster.call(call, |channel| request().send(channel));
    let coordinator = NodeId::new(described.await?.leader);
    if cluster.address_of(coordinator).is_none() {
        let metadata = |channel| MetadataRequest::default().send(channel);
        cluster.learn(&cluster.call(call, metadata).await?.nodes);
    }
    Ok(coordinator)
}
