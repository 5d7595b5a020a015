//! The gateway acts as its caller, and other sites' pages can't use it.

use std::time::UNIX_EPOCH;

use anyhow::{Context as _, bail, ensure};
use base64::{Engine as _, engine::general_purpose::URL_SAFE_NO_PAD};
use busbar_client::{Permission, TopicOptions};
use busbar_proto::{
    batch::BatchHeader,
    v1::{PublishRequest, broker_client::BrokerClient, publish_response::Outcome},
};
use busbar_tests::{
    cli::Busbar,
    curl::{Curl, EventStream},
    http::HTTP_PORT,
    process::ProcessCluster,
    secure::{Certificates, create_user},
    wait::eventually,
    wire,
};
use rcgen::{KeyPair, SigningKey as _};
use serde_json::json;

use super::{JSON_LINES, LIMIT, RECORDS, curls, prepare};

const PULL: &str = r#"{"topics":["t"],"wait_ms":30000}"#;

async fn idle_stream(node: &Curl) -> anyhow::Result<EventStream> {
    let mut stream = node.events(&format!("{RECORDS}?from=latest"), &[])?;
    ensure!(stream.next().await?.name == "start");
    Ok(stream)
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs curl"]
async fn tokens_and_certificates_have_their_own_rights_on_every_node() -> anyhow::Result<()> {
    let cluster = ProcessCluster::start_secure(3, &[HTTP_PORT]).await?;
    let (admin, _) = prepare(&cluster, 1).await?;
    let certificates = cluster.certificates()?;
    admin.admin().create_topic("secret", TopicOptions::default()).await?;
    let rights = [Permission::Publish("t".into()), Permission::Subscribe("t".into()), Permission::Group("g".into())];
    let token = certificates.token(&create_user(&admin, "shop", &rights).await?);
    admin.admin().acls().allow("till", rights.to_vec()).await?;
    let nobody = curls(&cluster, &certificates.token(&create_user(&admin, "nobody", &[Permission::Monitor]).await?))?;
    for (principal, credentials) in [("shop", token), ("till", certificates.client("till").await?)] {
        for node in curls(&cluster, &credentials)? {
            assert_eq!(node.get("/v1/whoami", &[]).await?.json()?["principal"], principal);
            let stored = node.post(RECORDS, &["Idempotency-Key: k"], "a").await?.json()?;
            assert_eq!(stored["offset"], u64::from(principal == "till"), "keys belong to their principal");
            node.get(RECORDS, &[]).await?.lines()?;
            node.post("/v1/topics/secret/records", &[JSON_LINES], "a").await?.problem(403, "PERMISSION_DENIED")?;
            node.get("/v1/topics/secret/records", &[]).await?.problem(403, "PERMISSION_DENIED")?;
            node.post("/v1/groups/other/pull", &[], PULL).await?.problem(403, "PERMISSION_DENIED")?;
        }
    }
    let till = curls(&cluster, &certificates.identity("clients/till"))?;
    let delivery = till[0].post("/v1/groups/g/pull", &[], PULL).await?.json()?["deliveries"][0].take();
    let receipts = json!({"receipts": [delivery["receipt"]]}).to_string();
    for node in &nobody {
        // It may describe the topic, but neither read nor write it.
        node.get(&format!("{RECORDS}?from=latest"), &[]).await?.problem(403, "PERMISSION_DENIED")?;
        node.post(RECORDS, &[], "a").await?.problem(403, "PERMISSION_DENIED")?;
        node.get("/v1/topics/t/batch", &[]).await?.problem(403, "PERMISSION_DENIED")?;
        node.post("/v1/topics/t/batch", &[], "[]").await?.problem(403, "PERMISSION_DENIED")?;
        // The right is checked before the body is parsed.
        node.post(RECORDS, &[JSON_LINES], "a").await?.problem(403, "PERMISSION_DENIED")?;
        node.post(RECORDS, &["Idempotency-Key: k"], "a").await?.problem(403, "PERMISSION_DENIED")?;
        node.post("/v1/groups/g/pull", &[], PULL).await?.problem(403, "PERMISSION_DENIED")?;
        for action in ["ack", "nack", "reject"] {
            node.post(&format!("/v1/groups/g/{action}"), &[], &receipts).await?.problem(409, "STALE_CLAIM")?;
        }
    }
    till[1].post("/v1/groups/g/ack", &[], &receipts).await?.json()?;

    admin.admin().create_topic("keyed", TopicOptions { key_index: true, ..TopicOptions::default() }).await?;
    let writer = certificates.token(&create_user(&admin, "writer", &[Permission::Publish("keyed".into())]).await?);
    let writer = Curl::new(cluster.node(1)?, &writer)?;
    let denied = writer.put("/v1/topics/keyed/keys/k", &["If-None-Match: *"], "a").await?;
    let denied = denied.problem(403, "PERMISSION_DENIED")?;
    ensure!(denied.to_string().contains("a condition needs the right to read"), "{denied}");

    for (credentials, label) in
        [(certificates.anonymous(), "NO_CREDENTIALS"), (certificates.token("x"), "BAD_CREDENTIALS")]
    {
        let node = Curl::new(cluster.node(1)?, &credentials)?;
        node.get(RECORDS, &[]).await?.problem(401, label)?;
        node.post("/v1/groups/g/extend", &[], &receipts).await?.problem(401, label)?;
        node.post(RECORDS, &[], "a").await?.problem(401, label)?;
    }
    let log: String = cluster.ids().into_iter().filter_map(|id| Some(cluster.node(id).ok()?.log())).collect();
    let is_audited = |line: &str| ["denial", "till", "127.0.0.1:0", "secret"].iter().all(|word| line.contains(word));
    ensure!(log.lines().any(is_audited), "no audit line: {log}");
    ensure!(!log.contains("busbar_shop_"), "unexpected \"busbar_shop_\" in: {log}");
    ensure!(log.contains("'nobody' is not allowed to publish"), "{log}");
    cluster.finish().await
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs curl"]
async fn a_condition_tells_a_version_only_to_a_reader() -> anyhow::Result<()> {
    const KEY: &str = "/v1/topics/keyed/keys/k";
    let cluster = ProcessCluster::start_secure(1, &[HTTP_PORT]).await?;
    let (admin, nodes) = prepare(&cluster, 1).await?;
    let options = TopicOptions { replicas: 1, key_index: true, ..TopicOptions::default() };
    admin.admin().create_topic("keyed", options).await?;
    let token = create_user(&admin, "writer", &[Permission::Publish("keyed".into())]).await?;
    let writer = Curl::new(cluster.node(1)?, &cluster.certificates()?.token(&token))?;

    let stored = writer.put(KEY, &[], "a").await?.json()?;
    writer.get(KEY, &[]).await?.problem(403, "PERMISSION_DENIED")?;
    for condition in ["If-Match: *", "If-Match: \"foreign\"", "If-None-Match: *"] {
        writer.put(KEY, &[condition], "b").await?.problem(403, "PERMISSION_DENIED")?;
        writer.put(KEY, &[condition, "Idempotency-Key: k"], "b").await?.problem(403, "PERMISSION_DENIED")?;
    }
    let refused = nodes[0].put(KEY, &["If-None-Match: *"], "b").await?.problem(412, "CONDITION_FAILED")?;
    assert_eq!(refused["current_version"], stored["version"]);

    // The second request is a repetition, although the broker has checked another version for the first.
    let repeated = ["If-Match: *", "Idempotency-Key: k"];
    let first = nodes[0].put(KEY, &repeated, "c").await?.json()?;
    assert_eq!(nodes[0].put(KEY, &repeated, "c").await?.json()?, first);
    cluster.finish().await
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs curl"]
async fn timers_and_watches_need_their_rights_and_a_revocation_ends_a_watch() -> anyhow::Result<()> {
    const STORE: &str = "/v1/topics/store";
    let cluster = ProcessCluster::start_secure(1, &[HTTP_PORT]).await?;
    let (admin, _) = prepare(&cluster, 1).await?;
    admin.admin().create_topic("store", TopicOptions { replicas: 1, ..TopicOptions::store() }).await?;
    let caller = async |name: &str, right: Permission| {
        let token = create_user(&admin, name, &[right]).await?;
        Curl::new(cluster.node(1)?, &cluster.certificates()?.token(&token))
    };
    let writer = caller("writer", Permission::Publish("store".into())).await?;
    let reader = caller("reader", Permission::Subscribe("store".into())).await?;

    let timer = ["Busbar-Deliver-At: 2100-01-01T00:00Z", "Content-Type: application/json"];
    let schedule = format!("{STORE}/keys/k/schedule");
    reader.post(&schedule, &timer, r#"{"value":"v"}"#).await?.problem(403, "PERMISSION_DENIED")?;
    writer.post(&schedule, &timer, r#"{"value":"v"}"#).await?.lines()?;

    // A cancel first reads whether the key is a timer, so it needs both rights.
    let cancel = format!("{STORE}/keys/k/cancel");
    reader.post(&cancel, &[], "").await?.problem(403, "PERMISSION_DENIED")?;
    writer.post(&cancel, &[], "").await?.problem(403, "PERMISSION_DENIED")?;
    let both = [Permission::Publish("store".into()), Permission::Subscribe("store".into())];
    let token = create_user(&admin, "owner", &both).await?;
    let owner = Curl::new(cluster.node(1)?, &cluster.certificates()?.token(&token))?;
    owner.post(&cancel, &[], "").await?.lines()?;

    let mut watches = Vec::new();
    for (path, first_events) in [
        ("watch?prefix=", &["reset", "ready"][..]),
        ("keys/k/watch", &["reset", "ready"]),
        ("keys/k/holder/watch", &[""]),
    ] {
        let path = format!("{STORE}/{path}");
        writer.get(&path, &[]).await?.problem(403, "PERMISSION_DENIED")?;
        let mut watch = reader.events(&path, &[])?;
        for name in first_events {
            assert_eq!(watch.next().await?.name, *name, "{path}");
        }
        watches.push(watch);
    }

    admin.admin().acls().deny("reader", [Permission::Subscribe("store".into())]).await?;
    for mut watch in watches {
        assert_eq!(watch.next().await?.data["code"], "PERMISSION_DENIED");
    }
    cluster.finish().await
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs curl"]
async fn a_grpc_client_cannot_use_up_the_producer_id_of_an_idempotency_key() -> anyhow::Result<()> {
    let cluster = ProcessCluster::start_secure(1, &[HTTP_PORT]).await?;
    let (admin, nodes) = prepare(&cluster, 1).await?;
    admin.admin().acls().allow("other", [Permission::Publish("t".into())]).await?;

    // The request has the same producer id in every topic.
    admin.admin().create_topic("first", TopicOptions { replicas: 1, ..TopicOptions::default() }).await?;
    nodes[0].post("/v1/topics/first/records", &["Idempotency-Key: k"], "a").await?.json()?;
    let mut batches = Vec::new();
    let first = wire::topic_id(&admin, "first").await?;
    wire::read_replica(&cluster.admin(), &cluster.servers(), &first, 0, 1, |_, batch| batches.push(batch)).await?;
    let batch = wire::batch_from(BatchHeader::parse(&batches[0])?.producer_id.get(), 0, &["a"]);

    let channel = cluster.certificates()?.client("other").await?.channel(&cluster.servers()).await?;
    let publish = PublishRequest { topic_id: wire::topic_id(&admin, "t").await?, batch, ..Default::default() };
    let mut request = tonic::Request::new(tokio_stream::once(publish));
    // The gateway's clients have this name.
    request.metadata_mut().insert(busbar_proto::headers::CLIENT_NAME, "http:".parse()?);
    let response = BrokerClient::new(channel).publish(request).await?.into_inner().message().await?;
    let Outcome::Acknowledged(_) = response.and_then(|it| it.outcome).context("no outcome")? else { bail!("refused") };
    assert_eq!(nodes[0].post(RECORDS, &["Idempotency-Key: k"], "a").await?.json()?["offset"], 1);
    cluster.finish().await
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs curl"]
async fn a_revocation_ends_streams_and_a_grant_works_at_once() -> anyhow::Result<()> {
    let cluster = ProcessCluster::start_secure(1, &[HTTP_PORT]).await?;
    let (admin, _) = prepare(&cluster, 1).await?;
    let certificates = cluster.certificates()?;
    let token = certificates.token(&create_user(&admin, "shop", &[Permission::Subscribe("t".into())]).await?);
    let shop = Curl::new(cluster.node(1)?, &token)?;
    shop.post(RECORDS, &[], "a").await?.problem(403, "PERMISSION_DENIED")?;
    admin.admin().acls().allow("shop", [Permission::Publish("t".into())]).await?;
    shop.post(RECORDS, &[], "a").await?.json()?;
    let mut stream = idle_stream(&shop).await?;
    admin.admin().users().rotate("shop", std::time::Duration::ZERO).await?;
    assert_eq!(stream.next().await?.data["code"], "BAD_CREDENTIALS");
    shop.post(RECORDS, &[], "a").await?.problem(401, "BAD_CREDENTIALS")?;

    admin.admin().acls().allow("till", [Permission::Subscribe("t".into())]).await?;
    let till = Curl::new(cluster.node(1)?, &certificates.client("till").await?)?;
    let mut stream = idle_stream(&till).await?;
    admin.admin().acls().deny("till", [Permission::Subscribe("t".into())]).await?;
    assert_eq!(stream.next().await?.data["code"], "PERMISSION_DENIED");
    cluster.finish().await
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs curl"]
async fn tokens_that_overlap_share_one_identity_until_a_plain_rotation() -> anyhow::Result<()> {
    let cluster = ProcessCluster::start_secure(1, &[HTTP_PORT]).await?;
    let (admin, nodes) = prepare(&cluster, 1).await?;
    let certificates = cluster.certificates()?;
    let busbar = Busbar::new(cluster.servers()).with(certificates.admin());

    let first = create_user(&admin, "shop", &[Permission::Publish("t".into())]).await?;
    let second = busbar.text(&["user", "rotate", "shop", "--overlap", "1h"]).await?;
    let rotated = nodes[0].post("/v1/users/shop/rotate?overlap_ms=3600000", &[], "").await?.json()?;
    let newest = rotated["token"].as_str().context("no token")?;
    nodes[0].post("/v1/users/shop/rotate", &[], r#"{"overlap_ms":1000}"#).await?.problem(400, "INVALID_ARGUMENT")?;
    for invalid in ["overlap_ms=9999999999", "overlap=1h"] {
        nodes[0].post(&format!("/v1/users/shop/rotate?{invalid}"), &[], "").await?.problem(400, "INVALID_ARGUMENT")?;
    }

    let mut callers = Vec::new();
    for token in [first.as_str(), second.trim(), newest] {
        let credentials = certificates.token(token);
        let shop = Curl::new(cluster.node(1)?, &credentials)?;
        assert_eq!(shop.post(RECORDS, &["Idempotency-Key: k"], "a").await?.json()?["offset"], 0);
        assert_eq!(shop.get("/v1/whoami", &[]).await?.json()?["expires_at_ms"].is_null(), token == newest);
        busbar.with(credentials).text(&["pub", "t", "a", "--producer-name", "relay.t"]).await?;
        callers.push(shop);
    }

    busbar.text(&["user", "rotate", "shop"]).await?;
    for shop in callers {
        shop.get("/v1/whoami", &[]).await?.problem(401, "BAD_CREDENTIALS")?;
    }

    admin.admin().users().delete("shop").await?;
    let successor = certificates.token(&create_user(&admin, "successor", &[Permission::Publish("t".into())]).await?);
    busbar.with(successor).text(&["pub", "t", "a", "--producer-name", "relay.t"]).await?;
    cluster.finish().await
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs curl"]
async fn a_stream_ends_when_its_jwt_expires() -> anyhow::Result<()> {
    let certificates = Certificates::new().await?;
    let key = KeyPair::generate_for(&rcgen::PKCS_ED25519)?;
    let file = certificates.file("keys.json");
    let public = URL_SAFE_NO_PAD.encode(key.public_key_raw());
    std::fs::write(&file, json!({"keys": [{"kty": "OKP", "crv": "Ed25519", "x": public}]}).to_string())?;
    let settings = [HTTP_PORT, ("jwt.jwks_file", &file), ("jwt.issuer", "issuer"), ("jwt.audience", "busbar")];
    let cluster = ProcessCluster::start_with_certificates(1, Some(certificates.clone()), &settings, |_| Ok(())).await?;
    let (admin, _) = prepare(&cluster, 1).await?;
    admin.admin().acls().allow("jwt:shop", [Permission::Subscribe("t".into())]).await?;
    let (node, mut stream) = eventually(LIMIT, "a stream opens before its token expires", || async {
        let expiry = UNIX_EPOCH.elapsed()?.as_secs() + 3;
        let parts = [json!({"alg": "EdDSA"}), json!({"iss": "issuer", "aud": "busbar", "sub": "shop", "exp": expiry})];
        let signed = parts.map(|part| URL_SAFE_NO_PAD.encode(part.to_string())).join(".");
        let token = format!("{signed}.{}", URL_SAFE_NO_PAD.encode(key.sign(signed.as_bytes())?));
        let node = Curl::new(cluster.node(1)?, &certificates.token(&token))?;
        let stream = idle_stream(&node).await?;
        Ok((node, stream))
    })
    .await?;
    assert_eq!(stream.next().await?.data["code"], "EXPIRED_CREDENTIALS");
    node.get(RECORDS, &[]).await?.problem(401, "EXPIRED_CREDENTIALS")?;
    cluster.finish().await
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs curl"]
async fn another_sites_page_changes_nothing_and_policies_apply() -> anyhow::Result<()> {
    let cluster = ProcessCluster::start_with(1, &[HTTP_PORT, ("listen.http_hosts", "console.example")]).await?;
    let (client, nodes) = prepare(&cluster, 1).await?;
    let node = &nodes[0];
    for headers in [
        &["Origin: https://other.example", "Content-Type: text/plain"][..],
        &["Origin: null"],
        &["Sec-Fetch-Site: same-site"],
        &["Host: rebound.example", "Origin: http://rebound.example"],
        &["Host: rebound.example", "Accept-Language: en"],
    ] {
        node.post(RECORDS, headers, "a").await?.problem(403, "PERMISSION_DENIED")?;
    }
    for (path, headers, status) in [
        ("/metrics", ["Host: rebound.example", "Accept-Language: en"], 403),
        ("/metrics", ["Host: console.example", "Accept-Language: en"], 200),
        ("/metrics", ["Host: any.example", "User-Agent: Prometheus/2.53.0"], 200),
        ("/livez", ["Host: any.example", "User-Agent: kube-probe/1.34"], 200),
    ] {
        assert_eq!(node.get(path, &headers).await?.status, status, "{path} {headers:?}");
    }
    let own_origin = format!("Origin: {}", node.origin);
    let allowed =
        [&[&*own_origin][..], &["Host: console.example", "Origin: http://console.example"], &["Host: any.example"]];
    for (offset, headers) in allowed.into_iter().enumerate() {
        assert_eq!(node.post(RECORDS, headers, "a").await?.json()?["offset"], offset);
    }
    client.admin().create_topic("next", TopicOptions { replicas: 1, ..TopicOptions::default() }).await?;
    client.admin().policies().apply("{name: p, topics: [t], split: [{topic: next, percent: 100}]}").await?;
    eventually(LIMIT, "the split applies", || async {
        ensure!(node.post(RECORDS, &[], "a").await?.json()?["topic"] == "next");
        Ok(())
    })
    .await?;
    cluster.finish().await
}
