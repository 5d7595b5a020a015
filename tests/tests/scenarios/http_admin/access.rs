//! Each path of the administration on a secure cluster: without credentials, without its right, and with it.

use std::collections::BTreeSet;

use anyhow::{Context as _, ensure};
use busbar_client::Permission::{self, Group, Monitor, Publish};
use busbar_tests::{cli::Busbar, http::HTTP_PORT, process::ProcessCluster, secure::create_user, wait::eventually};
use serde_json::{Value, json};

use super::{Api, LIMIT, column, create_topic, make_dead_letters};

/// The operations, in an order in which each succeeds: the rights that suffice, as `RIGHT [NAME], ..`, and a request.
/// `ID` stands for the id of a rule. Without rights, any principal may call it.
const ROWS: &[(&str, &str, &str)] = &[
    ("list_topics", "", "GET /v1/topics"),
    ("get_asyncapi", "", "GET /asyncapi.json"),
    ("list_groups", "", "GET /v1/groups"),
    ("list_dead_letter_topics", "", "GET /v1/dead-letters"),
    ("get_flow", "", "GET /v1/flow"),
    ("get_policy_schema", "", "GET /v1/policy-schema"),
    ("check_access", "", "GET /v1/acls/check?right=admin"),
    ("list_transactions", "", "GET /v1/transactions?all=true"),
    ("get_transaction", "monitor", "GET /v1/transactions/pay"),
    ("abort_transaction", "producer pay", "POST /v1/transactions/pay/abort"),
    ("get_cluster", "monitor", "GET /v1/cluster"),
    ("list_clients", "monitor", "GET /v1/clients"),
    ("get_node_config", "admin", "GET /v1/nodes/1/config"),
    ("get_debug_bundle", "admin", "GET /v1/debug-bundle"),
    ("get_log_level", "admin", "GET /v1/nodes/1/log-level"),
    ("raise_log_level", "admin", r#"PUT /v1/nodes/1/log-level {"level":"debug"}"#),
    ("reset_log_level", "admin", "DELETE /v1/nodes/1/log-level"),
    ("create_topic", "manage new", r#"POST /v1/topics {"name":"new","replicas":1}"#),
    ("change_topic", "manage new", r#"PATCH /v1/topics/new {"partitions":2,"retention_ms":1000}"#),
    ("get_topic", "publish new", "GET /v1/topics/new"),
    ("get_topic_configs", "publish new", "GET /v1/topics/new/configs"),
    ("change_topic_configs", "manage new", r#"PATCH /v1/topics/new/configs {"reset":["retention.ms"]}"#),
    ("list_partitions", "subscribe new", "GET /v1/topics/new/partitions"),
    ("rename_topic", "admin", r#"POST /v1/topics/new/rename {"new_name":"newer","dry_run":true}"#),
    ("trim_topic", "manage new", r#"POST /v1/topics/new/trim {"before":"end"}"#),
    ("erase_records", "admin", r#"POST /v1/topics/new/erasures {"keys":["k"]}"#),
    ("get_erasure", "admin", "GET /v1/erasures/1"),
    ("list_erasures", "admin", "GET /v1/erasures"),
    ("delete_topic", "manage new", "DELETE /v1/topics/new"),
    ("list_deleted_topics", "", "GET /v1/deleted-topics"),
    ("undelete_topic", "admin", "POST /v1/deleted-topics/new/undelete {}"),
    ("delete_topic", "manage new", "DELETE /v1/topics/new"),
    ("purge_topic", "admin", "DELETE /v1/deleted-topics/new"),
    ("put_value", "publish accounts", "PUT /v1/topics/accounts/keys/k {}"),
    ("get_value", "subscribe accounts", "GET /v1/topics/accounts/keys/k"),
    ("put_key", "publish accounts", r#"PUT /v1/topics/accounts/keys/k/record {"value":"v"}"#),
    ("get_key", "subscribe accounts", "GET /v1/topics/accounts/keys/k/record"),
    ("delete_key", "publish accounts", "DELETE /v1/topics/accounts/keys/k"),
    ("get_key_history", "subscribe accounts", "GET /v1/topics/accounts/keys/k/history"),
    ("list_keys", "subscribe accounts", "GET /v1/topics/accounts/keys?prefix="),
    ("get_holder", "subscribe accounts", "GET /v1/topics/accounts/keys/k/holder"),
    ("explain_record", "subscribe orders", "GET /v1/topics/orders/partitions/0/records/0/why"),
    ("read_dead_letters", "subscribe orders", "GET /v1/dead-letters/orders.dlq"),
    ("discard_dead_letters", "subscribe orders, publish orders", "POST /v1/dead-letters/orders.dlq/discard"),
    (
        "replay_dead_letters",
        "subscribe orders, publish orders",
        r#"POST /v1/dead-letters/orders.dlq/replay {"all":true}"#,
    ),
    ("get_group", "group billing", "GET /v1/groups/billing"),
    ("list_scheduled", "group billing, subscribe orders", "GET /v1/groups/billing/scheduled?topic=orders"),
    ("reset_group", "group billing, subscribe orders", r#"POST /v1/groups/billing/reset {"to":"0","force":true}"#),
    (
        "skip_record",
        "group billing, subscribe orders",
        r#"POST /v1/groups/billing/skip {"topic":"orders","partition":0,"offset":0}"#,
    ),
    (
        "reset_group",
        "group billing, group copy, subscribe orders",
        r#"POST /v1/groups/copy/reset {"to_group":"billing","allow_data_loss":true}"#,
    ),
    ("set_group_filter", "group copy, subscribe orders", r#"PUT /v1/groups/copy/filter {"filter":""}"#),
    ("forget_topic", "group copy, subscribe orders", r#"POST /v1/groups/copy/forget {"topic":"orders"}"#),
    ("lift_evictions", "group billing", "DELETE /v1/groups/billing/evictions"),
    ("get_queue_settings", "group billing", "GET /v1/groups/billing/settings"),
    ("change_queue_settings", "group billing", r#"PATCH /v1/groups/billing/settings {"reset":["busbar.key.order"]}"#),
    ("pause_group", "group billing", "POST /v1/groups/billing/pause"),
    ("resume_group", "group billing", "POST /v1/groups/billing/resume"),
    ("delete_group", "group billing", "DELETE /v1/groups/billing"),
    (
        "apply_policies",
        "admin",
        r#"POST /v1/policies {"text":"{name: p, topics: [orders], timeouts: {delivery: 9s}}"}"#,
    ),
    ("list_policies", "", "GET /v1/policies"),
    ("get_policy", "admin", "GET /v1/policies/p"),
    ("list_policy_versions", "admin", "GET /v1/policies/p/history"),
    ("explain_policies", "admin", "GET /v1/topics/orders/policies"),
    ("get_policy_status", "admin", "GET /v1/policy-status"),
    ("delete_policy", "admin", "DELETE /v1/policies/p"),
    ("roll_policy_back", "admin", "POST /v1/policies/p/rollback"),
    ("create_user", "admin", r#"POST /v1/users {"name":"u"}"#),
    ("list_users", "admin", "GET /v1/users"),
    ("rotate_token", "admin", "POST /v1/users/u/rotate"),
    ("delete_user", "admin", "DELETE /v1/users/u"),
    ("add_rules", "admin", r#"POST /v1/acls {"effect":"deny","principal":"u","permissions":[{"right":"monitor"}]}"#),
    ("list_rules", "admin", "GET /v1/acls"),
    ("remove_rule", "admin", "DELETE /v1/acls/ID"),
];

/// The operations that need a header or never end. The scenarios in `http::access` check their rights.
const ELSEWHERE: &[&str] = &["schedule", "cancel", "watch_keys", "watch_key", "watch_holder"];

/// The tags of the operations that these scenarios cover.
const TAGS: &[&str] = &["topics", "keys", "dead letters", "policies", "users", "ACLs", "cluster", "transactions"];

async fn allow(admin: &Api, principal: &str, rights: &str) -> anyhow::Result<Vec<Value>> {
    let permission = |text: &str| json!({"right": text.split(' ').next(), "name": text.split(' ').nth(1)});
    let permissions: Vec<_> = rights.split(", ").map(permission).collect();
    let rules = json!({"effect": "allow", "principal": principal, "permissions": permissions});
    let added = admin.expect(201, &format!("POST /v1/acls {rules}")).await?;
    Ok(serde_json::from_value(column(&added["rules"], "id"))?)
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs curl"]
async fn every_path_needs_credentials_and_its_right() -> anyhow::Result<()> {
    let cluster = ProcessCluster::start_secure(1, &[HTTP_PORT]).await?;
    let client = cluster.client().await?;
    let certificates = cluster.certificates()?;
    create_topic(&client, "orders", 1).await?;
    let nobody = create_user(&client, "nobody", &[Publish("other".to_owned())]).await?;
    make_dead_letters(&client, &["a"]).await?;
    client.transactional_producer().id("pay").build().await?.close().await;
    let api = |credentials| Api::new(&cluster, 1, credentials);
    let admin = api(cluster.admin())?;
    let anonymous = api(certificates.anonymous())?;
    let created = admin.expect(201, r#"POST /v1/users {"name":"shop"}"#).await?;
    let shop = api(certificates.token(created["token"].as_str().context("no token")?))?;
    let nobody = api(certificates.token(&nobody))?;
    admin.expect(201, r#"POST /v1/topics {"name":"accounts","replicas":1,"key_index":true}"#).await?;
    let spare_rule = allow(&admin, "spare", "monitor").await?.remove(0);

    let document = admin.get("/openapi.json").await?;
    let paths = document["paths"].as_object().context("no paths")?.values().filter_map(Value::as_object);
    let operations = paths.flat_map(|path| path.values()).filter(|it| TAGS.iter().any(|tag| it["tags"][0] == *tag));
    let documented: BTreeSet<_> = operations.filter_map(|operation| operation["operationId"].as_str()).collect();
    let is_covered = |id: &str| ELSEWHERE.contains(&id) || ROWS.iter().any(|row| row.0 == id);
    let missing: Vec<_> = documented.iter().filter(|id| !is_covered(id)).collect();
    assert!(missing.is_empty(), "operations without a row: {missing:?}");
    assert!(documented.len() >= 30, "operations without a row: {missing:?}");

    for (_, rights, request) in ROWS {
        let request = request.replace("ID", &spare_rule.to_string());
        let mut rules = Vec::new();
        assert_eq!(anonymous.expect(401, &request).await?["code"], "NO_CREDENTIALS");
        if !rights.is_empty() {
            assert_eq!(nobody.expect(403, &request).await?["code"], "PERMISSION_DENIED");
            rules = allow(&admin, "shop", rights).await?;
        }
        let (status, body) = shop.send(&request).await?;
        ensure!(matches!(status, 200 | 201 | 204), "{request} with {rights:?}: {body}");
        for id in rules {
            admin.expect(200, &format!("DELETE /v1/acls/{id}")).await?;
        }
    }
    admin
        .expect(400, r#"POST /v1/acls {"effect":"allow","principal":"u","permissions":[{"right":"admin","name":"t"}]}"#)
        .await?;
    admin.expect(200, "POST /v1/users/shop/rotate").await?;
    shop.expect(401, "GET /v1/topics").await?;
    cluster.finish().await
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs curl"]
async fn lists_and_the_flow_name_only_what_the_caller_may_see() -> anyhow::Result<()> {
    let cluster = ProcessCluster::start_secure(1, &[HTTP_PORT]).await?;
    let client = cluster.client().await?;
    let certificates = cluster.certificates()?;
    for topic in ["orders", "public"] {
        create_topic(&client, topic, 1).await?;
    }
    let user =
        async |name, rights: &[Permission]| anyhow::Ok(certificates.token(&create_user(&client, name, rights).await?));
    let shop = user("shop", &[Publish("public".to_owned()), Group("own".to_owned())]).await?;
    let monitor = Api::new(&cluster, 1, user("watch", &[Monitor]).await?)?;
    make_dead_letters(&client, &["a"]).await?;
    client.transactional_producer().id("foreign").build().await?.close().await;
    let _members = [
        client.group("own").topics(["orders", "public"]).build().await?,
        client.group("foreign").topics(["public"]).build().await?,
    ];
    let producers = [
        client.producer("public").build().await?,
        shop.connect(&cluster.servers()).await?.producer("public").build().await?,
    ];
    eventually(LIMIT, "a monitor sees both producers and all groups", || async {
        for producer in &producers {
            producer.send("x").await?.await?;
        }
        let flow = monitor.get("/v1/flow?topic=public").await?;
        ensure!(
            [&flow["producers"], &flow["groups"]].map(|all| all.as_array().map(Vec::len)) == [Some(2); 2],
            "{flow}"
        );
        Ok(())
    })
    .await?;

    let api = Api::new(&cluster, 1, shop.clone())?;
    let flow = api.get("/v1/flow").await?;
    assert_eq!(column(&flow["topics"], "name"), json!(["public"]));
    assert_eq!(column(&flow["producers"], "principal"), json!(["shop"]));
    assert_eq!(column(&flow["groups"], "group"), json!(["own"]));
    for path in ["/v1/flow", "/v1/topics", "/v1/groups", "/v1/groups/own", "/v1/dead-letters", "/asyncapi.json"] {
        let text = api.get(path).await?.to_string();
        assert!(["orders", "billing", "foreign"].iter().all(|name| !text.contains(name)), "{path}: {text}");
    }
    for (caller, ids) in [(&api, json!([])), (&monitor, json!(["foreign"]))] {
        assert_eq!(column(&caller.get("/v1/transactions?all=true").await?["transactions"], "id"), ids);
    }
    let document = api.get("/asyncapi.json").await?;
    assert!(document["channels"]["public"].is_object());
    assert_eq!(document["servers"]["node"]["protocol"], "https");
    let top = Busbar::new(cluster.servers()).with(shop).run(&["top", "-o", "json"]).await?.success()?.json()?;
    assert_eq!((&top["cluster"], column(&top["topics"], "name")), (&Value::Null, json!(["public"])));
    cluster.finish().await
}
