//! Real Kafka clients against a cluster: the short checks of `tests/kafka`. `make kafka-conformance` runs the others.
//! `.ci/deps` installs the clients.

use std::{process::Stdio, time::Duration};

use anyhow::{Context, ensure};
use busbar_client::{Permission, TopicOptions};
use busbar_tests::{
    process::{KAFKA, ProcessCluster},
    secure::{Credentials, create_user},
    wait::within,
};
use tokio::process::Command;

/// Longer than the scripts' own timeouts, whose errors say more.
const LIMIT: Duration = Duration::from_secs(400);

async fn script(name: &str, arguments: &[&str], credentials: &Credentials) -> anyhow::Result<()> {
    let mut command = Command::new("busbar-python");
    command.arg("-B").arg(format!("{}/kafka/{name}", env!("CARGO_MANIFEST_DIR"))).args(arguments);
    command.envs(credentials.variables()).stdin(Stdio::null()).kill_on_drop(true);
    let run = async { command.output().await.context("can't run busbar-python: run .ci/deps") };
    let output = within(LIMIT, &format!("{name} {arguments:?} ends"), run).await?;
    let [stdout, stderr] = [&output.stdout, &output.stderr].map(|bytes| String::from_utf8_lossy(bytes));
    ensure!(output.status.success(), "{name} {arguments:?} failed:\n{stdout}{stderr}");
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs Apache Kafka's tools, kcat and Python"]
async fn kcat_python_and_the_java_console_tools_work_also_with_transactions() -> anyhow::Result<()> {
    let cluster = ProcessCluster::start_kafka(3, &[]).await?;
    let bootstrap = cluster.kafka_servers();
    let check = async |name| script("applications.py", &[&bootstrap, name], &Credentials::default()).await;
    let transactions = async |name| script("transactions.py", &[&bootstrap, name], &Credentials::default()).await;
    tokio::try_join!(
        check("kcat"),
        check("confluent-kafka"),
        check("console"),
        transactions("librdkafka"),
        transactions("java")
    )?;
    cluster.finish().await
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs Apache Kafka's tools and Python"]
async fn librdkafka_and_java_log_in_over_tls_and_get_only_their_rights() -> anyhow::Result<()> {
    let cluster = ProcessCluster::start_secure(1, KAFKA).await?;
    let admin = cluster.client().await?;
    for topic in ["orders", "salaries"] {
        admin
            .admin()
            .create_topic(topic, TopicOptions { partitions: 1, replicas: 1, ..TopicOptions::default() })
            .await?;
    }
    let rights = [
        Permission::Publish("orders".into()),
        Permission::Subscribe("orders".into()),
        Permission::Group("shop".into()),
    ];
    let credentials = cluster.certificates()?.token(&create_user(&admin, "shop", &rights).await?);
    script("logins.py", &[&cluster.kafka_servers(), "shop", "orders", "salaries"], &credentials).await?;
    cluster.finish().await
}
