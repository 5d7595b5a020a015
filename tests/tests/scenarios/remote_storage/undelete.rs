//! Who can undelete a topic, and what comes back with it.

use anyhow::{Context as _, ensure};
use busbar_client::{Client, ClientError, GroupConsumer, Permission, Record, TopicOptions, v1};
use busbar_proto::ops::RestoreRequest;
use busbar_tests::{
    process::ProcessCluster,
    secure::create_user,
    wait::{eventually, within},
};

use super::LIMIT;

const TOPIC: &str = "orders.eu";

/// Returns the names of the restored topics, once they serve.
async fn undelete(client: &Client, new_name: &str) -> anyhow::Result<Vec<String>> {
    let mut request = RestoreRequest::default();
    request.deleted = true;
    request.topics = vec![TOPIC.to_owned()];
    request.new_name = new_name.to_owned();
    let restores = client.admin().restores();
    let report = restores.start(&request).await?;
    ensure!(report.is_complete, "{:?}", report.warnings);

    eventually(LIMIT, "the restore ends", || async {
        ensure!(restores.list().await?.is_empty(), "it runs");
        Ok(())
    })
    .await?;
    Ok(report.topics.into_iter().map(|topic| topic.name).collect())
}

fn is_denied(result: anyhow::Result<Vec<String>>) -> bool {
    let error = result.err().and_then(|error| error.downcast::<ClientError>().ok());
    matches!(error, Some(ClientError::Refused(refusal)) if refusal.denies_access())
}

/// Publishes a record, and returns the offset of the next one that `member` finishes.
async fn next_offset(client: &Client, member: &mut GroupConsumer) -> anyhow::Result<u64> {
    client.producer(TOPIC).build().await?.send_and_wait("order").await?;
    let record = within(LIMIT, "a record", async { member.next().await?.context("closed") }).await?;
    let offset = record.offset();
    record.ack()?;
    member.commit().await?;
    Ok(offset)
}

#[tokio::test(flavor = "multi_thread")]
async fn the_deleter_gets_the_moment_of_the_deletion_back_and_a_later_owner_nothing() -> anyhow::Result<()> {
    let bucket = tempfile::tempdir()?;
    let url = format!("file://{}", bucket.path().display());
    let settings = [("remote.url", url.as_str()), ("remote.upload_within_ms", "600000"), ("groups.shards", "1")];
    let cluster = ProcessCluster::start_secure(1, &settings).await?;
    let admin = cluster.client().await?;
    let manager = async |name| {
        let token = create_user(&admin, name, &[Permission::Manage("orders.*".into())]).await?;
        cluster.certificates()?.token(&token).connect(&cluster.servers()).await
    };
    let owner = manager("owner").await?;
    let other = manager("other").await?;

    admin.admin().create_topic(TOPIC, TopicOptions { replicas: 1, ..TopicOptions::default() }).await?;
    let mut member = admin.group("billing").topics(["orders.*"]).build().await?;
    assert_eq!(next_offset(&admin, &mut member).await?, 0);
    owner.admin().delete_topic(TOPIC).await?;

    let deleted = owner.admin().restores().list_deleted().await?;
    assert!(deleted[0].in_trash, "{deleted:?}");
    assert_eq!(Vec::from_iter(deleted.iter().map(|it| (&*it.name, &*it.deleted_by))), [(TOPIC, "owner")]);
    assert_eq!(other.admin().restores().list_deleted().await?.len(), 0, "it has deleted nothing");
    for (client, has_hint) in [(&admin, true), (&owner, true), (&other, false)] {
        let error = client.admin().describe_topic(TOPIC).await.err().context("the topic exists")?.to_string();
        assert_eq!(error.contains("busbar restore --deleted"), has_hint, "{error}");
    }
    ensure!(is_denied(undelete(&other, "").await), "another manager of the name has undeleted it");
    ensure!(is_denied(undelete(&owner, "orders.old").await), "only an administrator may rename it");

    assert_eq!(undelete(&owner, "").await?[0], TOPIC);
    assert_eq!(next_offset(&admin, &mut member).await?, 1, "the running member has its offset back");
    member.close().await?;

    // The bucket outlasts a purge.
    owner.admin().delete_topic(TOPIC).await?;
    ensure!(other.admin().restores().purge_deleted(TOPIC).await.is_err(), "another manager of the name has purged it");
    assert_eq!(owner.admin().restores().purge_deleted(TOPIC).await?.purged[0], TOPIC);
    assert_eq!(undelete(&admin, "saved").await?[0], "saved");
    assert_eq!(admin.record("saved", 0, 0).await?.context("no record")?.value(), "order");
    cluster.finish().await
}

#[tokio::test(flavor = "multi_thread")]
async fn an_offset_that_is_stored_during_the_deletion_comes_back() -> anyhow::Result<()> {
    const RECORDS: u64 = 1000;
    let bucket = tempfile::tempdir()?;
    let url = format!("file://{}", bucket.path().display());
    let settings = [("remote.url", url.as_str()), ("remote.upload_within_ms", "600000"), ("groups.shards", "1")];
    let cluster = ProcessCluster::start_kafka(1, &settings).await?;
    let client = cluster.client().await?;
    let admin = client.admin();
    admin.create_topic(TOPIC, TopicOptions { replicas: 1, ..TopicOptions::default() }).await?;
    let producer = client.producer(TOPIC).build().await?;
    for _ in 0..RECORDS {
        drop(producer.send(Record::new("order")).await?);
    }
    producer.flush().await?;

    admin.create_group("billing").await?;
    let topic_id = admin.describe_topic(TOPIC).await?.id;
    let store = |offset| {
        let entry = v1::reset_group_request::Entry { topic_id: topic_id.clone(), partition: 0, offset };
        admin.reset_group("billing", vec![entry], false)
    };
    store(0).await?;
    let store_until_refused = async {
        let mut stored = 0;
        while store((stored + 1) % RECORDS).await.is_ok() {
            stored = (stored + 1) % RECORDS;
        }
        anyhow::Ok(stored)
    };
    let delete = async { anyhow::Ok(admin.purge_topic(TOPIC).await?) };
    let (stored, ()) = tokio::try_join!(within(LIMIT, "the topic is gone", store_until_refused), delete)?;

    undelete(&client, "").await?;
    let states = admin.describe_group("billing").await?.partitions;
    let restored: Vec<_> = states.into_iter().filter_map(|state| Some(state.committed?.offset)).collect();
    assert_eq!(restored, [stored]);
    cluster.finish().await
}
