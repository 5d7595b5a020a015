//! ACLs on open streams, on nodes that lag, restart or lose the quorum, in the permissive mode, and in the audit log.

use anyhow::{Context as _, ensure};
use busbar_client::{ErrorCode, Permission, Reason, Refusal};
use busbar_proto::{
    ops::{ReadProducerBatchesRequest, acls_client::AclsClient},
    v1::{
        AllocateProducerRequest, MetadataRequest, PublishRequest, broker_client::BrokerClient,
        publish_response::Outcome,
    },
};
use busbar_tests::{
    process::ProcessCluster,
    wait::{eventually, within},
    wire,
};
use bytes::Bytes;
use tokio::sync::mpsc;
use tokio_stream::wrappers::ReceiverStream;
use tonic::transport::Channel;

use crate::acls::{LIMIT, User};

/// The refusal, if any, of a request for a topic's metadata.
async fn describe(channel: &Channel, topic: &str) -> anyhow::Result<Option<Refusal>> {
    let response = BrokerClient::new(channel.clone()).metadata(MetadataRequest { topics: vec![topic.into()] }).await;
    response.err().map(|status| Refusal::from_status(&status).with_context(|| status.to_string())).transpose()
}

fn is_denied(refusal: Option<&Refusal>) -> bool {
    refusal.and_then(Refusal::error_code) == Some(ErrorCode::PermissionDenied)
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs an optimised build"]
async fn a_publish_stream_is_denied_by_topic_and_by_producer() -> anyhow::Result<()> {
    let cluster = ProcessCluster::start_secure(1, &[]).await?;
    let admin = User::admin(&cluster, &["a", "b", "secret"]).await?;
    admin.ok("acl allow app --publish a --publish b").await?;
    let channel = cluster.certificates()?.client("app").await?.channel(&cluster.servers()).await?;
    let claim = AllocateProducerRequest { producer_name: "theirs".into(), ..Default::default() };
    let mut as_admin = BrokerClient::new(cluster.admin().channel(&cluster.servers()).await?);
    let theirs = as_admin.allocate_producer(claim).await?.into_inner().producer_id;
    let (requests, sent) = mpsc::channel(1);
    let mut responses = BrokerClient::new(channel.clone()).publish(ReceiverStream::new(sent)).await?.into_inner();
    let mut publish = async |topic: &str, batch: Bytes| {
        let topic_id = wire::topic_id(&admin.client, topic).await?;
        requests.send(PublishRequest { topic_id, batch, ..Default::default() }).await?;
        let response = within(LIMIT, "a response", async { responses.message().await?.context("the stream ended") });
        anyhow::Ok(match response.await?.outcome.context("no outcome")? {
            Outcome::Acknowledged(_) => None,
            Outcome::Error(error) => Some(Refusal::from_wire(error)),
        })
    };
    let plain = || wire::batch(&["x"]);
    for _ in 0..2 {
        assert_eq!((publish("a", plain()).await?, publish("b", plain()).await?), (None, None));
        let refusal = publish("secret", plain()).await?;
        assert!(is_denied(refusal.as_ref()), "{refusal:?}");
        assert!(!format!("{refusal:?}").contains("secret"), "{refusal:?}");
    }
    admin.ok("acl deny app --publish b").await?;
    admin.ok("acl allow app --publish secret").await?;
    assert!(is_denied(publish("b", plain()).await?.as_ref()));
    assert_eq!((publish("a", plain()).await?, publish("secret", plain()).await?), (None, None));

    // The second batch has a negative base offset, which a partition ignores.
    let forged = wire::batch_from(theirs, 0, &["x"]);
    for batch in [forged.clone(), [&[0xff], &forged[1..]].concat().into()] {
        let refusal = publish("a", batch).await?;
        assert!(is_denied(refusal.as_ref()), "{refusal:?}");
        assert!(!format!("{refusal:?}").contains("theirs"), "{refusal:?}");
    }
    // Batches without a named producer belong to nobody, so they can't be read back.
    let mut read = ReadProducerBatchesRequest::default();
    read.topic_id = wire::topic_id(&admin.client, "a").await?;
    read.producer_id = -1;
    read.to = 1;
    assert!(AclsClient::new(channel).read_producer_batches(read).await.is_err());
    cluster.finish().await
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs an optimised build"]
async fn a_node_that_lags_or_restarts_decides_by_the_latest_rules() -> anyhow::Result<()> {
    let mut cluster = ProcessCluster::start_secure(3, &[]).await?;
    let admin = User::admin(&cluster, &["t"]).await?;
    let leader = admin.client.admin().describe_cluster().await?.catalog_leader;
    let follower = cluster.ids().into_iter().find(|id| *id != leader).context("no follower")?;
    let acls = cluster.admin().connect(&cluster.node(leader)?.address).await?.admin().acls();
    let app = cluster.certificates()?.client("app").await?;
    let address = cluster.node(follower)?.address.clone();
    let channel = app.channel(&address).await?;
    let right = || [Permission::Subscribe("t".into())];
    assert!(is_denied(describe(&channel, "t").await?.as_ref()));

    // The follower gets the request before or with the rule.
    cluster.pause(follower)?;
    acls.allow("app", right()).await?;
    let (described, resumed) = tokio::join!(describe(&channel, "t"), async { cluster.resume(follower) });
    resumed?;
    assert!(!is_denied(described?.as_ref()));
    eventually(LIMIT, "the rule works", || async {
        describe(&channel, "t").await?.map_or(Ok(()), |it| Err(it.into()))
    })
    .await?;

    // The follower misses the revocation, and then starts alone.
    cluster.stop(follower).await?;
    acls.remove("app", right(), None).await?;
    cluster.kill_all().await?;
    cluster.restart(follower).await?;
    let channel = app.channel(&address).await?;
    assert_eq!(describe(&channel, "t").await?.map(|refusal| refusal.reason), Some(Reason::NoLeader));
    assert_eq!(describe(&cluster.admin().channel(&address).await?, "t").await?, None);
    cluster.restart_all().await?;
    eventually(LIMIT, "a denial", || async {
        let refusal = describe(&channel, "t").await?;
        assert!(refusal.is_some(), "the revoked right came back");
        ensure!(is_denied(refusal.as_ref()), "{refusal:?}");
        Ok(())
    })
    .await?;
    cluster.finish().await
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs an optimised build"]
async fn changes_and_denials_are_audited() -> anyhow::Result<()> {
    for (mode, result) in [("permissive", "would_deny"), ("enforced", "denied")] {
        let cluster = ProcessCluster::start_secure(1, &[("security.mode", mode)]).await?;
        let admin = User::admin(&cluster, &["t"]).await?;
        let channel = cluster.certificates()?.client("app").await?.channel(&cluster.servers()).await?;
        for _ in 0..8 {
            assert_eq!(is_denied(describe(&channel, "t").await?.as_ref()), mode == "enforced");
        }
        assert!(admin.client.admin().delete_topic("x\nforged").await.is_err());
        let log = cluster.node(1)?.log();
        let records = |parts: &[&str]| {
            let from_loopback =
                log.lines().filter(|it| it.contains(" audit: ") && it.contains("remote_address=\"127."));
            from_loopback.filter(|line| parts.iter().all(|part| line.contains(part))).count()
        };
        assert_eq!(records(&[r#"principal="admin""#, r#"action="topic.create" resource="t" result="ok""#]), 1, "{log}");
        assert_eq!(records(&[r#"action="topic.delete" resource="x\nforged" result="failed""#]), 1, "{log}");
        assert_eq!(records(&[r#"resource="t" result="ok" changes="partitions: "#, "; max_batch_bytes: "]), 1, "{log}");
        // The requests may fall into two periods of the rate limit.
        let denials = records(&[r#"principal="app""#, &format!("result=\"{result}\""), "describe topic 't'"]);
        assert!((3..=6).contains(&denials), "{log}");
        assert!(!log.contains("\nforged"), "{log}");
        cluster.finish().await?;
    }
    Ok(())
}
