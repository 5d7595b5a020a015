//! What the command, the gateway, `busbar push` and the project's tests need beyond the client's API. Any release may
//! change it. A function without a comment calls the private method of its name.

use std::{ops::Range, sync::Arc, time::Duration};

pub use busbar_delivery::{
    carry::{Carried, Translation},
    progress::{self, Progress},
    queue_state,
    times::Times,
};
use busbar_proto::{Refusal, batch::FlatRecord, ops, v1};
use futures::future::BoxFuture;

#[cfg(feature = "contexts")]
pub use crate::target::{Context, Contexts};
use crate::{
    Admin, Client, ClientError, Condition, ConsumedRecord, Consumer, ConsumerBuilder, Delivery, KeyError, Keys,
    Producer, Record, ShadowBuilder, StoredOnce, Version,
    env::{Dialer, Env},
    resilience::full_disk::FullDisk,
};
pub use crate::{
    admin::topic_options::{check_topic_change, grow_topic},
    cluster::{
        rack::{RackEvent, RackEvents},
        tls::{CA_VARIABLE, CERT_VARIABLE, KEY_VARIABLE},
        token_source::TOKEN_VARIABLE,
    },
    concurrent::{COSTLY_CALLS_AT_ONCE, InOrder, LOOKUPS_AT_ONCE, all, in_order, try_all},
    consumer::{
        fetch_budget::FetchBudget,
        shared_topic::{SharedConsumer, SharedTopic},
        span::SpanReader,
    },
    data_loss::LossWarning,
    decompression::DecompressionBudget,
    group::{
        control::Settlement,
        internal::*,
        worker::runner::{Runner, run_with},
    },
    keys::Idempotency,
    patterns::{request::responder::serve_request, shadow::CopyScope},
    table::current::{LastRecord, take_value},
    target::{
        CONTEXT_VARIABLE, Credentials, Flags, LOCAL_DIR, SERVER_VARIABLE, Target, Token, contexts_path,
        default_servers, has_all,
    },
};

/// Makes the publishes of this client fail on a full disk, instead of waiting for space until their timeouts.
pub fn report_full_disks(client: &Client) {
    *client.cluster.full_disk.lock() = FullDisk::Report;
}

/// Waits until the lock is valid beyond `known`, and returns the end of its validity, or why it is lost. Cancel safe.
pub async fn lock_validity_beyond(
    lock: &crate::Lock,
    known: Option<tokio::time::Instant>,
) -> Result<tokio::time::Instant, crate::LockError> {
    lock.validity_beyond(known).await
}

/// The refusal that a publish of this producer would get for a lack of rights.
pub fn publish_denial<'a>(client: &'a Client, producer: &'a Producer) -> BoxFuture<'a, Option<Refusal>> {
    Box::pin(crate::publish_check::denial(&client.cluster, producer))
}

/// Like [`Client::shadow`], for a part of a topic in the cluster of `source`.
pub fn copy_from(target: &Client, source: &Client, from: &str, to: &str, scope: CopyScope) -> ShadowBuilder {
    target.shadow(from, to).scoped(source.cluster.clone(), scope)
}

/// The queues, and the groups that Kafka clients have used last, on the nodes that respond.
pub async fn list_group_types(client: &Client) -> Result<ops::DescribeKafkaGroupsResponse, ClientError> {
    crate::admin::kafka_groups::describe(&client.cluster, None).await
}

/// Describes the node of another cluster that has taken a broker's address, while no broker responds.
pub fn other_cluster(client: &Client) -> Option<String> {
    client.cluster.pool.reachability.other_cluster().filter(|_| !client.connection().is_connected())
}

/// Reports when reads leave the client's rack, and when they return.
pub fn rack_events(client: &Client) -> RackEvents {
    RackEvents::new(&client.cluster)
}

/// [`Admin::reset_group`], for callers that know whether the user means to go back.
pub async fn apply_reset(admin: &Admin, request: v1::ResetGroupRequest) -> Result<(), ClientError> {
    admin.apply_reset(request).await
}

pub fn span(builder: ConsumerBuilder, partition: u32, offsets: Range<u64>, patience: Duration) -> SpanReader {
    builder.span(partition, offsets, patience)
}

pub async fn filter_warning(consumer: &Consumer) -> Option<String> {
    consumer.filter_warning().await
}

pub fn is_decompressing(consumer: &Consumer) -> bool {
    consumer.is_decompressing()
}

pub fn has_met_erasure(consumer: &Consumer) -> bool {
    consumer.has_met_erasure()
}

pub fn detached(record: &ConsumedRecord) -> ConsumedRecord {
    record.detached()
}

pub fn flattened(record: &ConsumedRecord) -> FlatRecord {
    record.flattened()
}

pub fn from_flat(topic: Arc<str>, flat: &FlatRecord) -> ConsumedRecord {
    ConsumedRecord::from_flat(topic, flat)
}

pub fn payload_bytes(record: &ConsumedRecord) -> usize {
    record.payload_bytes()
}

pub async fn publish_list_once(
    producer: &Producer,
    key: &[u8],
    content_key: &[u8],
    records: &[Record],
) -> Result<Vec<Result<StoredOnce, Refusal>>, Refusal> {
    producer.publish_list_once(key, content_key, records).await
}

/// [`Keys::publish_if`] under an idempotency key. The flag tells that the key was used with other records or conditions.
/// The version is then that of the first record of that earlier call, and nothing is stored.
pub async fn publish_if_once<'a>(
    keys: &Keys,
    records: Vec<Record>,
    conditions: Vec<Condition>,
    idempotency: impl Into<Idempotency<'a>>,
) -> Result<(Version, bool), KeyError> {
    keys.write(records, conditions, Some(idempotency.into())).await
}

pub fn is_unsplit(delivery: &Delivery) -> bool {
    delivery.is_unsplit()
}

pub fn has_key_index(producer: &Producer) -> bool {
    producer.has_key_index()
}

pub fn has_timestamp_in_seconds(record: &Record) -> bool {
    record.has_timestamp_in_seconds()
}

pub fn with_tls_dialer(env: Env, dialer: Arc<dyn Dialer>) -> Env {
    env.with_tls_dialer(dialer)
}
