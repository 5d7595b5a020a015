//! ACLs that are created through Kafka's protocol, on every protocol. `tests/kafka/authorizer` compares them with Kafka.

use std::time::Duration;

use anyhow::{Context as _, ensure};
use busbar_client::{ErrorCode, Permission, Record, TopicOptions};
use busbar_kafka::messages::{CreateAclsRequest, DescribeAclsRequest, create_acls::AclCreation};
use busbar_tests::{
    cli,
    curl::Curl,
    http::HTTP_PORT,
    kafka::KafkaClient,
    process::{KAFKA, ProcessCluster, SLOW_FAILOVER, SMALL_LOG},
    secure::Certificates,
    wait::eventually,
};
use serde_json::json;

use crate::jwt::{Key, key_set};

const LIMIT: Duration = Duration::from_secs(60);
const RECORDS: &str = "/v1/topics/t/records";
const DENIED: &str = "PERMISSION_DENIED";
const DENY: i8 = 2;
const ALLOW: i8 = 3;
const ALL: i8 = 2;
const READ: i8 = 3;
const WRITE: i8 = 4;

/// An ACL on the topic `t`.
fn acl(permission_type: i8, user: &str, operation: i8) -> AclCreation {
    let resource_name = "t".to_owned();
    let principal = format!("User:{user}");
    let host = "*".to_owned();
    AclCreation {
        resource_type: 2,
        resource_name,
        resource_pattern_type: 3,
        principal,
        host,
        operation,
        permission_type,
    }
}

/// Creates ACLs, and has each node catch up by listing them.
async fn create(cluster: &ProcessCluster, creations: &[AclCreation]) -> anyhow::Result<()> {
    let all = DescribeAclsRequest {
        resource_type_filter: 1,
        resource_name_filter: None,
        pattern_type_filter: 1,
        principal_filter: None,
        host_filter: None,
        operation: 1,
        permission_type: 1,
    };
    for id in cluster.ids() {
        eventually(LIMIT, "the node lists the ACLs", || async {
            let mut kafka = KafkaClient::connect_with(cluster.node(id)?.kafka_address()?, &cluster.admin()).await?;
            let results = kafka.call(3, CreateAclsRequest { creations: creations.to_vec() }).await?.results;
            ensure!(results.iter().all(|result| result.error_code.is_ok()), "{results:?}");
            let listed: Vec<_> =
                kafka.call(3, all.clone()).await?.resources.into_iter().flat_map(|it| it.acls).collect();
            ensure!(
                creations
                    .iter()
                    .all(|new| listed.iter().any(|it| (&it.principal, &it.host) == (&new.principal, &new.host)))
            );
            Ok(())
        })
        .await?;
    }
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs curl"]
async fn a_denial_for_a_subject_a_claim_or_a_host_holds_over_grpc_and_http() -> anyhow::Result<()> {
    let certificates = Certificates::new().await?;
    let key = Key::new("a");
    let file = certificates.file("keys.json");
    std::fs::write(&file, key_set(&[&key]))?;
    let own = [HTTP_PORT, ("jwt.issuer", "issuer"), ("jwt.audience", "busbar"), ("jwt.jwks_file", file.as_str())];
    let settings = [SMALL_LOG, SLOW_FAILOVER, KAFKA, &own[..]].concat();
    let cluster = ProcessCluster::start_with_certificates(2, Some(certificates.clone()), &settings, |_| Ok(())).await?;
    cluster.client().await?.admin().create_topic("t", TopicOptions { replicas: 1, ..TopicOptions::default() }).await?;
    let group = AclCreation { resource_type: 3, resource_name: "g".into(), ..acl(ALLOW, "CN=till", READ) };
    let dead_letters =
        AclCreation { resource_name: "t.dlq".into(), host: "127.0.0.1".into(), ..acl(ALLOW, "CN=till", ALL) };
    create(&cluster, &[acl(ALLOW, "*", WRITE), acl(ALLOW, "CN=till", READ), group, dead_letters]).await?;
    let certified = certificates.client("till").await?;
    let jwt = certificates.token(&key.token(3600.0));
    // One of the two nodes forwards each request.
    let workers = [Curl::new(cluster.node(1)?, &certified)?, Curl::new(cluster.node(2)?, &certified)?];

    for (credentials, user) in [(&certified, "CN=till"), (&jwt, "shop")] {
        let client = credentials.connect(&cluster.servers()).await?;
        let producer = client.producer("t").build().await?;
        producer.send(Record::new("a")).await?.await?;
        create(&cluster, &[acl(DENY, user, WRITE)]).await?;
        let sent = async { anyhow::Ok(producer.send(Record::new("b")).await?.await?) }.await;
        ensure!(sent.as_ref().is_err_and(|error| format!("{error:#}").contains("denies it")), "{sent:?}");
        for id in cluster.ids() {
            Curl::new(cluster.node(id)?, credentials)?.post(RECORDS, &[], "c").await?.problem(403, DENIED)?;
        }
    }

    // The member runs for 127.0.0.1, and workers at another host share it.
    let pull = "/v1/groups/g/pull";
    let body = r#"{"topics":["t"],"wait_ms":30000,"lease_ms":600000}"#;
    let others = workers.each_ref().map(|worker| worker.at("127.0.0.2"));
    let mut receipts = Vec::new();
    for worker in [&workers[0], &others[1]] {
        receipts.push(worker.post(pull, &[], body).await?.json()?["deliveries"][0]["receipt"].take());
    }
    let receipts = json!({"receipts": receipts}).to_string();
    others[0].post("/v1/groups/g/reject", &[], &receipts).await?.problem(403, DENIED)?;
    let deny = async {
        others[0].post(pull, &[], r#"{"topics":["t"],"wait_ms":500}"#).await?.json()?;
        create(&cluster, &[AclCreation { host: "127.0.0.2".into(), ..acl(DENY, "*", READ) }]).await
    };
    tokio::try_join!(others[0].post(pull, &[], body), deny)?.0.problem(403, DENIED)?;
    for other in &others {
        other.post(pull, &[], body).await?.problem(403, DENIED)?;
        other.post("/v1/groups/g/ack", &[], &receipts).await?.problem(403, DENIED)?;
        other.get(RECORDS, &[]).await?.problem(403, DENIED)?;
    }
    workers[1].post("/v1/groups/g/ack", &[], &receipts).await?.json()?;
    cluster.finish().await
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs curl"]
async fn an_http_pull_matches_its_pattern_with_the_rights_of_its_own_host() -> anyhow::Result<()> {
    let certificates = Certificates::new().await?;
    let settings = [SMALL_LOG, SLOW_FAILOVER, KAFKA, &[HTTP_PORT][..]].concat();
    let cluster = ProcessCluster::start_with_certificates(1, Some(certificates.clone()), &settings, |_| Ok(())).await?;
    let admin = cluster.client().await?;
    let publish = async |topic: &str| {
        admin.producer(topic).build().await?.send_and_wait("a").await?;
        anyhow::Ok(())
    };
    for topic in ["t", "t.open"] {
        admin.admin().create_topic(topic, TopicOptions { replicas: 1, ..TopicOptions::default() }).await?;
        publish(topic).await?;
    }

    let group = AclCreation { resource_type: 3, resource_name: "g".into(), ..acl(ALLOW, "CN=till", READ) };
    let open = AclCreation { resource_name: "t.open".into(), ..acl(ALLOW, "CN=till", READ) };
    let denial = AclCreation { host: "127.0.0.2".into(), ..acl(DENY, "CN=till", READ) };
    create(&cluster, &[group, open, acl(ALLOW, "CN=till", READ), denial]).await?;
    let allowed = Curl::new(cluster.node(1)?, &certificates.client("till").await?)?;
    let denied = allowed.at("127.0.0.2");

    let pull = async |worker: &Curl, wait_ms: u64| {
        let body = json!({"topics": ["t*"], "max": 10, "wait_ms": wait_ms, "lease_ms": 600_000}).to_string();
        anyhow::Ok(worker.post("/v1/groups/g/pull", &[], body).await?.json()?["deliveries"].take())
    };
    let ack = async |worker: &Curl, deliveries: &serde_json::Value| {
        worker.post("/v1/groups/g/ack", &[], json!({"receipts": [deliveries[0]["receipt"]]}).to_string()).await
    };

    // The caller with fewer rights is first, and must not narrow what the other one reads.
    let first = pull(&denied, 30_000).await?;
    assert_eq!(first[0]["record"]["topic"], "t.open");
    ack(&denied, &first).await?.json()?;
    let second = pull(&allowed, 30_000).await?;
    assert_eq!(second[0]["record"]["topic"], "t");

    ack(&denied, &second).await?.problem(403, DENIED)?;
    ack(&allowed, &second).await?.json()?;
    publish("t").await?;
    assert_eq!(pull(&denied, 1_000).await?, json!([]));
    assert_eq!(pull(&allowed, 30_000).await?[0]["record"]["topic"], "t");
    cluster.finish().await
}

#[tokio::test(flavor = "multi_thread")]
async fn a_denial_for_a_network_shows_in_the_error_and_in_a_check() -> anyhow::Result<()> {
    let certificates = Certificates::new().await?;
    let settings = [SMALL_LOG, SLOW_FAILOVER, KAFKA].concat();
    let cluster = ProcessCluster::start_with_certificates(1, Some(certificates.clone()), &settings, |_| Ok(())).await?;
    let admin = cluster.client().await?.admin();
    let acls = admin.acls();
    let publish = Permission::Publish("t".into());
    admin.create_topic("t", TopicOptions { replicas: 1, ..TopicOptions::default() }).await?;
    acls.allow("till", [publish.clone()]).await?;
    create(&cluster, &[AclCreation { host: "127.0.0.0/8".into(), ..acl(DENY, "till", WRITE) }]).await?;

    let till = certificates.client("till").await?.connect(&cluster.servers()).await?;
    let denied = till.producer("t").build().await.err().context("the denial does nothing")?;
    ensure!(denied.to_string().contains("ACL rule 2 denies"), "{denied}");

    let notes_on = async |principal| anyhow::Ok(acls.check(Some(principal), &[], publish.clone()).await?.notes);
    let notes = notes_on("till").await?;
    ensure!(notes.iter().any(|note| note.contains("ACLs for a host")), "{notes:?}");
    assert_eq!(notes_on("shop").await?, Vec::<String>::new());
    create(&cluster, &[acl(DENY, "CN=shop", WRITE)]).await?;
    assert_eq!(notes_on("shop").await?, notes);
    cluster.finish().await
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs an optimised build"]
async fn an_open_node_can_apply_them_and_the_command_removes_them() -> anyhow::Result<()> {
    let cluster = ProcessCluster::start_kafka(1, &[("kafka.enforce_acls", "true")]).await?;
    let admin = cluster.client().await?.admin();
    let servers = cluster.servers();
    for name in ["t", "free"] {
        admin.create_topic(name, TopicOptions { replicas: 1, ..TopicOptions::default() }).await?;
    }
    create(&cluster, &[acl(ALLOW, "shop", READ)]).await?;
    admin.acls().deny("*", [Permission::Publish("free".into())]).await?;
    let denied = admin.describe_topic("t").await.err().context("the topic has an ACL, and is still open")?;
    assert_eq!(denied.error_code(), Some(ErrorCode::PermissionDenied));
    cli::run(&["pub", "free", "a", "--server", &servers]).await?.success()?;

    let listed = cli::run(&["acl", "list", "shop", "--server", &servers]).await?.success()?.stdout;
    ensure!(["User:shop", "kafka Topic:Read", "publish"].iter().all(|text| listed.contains(text)), "{listed}");
    cli::run(&["acl", "remove", "--id", "1", "--id", "2", "--server", &servers]).await?.success()?;
    admin.describe_topic("t").await?;

    // More than one command of the catalog holds.
    let large: Vec<_> = (0..120).map(|number| acl(ALLOW, &format!("{number}{}", "\\".repeat(1000)), READ)).collect();
    create(&cluster, &large).await?;
    assert_eq!(admin.acls().list(&Default::default()).await?.rules.len(), large.len());
    cluster.finish().await
}

#[tokio::test(flavor = "multi_thread")]
async fn a_journal_without_an_acl_takes_a_right_on_the_original_topic() -> anyhow::Result<()> {
    let cluster = ProcessCluster::start_kafka(1, &[("kafka.enforce_acls", "true")]).await?;
    let admin = cluster.client().await?.admin();
    for name in ["t", "t.dlq", "t.dlq.replays"] {
        admin.create_topic(name, TopicOptions { replicas: 1, ..TopicOptions::default() }).await?;
    }
    let servers = cluster.servers();
    let entry = ["pub", "t.dlq.replays", "end", "--server", &servers];

    create(&cluster, &[acl(ALLOW, "shop", WRITE)]).await?;
    let refused = cli::run(&entry).await?;
    ensure!(refused.stderr.contains(DENIED), "{refused:?}");

    create(&cluster, &[acl(ALLOW, "*", WRITE)]).await?;
    cli::run(&entry).await?.success()?;
    cluster.finish().await
}

#[tokio::test(flavor = "multi_thread")]
async fn an_open_node_refuses_an_acl_that_would_do_nothing() -> anyhow::Result<()> {
    let creations = vec![acl(DENY, "*", READ)];
    let open = ProcessCluster::start_kafka(1, &[]).await?;
    let mut kafka = KafkaClient::connect(open.node(1)?.kafka_address()?).await?;
    let results = kafka.call(3, CreateAclsRequest { creations: creations.clone() }).await?.results;
    assert_eq!(results[0].error_code, busbar_kafka::ErrorCode::SECURITY_DISABLED);
    assert_eq!(open.client().await?.admin().acls().list(&Default::default()).await?.rules.len(), 0);
    open.finish().await?;

    let permissive = ProcessCluster::start_kafka(1, &[("security.mode", "permissive")]).await?;
    create(&permissive, &creations).await?;
    permissive.finish().await
}
