//! Descriptions of the cluster's nodes and of this node's disk.

use std::collections::BTreeMap;

use busbar_kafka::{
    ErrorCode,
    messages::{
        describe_cluster::{DescribeClusterBroker, DescribeClusterRequest, DescribeClusterResponse},
        describe_log_dirs::{
            DescribeLogDirsPartition, DescribeLogDirsRequest, DescribeLogDirsResponse, DescribeLogDirsResult,
            DescribeLogDirsTopic,
        },
    },
};
use busbar_machine::catalog::Access;
use busbar_proto::{PartitionId, TopicName};

use super::{Failure, Selection, acls::binding::operation};
use crate::listener::kafka::Call;

/// The value of `endpoint_type` that asks for brokers, as opposed to Kafka's controllers.
const BROKER_ENDPOINTS: i8 = 1;

/// Shows what Metadata shows, so it needs no right either.
pub(in crate::listener::kafka) async fn describe(
    call: &Call,
    request: DescribeClusterRequest,
) -> DescribeClusterResponse {
    if request.endpoint_type != BROKER_ENDPOINTS {
        return DescribeClusterResponse {
            error_code: ErrorCode::MISMATCHED_ENDPOINT_TYPE,
            error_message: Some("Busbar has no separate controllers: use --bootstrap-server".to_owned()),
            ..Default::default()
        };
    }
    let cluster_id = call.broker.metadata.identify().await.1.unwrap_or_default();
    let nodes = call.broker.metadata.kafka_nodes();
    let controller_id = nodes.first().map_or(-1, |node| node.id);
    let brokers = nodes.into_iter().map(|node| DescribeClusterBroker {
        broker_id: node.id,
        host: node.address.host().to_owned(),
        port: node.address.port().into(),
        rack: node.rack,
        is_fenced: false,
    });
    let mut response =
        DescribeClusterResponse { cluster_id, controller_id, brokers: brokers.collect(), ..Default::default() };
    if request.include_cluster_authorized_operations {
        response.cluster_authorized_operations = authorized_operations(call);
    }
    response
}

/// A bit for each operation on the cluster that the caller may use.
fn authorized_operations(call: &Call) -> i32 {
    use operation::{ALTER, ALTER_CONFIGS, CLUSTER_ACTION, CREATE, DESCRIBE, DESCRIBE_CONFIGS, IDEMPOTENT_WRITE};
    let allowed = |access, operations: &'static [i8]| match call.broker.authorizer.allows(&call.context, access) {
        true => operations,
        false => &[],
    };
    let monitoring = allowed(Access::Monitor, &[DESCRIBE, DESCRIBE_CONFIGS]);
    let administration = allowed(Access::Admin, &[CREATE, ALTER, ALTER_CONFIGS, CLUSTER_ACTION]);
    monitoring.iter().chain(administration).fold(1 << IDEMPOTENT_WRITE, |bits, operation| bits | 1 << operation)
}

pub(in crate::listener::kafka) async fn log_dirs(
    call: &Call,
    request: DescribeLogDirsRequest,
) -> DescribeLogDirsResponse {
    let wanted = Selection::new(request.topics.as_ref().map(|all| all.iter().map(|it| (&it.topic, &it.partitions))));
    let is_wanted = |name: &TopicName, partition: PartitionId| wanted.contains(name.as_str(), partition.get() as i32);
    let usage = match call.broker.describe.disk_usage(&call.context, is_wanted).await {
        Ok(usage) => usage,
        Err(refusal) => {
            return DescribeLogDirsResponse { error_code: Failure::of_cluster(refusal).code, ..Default::default() };
        }
    };
    let signed = |bytes: u64| i64::try_from(bytes).unwrap_or(i64::MAX);
    let mut topics: BTreeMap<&str, Vec<DescribeLogDirsPartition>> = BTreeMap::new();
    for ((name, partition), &bytes) in &usage.replica_bytes {
        let (name, partition_index) = (name.as_str(), partition.get() as i32);
        let size = DescribeLogDirsPartition { partition_index, partition_size: signed(bytes), ..Default::default() };
        topics.entry(name).or_default().push(size);
    }
    let topics =
        topics.into_iter().map(|(name, partitions)| DescribeLogDirsTopic { name: name.to_owned(), partitions });
    let directory = DescribeLogDirsResult {
        log_dir: call.broker.config().node.data_dir.display().to_string(),
        topics: topics.collect(),
        usable_bytes: signed(usage.free_bytes),
        ..Default::default()
    };
    DescribeLogDirsResponse { results: vec![directory], ..Default::default() }
}
