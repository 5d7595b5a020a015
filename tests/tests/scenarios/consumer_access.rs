//! Consumers under ACLs: a denial ends them with its code and loses no record, and `why` shows only what is allowed.

use std::time::Duration;

use anyhow::{Context, ensure};
use busbar_client::{
    Client, DeadLetterPolicy, DeliveryState, ErrorCode, GroupConsumer, Permission, Received, Record, StartAt,
    TopicOptions,
};
use busbar_tests::{
    cli::Busbar,
    process::ProcessCluster,
    secure::{Credentials, create_user},
    wait::within,
};

const LIMIT: Duration = Duration::from_secs(60);

async fn user(cluster: &ProcessCluster, name: &str, rights: &[Permission]) -> anyhow::Result<(Client, Credentials)> {
    let credentials = cluster.certificates()?.token(&create_user(&cluster.client().await?, name, rights).await?);
    Ok((credentials.connect(&cluster.servers()).await?, credentials))
}

async fn next(consumer: &mut GroupConsumer) -> anyhow::Result<Received> {
    within(LIMIT, "a record", async { consumer.next().await?.context("closed") }).await
}

#[tokio::test(flavor = "multi_thread")]
async fn denials_end_consumers_and_lose_no_record() -> anyhow::Result<()> {
    let cluster = ProcessCluster::start_secure(1, &[]).await?;
    let admin = cluster.client().await?;
    for topic in ["orders", "lost"] {
        admin.admin().create_topic(topic, TopicOptions { replicas: 1, ..TopicOptions::default() }).await?;
    }
    admin.producer("orders").build().await?.send(Record::new("a")).await?.await?;
    let subscribe = Permission::Subscribe("orders".into());
    let group = Permission::Group("billing".into());
    let lost = Permission::Publish("lost".into());
    let (billing, credentials) = user(&cluster, "billing", &[subscribe, group.clone(), lost.clone()]).await?;
    let (shop, _) = user(&cluster, "shop", &[Permission::Publish("orders".into()), group.clone()]).await?;
    let denied = Some(ErrorCode::PermissionDenied);

    assert_eq!(
        shop.consumer("orders").from(StartAt::Latest).build().await.err().and_then(|error| error.error_code()),
        denied
    );
    let busbar = Busbar::new(cluster.servers()).with(credentials);
    let ran = busbar.run(&["sub", "orders", "--group", "other"]).await?;
    ensure!(ran.code == Some(1), "exit code is not 1: {ran:?}");
    ensure!(ran.stderr.matches("PERMISSION_DENIED").count() == 1, "not exactly one \"PERMISSION_DENIED\": {ran:?}");

    let builder = billing.group("billing").topics(["orders"]).dead_letter(DeadLetterPolicy::Topic("lost".to_owned()));
    let mut member = builder.build().await?;
    next(&mut member).await?.nack_because(Duration::ZERO, "card 4711 is blocked")?;
    let record = next(&mut member).await?;
    let mut other = admin.group("other").topics(["orders"]).build().await?;
    next(&mut other).await?.ack()?;
    for (client, groups, reason) in [(&admin, 2, true), (&billing, 1, true), (&shop, 1, false)] {
        let found = client.admin().why("orders", 0, 0).run().await?.groups;
        let seen = (found.len(), found[0].state, found[0].last_reason.is_some());
        assert_eq!(seen, (groups, DeliveryState::InFlight, reason), "{found:?}");
    }
    let hidden = shop.admin().why("orders", 0, 0).group("other").run().await;
    assert_eq!(hidden.err().and_then(|error| error.error_code()), denied);

    admin.admin().acls().remove("billing", [lost], None).await?;
    record.reject("not json")?;
    let error = within(LIMIT, "the member fails", async { member.next().await.err().context("no error") }).await?;
    ensure!(error.error_code() == denied, "wrong error_code: {error}");
    ensure!(error.to_string().contains("orders/0/0"), "no \"orders/0/0\" in: {error}");
    let mut sub = busbar.start(&["sub", "orders", "--group", "billing", "--exec", "echo got $BUSBAR_OFFSET >&2"])?;
    sub.wait_for_stderr("got 0").await?;

    admin.admin().acls().remove("billing", [group], None).await?;
    let ran = sub.wait().await?;
    ensure!(ran.code == Some(1), "exit code is not 1: {ran:?}");
    ensure!(ran.stderr.contains("PERMISSION_DENIED"), "no \"PERMISSION_DENIED\" in: {ran:?}");
    cluster.finish().await
}
