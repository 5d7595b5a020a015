//! Logins on the Kafka port of a secure cluster: each mechanism with real clients, and the rules of the exchange.

use std::{fs, process::Stdio, time::Duration};

use anyhow::{Context as _, ensure};
use busbar_client::{Permission, TopicOptions};
use busbar_kafka::{
    ErrorCode, Secret,
    messages::{
        DescribeClusterRequest, DescribeUserScramCredentialsRequest, SaslAuthenticateRequest, SaslAuthenticateResponse,
        SaslHandshakeRequest, alter_user_scram_credentials::*,
    },
};
use busbar_tests::{
    cli::wait_for_output,
    kafka::KafkaClient,
    process::{KAFKA, ProcessCluster},
    secure::{Certificates, create_user},
    wait::eventually,
};
use serde_json::{Value, json};
use tokio::{io::AsyncWriteExt as _, process::Command};

const ISSUER: &str = "https://issuer.example";

async fn python(script: &str, arguments: [&str; 2], input: &Value) -> anyhow::Result<Value> {
    let mut command = Command::new("busbar-python");
    command.arg(format!("{}/python/{script}", env!("CARGO_MANIFEST_DIR"))).args(arguments).kill_on_drop(true);
    let child = command.stdin(Stdio::piped()).stdout(Stdio::piped()).stderr(Stdio::piped()).spawn();
    let mut child = child.context("can't run busbar-python: run .ci/deps")?;
    child.stdin.take().context("no stdin")?.write_all(input.to_string().as_bytes()).await?;
    wait_for_output(child, script).await?.success()?.json()
}

/// One node, on which the user `shop` and `jwt:alice` may publish to `orders`.
struct Setup {
    cluster: ProcessCluster,
    token: String,
    jwt: String,
    expired_jwt: String,
}

impl Setup {
    async fn new() -> anyhow::Result<Self> {
        let provider = python("identity_provider.py", [ISSUER, "busbar"], &Value::Null).await?;
        let certificates = Certificates::new().await?;
        let keys = certificates.file("keys.json");
        fs::write(&keys, json!({"keys": [provider["keys"]["ed"]]}).to_string())?;
        let settings =
            [KAFKA, &[("jwt.issuer", ISSUER), ("jwt.audience", "busbar"), ("jwt.jwks_file", &keys)]].concat();
        let cluster = ProcessCluster::start_with_certificates(1, Some(certificates), &settings, |_| Ok(())).await?;
        let client = cluster.client().await?;
        let rights = [Permission::Publish("orders".into())];
        client.admin().create_topic("orders", TopicOptions { replicas: 1, ..TopicOptions::default() }).await?;
        let token = create_user(&client, "shop", &rights).await?;
        client.admin().acls().allow("jwt:alice", rights).await?;
        let jwt = |name: &str| provider["tokens"][name].as_str().map(str::to_owned).context("no such token");
        Ok(Self { cluster, token, jwt: jwt("ed")?, expired_jwt: jwt("expired")? })
    }

    async fn connect(&self) -> anyhow::Result<KafkaClient> {
        KafkaClient::connect_with(self.cluster.node(1)?.kafka_address()?, &self.cluster.certificates()?.anonymous())
            .await
    }
}

/// Chooses a mechanism, and sends its first message.
pub(crate) async fn log_in(
    kafka: &mut KafkaClient,
    mechanism: &str,
    message: &str,
) -> anyhow::Result<SaslAuthenticateResponse> {
    let chosen = kafka.call(1, SaslHandshakeRequest { mechanism: mechanism.into() }).await?;
    ensure!(chosen.error_code.is_ok(), "{}", chosen.error_code);
    kafka.call(2, SaslAuthenticateRequest { auth_bytes: Secret(message.to_owned().into()) }).await
}

async fn is_served(kafka: &mut KafkaClient) -> bool {
    kafka.call(1, DescribeClusterRequest::default()).await.is_ok_and(|cluster| cluster.error_code.is_ok())
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs Python"]
async fn real_clients_log_in_with_every_mechanism() -> anyhow::Result<()> {
    let Setup { cluster, token, jwt, expired_jwt } = Setup::new().await?;
    let certificates = cluster.certificates()?;
    let users = cluster.client().await?.admin().users();
    let overlapping = users.rotate("shop", Duration::from_secs(3600)).await?.token;
    let wrong = format!("busbar_shop_{}", "0".repeat(64));
    let sasl = |mechanism, user, password: &str| json!({"mechanism": mechanism, "user": user, "password": password});
    let mut cases = vec![
        (sasl("PLAIN", "shop", &token), "ok"),
        (sasl("SCRAM-SHA-256", "shop", &token), "ok"),
        (sasl("SCRAM-SHA-512", "shop", &token), "ok"),
        (sasl("SCRAM-SHA-512", "shop", &overlapping), "ok"),
        (sasl("OAUTHBEARER", "", &jwt), "ok"),
        (sasl("PLAIN", "shop", &wrong), "the token is wrong"),
        (sasl("PLAIN", "admin", &token), "the user name is not the one in the token"),
        (sasl("SCRAM-SHA-256", "shop", &wrong), "the token is wrong"),
        (sasl("SCRAM-SHA-512", "nobody", &token), "the token is wrong"),
        (sasl("OAUTHBEARER", "", &expired_jwt), "BAD_CREDENTIALS"),
    ];
    for (principal, expected) in [("shop", "ok"), ("stranger", "Topic authorization failed")] {
        let [certificate, key] = certificates.client(principal).await?.identity.context("no files")?;
        cases.push((json!({"certificate": certificate, "key": key}), expected));
    }
    let (logins, expected): (Vec<_>, Vec<_>) = cases.into_iter().unzip();
    let arguments = [cluster.node(1)?.kafka_address()?, &certificates.file("ca.pem")];
    let results = python("kafka_login.py", arguments, &logins.into()).await?;
    for (case, expected) in expected.into_iter().enumerate() {
        let result = results[case].as_str().context("no result")?;
        ensure!(result == expected || expected != "ok" && result.contains(expected), "case {case}: {result}");
    }
    let log = cluster.node(1)?.log();
    ensure!(log.contains("the token is wrong"));
    ensure!(![token, wrong, jwt].iter().any(|secret| log.contains(secret)));
    cluster.finish().await
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs Python"]
async fn a_connection_keeps_its_principal_and_follows_revocations() -> anyhow::Result<()> {
    let setup = Setup::new().await?;
    let plain = format!("\0shop\0{}", setup.token);
    let bearer = |token: &str| format!("n,,\x01auth=Bearer {token}\x01\x01");
    ensure!(!is_served(&mut setup.connect().await?).await, "a request without a login was served");

    let mut kafka = setup.connect().await?;
    let offered = kafka.call(1, SaslHandshakeRequest { mechanism: "GSSAPI".into() }).await?;
    assert_eq!((offered.error_code, offered.mechanisms.len()), (ErrorCode::UNSUPPORTED_SASL_MECHANISM, 4));
    let early = SaslAuthenticateRequest { auth_bytes: Secret(plain.clone().into()) };
    assert_eq!(setup.connect().await?.call(2, early).await?.error_code, ErrorCode::ILLEGAL_SASL_STATE);

    let mut kafka = setup.connect().await?;
    assert_eq!(log_in(&mut kafka, "PLAIN", "\0shop\0").await?.error_code, ErrorCode::SASL_AUTHENTICATION_FAILED);
    ensure!(log_in(&mut kafka, "PLAIN", &plain).await.is_err(), "a connection got a second guess");

    let mut kafka = setup.connect().await?;
    for _ in 0..2 {
        let session = log_in(&mut kafka, "OAUTHBEARER", &bearer(&setup.jwt)).await?;
        ensure!((1..=3_600_000).contains(&session.session_lifetime_ms), "the lifetime is out of range: {session:?}");
        ensure!(is_served(&mut kafka).await, "not served: {session:?}");
    }
    let changed = log_in(&mut kafka, "OAUTHBEARER", &bearer(&setup.token)).await?;
    ensure!(changed.error_code == ErrorCode::SASL_AUTHENTICATION_FAILED);
    ensure!(!is_served(&mut kafka).await);

    // A bad token gets an error challenge, after which neither a good token nor an earlier login counts.
    for response in [Some("\x01".to_owned()), Some(bearer(&setup.jwt)), None] {
        let mut kafka = setup.connect().await?;
        ensure!(log_in(&mut kafka, "OAUTHBEARER", &bearer(&setup.jwt)).await?.error_code.is_ok());
        let challenge = log_in(&mut kafka, "OAUTHBEARER", &bearer(&setup.expired_jwt)).await?;
        ensure!(challenge.error_code.is_ok());
        ensure!(challenge.auth_bytes.0 == r#"{"status":"invalid_token"}"#);
        if let Some(response) = response {
            let failed = kafka.call(2, SaslAuthenticateRequest { auth_bytes: Secret(response.into()) }).await?;
            assert_eq!(failed.error_code, ErrorCode::SASL_AUTHENTICATION_FAILED);
        }
        ensure!(!is_served(&mut kafka).await);
    }

    // The first round of SCRAM does not tell which users exist.
    let mut challenges = Vec::new();
    for user in ["shop", "nobody", "nobody", "other"] {
        let reply = log_in(&mut setup.connect().await?, "SCRAM-SHA-256", &format!("n,,n={user},r=abc")).await?;
        challenges.push(str::from_utf8(&reply.auth_bytes.0)?.split_once(",s=").context("no salt")?.1.to_owned());
    }
    ensure!(challenges[0].len() == challenges[1].len());
    ensure!(challenges[1] == challenges[2]);
    ensure!(challenges[2] != challenges[3]);

    // After version 0 of the handshake, a message has no header. The reply to PLAIN is empty.
    let mut kafka = setup.connect().await?;
    ensure!(kafka.call(0, SaslHandshakeRequest { mechanism: "PLAIN".into() }).await?.error_code.is_ok());
    kafka.send_bytes(&[&(plain.len() as u32).to_be_bytes(), plain.as_bytes()].concat()).await?;
    ensure!(kafka.receive_frame().await?.is_some_and(|reply| reply.is_empty()));
    ensure!(is_served(&mut kafka).await);
    setup.cluster.client().await?.admin().users().rotate("shop", Duration::ZERO).await?;
    ensure!(!is_served(&mut kafka).await, "a rotated token was served");
    setup.cluster.finish().await
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs Python"]
async fn real_clients_log_in_with_a_password_that_kafkas_api_has_set() -> anyhow::Result<()> {
    /// `hashlib.pbkdf2_hmac("sha256", b"pencil", b"salt", 5000)` in Python.
    const SALTED: [u128; 2] = [0x5a2d10359b30bea9901ad2ee87938f32, 0x82494b58768e4b9de4faa7adcf571676];
    let Setup { cluster, .. } = Setup::new().await?;
    cluster.client().await?.admin().acls().allow("bank", [Permission::Publish("orders".into())]).await?;
    let address = cluster.node(1)?.kafka_address()?;
    let mut kafka = KafkaClient::connect_with(address, &cluster.admin()).await?;
    let set = |iterations| {
        let salt = Secret("salt".into());
        let salted_password = Secret(SALTED.map(u128::to_be_bytes).concat().into());
        let new = ScramCredentialUpsertion { name: "bank".into(), mechanism: 1, iterations, salt, salted_password };
        AlterUserScramCredentialsRequest { upsertions: vec![new], deletions: vec![] }
    };
    let deletions = vec![ScramCredentialDeletion { name: "bank".into(), mechanism: 1 }];
    let remove = AlterUserScramCredentialsRequest { upsertions: vec![], deletions };
    // The rule outlasts the removal.
    for (request, code, listed) in [
        (set(100), ErrorCode::UNACCEPTABLE_CREDENTIAL, None),
        (set(4096), ErrorCode::NONE, Some(4096)),
        (remove.clone(), ErrorCode::NONE, None),
        (remove, ErrorCode::RESOURCE_NOT_FOUND, None),
        (set(5000), ErrorCode::NONE, Some(5000)),
    ] {
        assert_eq!(kafka.call(0, request).await?.results[0].error_code, code);
        let users = kafka.call(0, DescribeUserScramCredentialsRequest::default()).await?.results;
        ensure!(users.iter().map(|user| user.credential_infos[0].iterations).eq(listed), "{users:?}");
    }
    let logins = [
        ("SCRAM-SHA-256", "pencil"),
        ("SCRAM-SHA-256", "pen"),
        ("SCRAM-SHA-512", "pencil"),
        ("PLAIN", "pencil"),
        ("PLAIN", "pen"),
    ];
    let logins = logins.map(|(mechanism, it)| json!({"mechanism": mechanism, "user": "bank", "password": it}));
    let results = python("kafka_login.py", [address, &cluster.certificates()?.file("ca.pem")], &json!(logins)).await?;
    let is_refused = |case: usize| results[case].to_string().contains("the password or the token is wrong");
    ensure!(results[0] == "ok", "results[0] is not \"ok\": {results}");
    ensure!(is_refused(1), "result 1 is no refusal: {results}");
    ensure!(is_refused(2), "result 2 is no refusal: {results}");
    ensure!(results[3] == "ok", "results[3] is not \"ok\": {results}");
    ensure!(is_refused(4), "result 4 is no refusal: {results}");
    cluster.finish().await
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs Python"]
async fn an_open_node_audits_a_failed_login_and_refuses_it_if_acls_apply() -> anyhow::Result<()> {
    for (enforces, result) in [("false", "would_deny"), ("true", "denied")] {
        let cluster = ProcessCluster::start_kafka(1, &[("kafka.enforce_acls", enforces)]).await?;
        let mut kafka = KafkaClient::connect(cluster.node(1)?.kafka_address()?).await?;
        let goes_on = log_in(&mut kafka, "PLAIN", "\0shop\0pencil").await?.error_code.is_ok();
        ensure!(goes_on == (enforces == "false"));
        ensure!(is_served(&mut kafka).await == goes_on);
        eventually(Duration::from_secs(60), "the login is audited", || async {
            let log = cluster.node(1)?.log();
            ensure!(log.contains(result), "no {result:?} in: {log}");
            ensure!(log.contains(r#"login="<unknown>""#), "a name that no user has is not hidden in: {log}");
            ensure!(!log.contains("pencil"), "unexpected \"pencil\" in: {log}");
            Ok(())
        })
        .await?;
        cluster.finish().await?;
    }
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn a_wrong_password_of_a_user_is_refused_unless_the_node_is_permissive() -> anyhow::Result<()> {
    for (mode, code) in [("open", ErrorCode::SASL_AUTHENTICATION_FAILED), ("permissive", ErrorCode::NONE)] {
        let cluster = ProcessCluster::start_kafka(1, &[("security.mode", mode)]).await?;
        let token = create_user(&cluster.client().await?, "shop", &[Permission::Monitor]).await?;
        for (user, secret, code) in
            [("shop", token.as_str(), ErrorCode::NONE), ("other", "pencil", ErrorCode::NONE), ("shop", "pencil", code)]
        {
            let mut kafka = KafkaClient::connect(cluster.node(1)?.kafka_address()?).await?;
            let response = log_in(&mut kafka, "PLAIN", &format!("\0{user}\0{secret}")).await?;
            assert_eq!(response.error_code, code, "{mode}: {user}");
        }
        cluster.finish().await?;
    }
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs Python"]
async fn an_open_node_with_acls_ends_the_login_of_a_deleted_user() -> anyhow::Result<()> {
    let cluster = ProcessCluster::start_kafka(1, &[("kafka.enforce_acls", "true")]).await?;
    let client = cluster.client().await?;
    let token = create_user(&client, "shop", &[Permission::Publish("orders".into())]).await?;
    let mut kafka = KafkaClient::connect(cluster.node(1)?.kafka_address()?).await?;
    ensure!(log_in(&mut kafka, "PLAIN", &format!("\0shop\0{token}")).await?.error_code.is_ok());
    ensure!(is_served(&mut kafka).await);
    client.admin().users().delete("shop").await?;
    ensure!(!is_served(&mut kafka).await, "a deleted user was served");
    cluster.finish().await
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs Python"]
async fn an_open_node_without_users_checks_no_password() -> anyhow::Result<()> {
    let cluster = ProcessCluster::start_kafka(1, &[]).await?;
    eventually(Duration::from_secs(60), "a login needs no catch-up", || async {
        let mut kafka = KafkaClient::connect(cluster.node(1)?.kafka_address()?).await?;
        ensure!(log_in(&mut kafka, "PLAIN", "\0shop\0pencil").await?.error_code.is_ok());
        let log = cluster.node(1)?.log();
        ensure!(log.contains("knows no users"), "{log}");
        Ok(())
    })
    .await?;
    cluster.finish().await
}
