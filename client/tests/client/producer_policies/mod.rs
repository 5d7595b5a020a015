//! Tests of the policies that act in a producer. The producers run while the policies change.

mod faults;
mod once;
mod settings;
mod shadows;
mod splits;

use busbar_client::{
    Client, ConsumedRecord, Delivered, DeliveryError, PolicyEffect, Producer, ProducerBuilder, Record, StartAt,
};
use serde_json::Value;

use crate::{
    fake::{Cluster, Partition},
    soon, until,
};

/// Replaces all policies with one named "p" that has these sections. It selects topic "t" unless it says otherwise.
async fn apply(cluster: &Cluster, mut sections: Value) {
    sections["name"] = "p".into();
    if sections["topics"].is_null() {
        sections["topics"] = ["t"].as_slice().into();
    }
    cluster.set_policies([sections]).await;
}

async fn build(builder: ProducerBuilder) -> Producer {
    soon("a producer", builder.build()).await.expect("a producer")
}

async fn publish(producer: &Producer, record: Record) -> Result<Delivered, DeliveryError> {
    soon("an outcome", async { producer.send(record).await.expect("accepted").await }).await
}

/// Sends all records before it waits for any.
async fn publish_all(producer: &Producer, records: impl IntoIterator<Item = Record>) -> Vec<Delivered> {
    let mut deliveries = Vec::new();
    for record in records {
        deliveries.push(soon("space", producer.send(record)).await.expect("accepted"));
    }
    soon("the outcomes", futures::future::try_join_all(deliveries)).await.expect("stored")
}

/// Changes every partition of a topic.
fn edit(cluster: &Cluster, topic: &str, change: impl FnMut(&mut Partition)) {
    cluster.edit_all(|state| state.topics.get_mut(topic).expect("the topic").partitions.iter_mut().for_each(change));
}

/// Gives all partitions of a topic this leader, or none for 0.
fn lead(cluster: &Cluster, topic: &str, leader: u64) {
    edit(cluster, topic, |partition| (partition.leader, partition.epoch) = (leader, partition.epoch + 1));
}

/// The values in a topic, partition after partition.
fn values(cluster: &Cluster, topic: &str) -> Vec<String> {
    cluster
        .edit_all(|state| state.topics[topic].partitions.iter().flat_map(|partition| partition.log.values()).collect())
}

/// The first records of a topic.
async fn read(client: &Client, topic: &str, count: usize) -> Vec<ConsumedRecord> {
    let mut consumer = client.consumer(topic).from(StartAt::Earliest).build().await.expect("a consumer");
    let mut records = Vec::new();
    while records.len() < count {
        records.push(soon("a record", consumer.next()).await.expect("readable").expect("not closed"));
    }
    records
}

/// Each effect as `name/version action records`.
fn effects(effects: &[PolicyEffect]) -> Vec<String> {
    let text = |PolicyEffect { policy, action, records, .. }: &PolicyEffect| {
        format!("{}/{} {action} {records}", policy.name, policy.version)
    };
    effects.iter().map(text).collect()
}
