//! Fails when a publish, a topic or a policy gets an option that the table does not know. Give such an option its
//! cells, or list it here among those that can't change where or whether a record is stored and delivered.

use std::collections::BTreeSet;

use anyhow::{Context as _, ensure};
use busbar_client::{Record, TopicOptions};
use clap::CommandFactory as _;
use serde_json::Value;

use super::{
    node::TestNode,
    table::{Cell, Expected, PublishOption, Routing},
};
use crate::Cli;

/// The flags about reading the input, encoding, sending and connecting.
const OTHER_FLAGS: &str = "file input delimiter skip header digest timeout compression producer-name rate positions proto \
    proto-path message key-message schema-id key-schema-id server context token-file tls tls-ca tls-cert tls-key output";
const OTHER_PARAMETERS: &str = "topic";
/// The selectors, and the sections that send no record to another topic.
const OTHER_POLICY_KEYS: &str = "$schema name topics principals groups timeouts retries breaker redelivery rate_limit \
    storage_quota fault canary paused paused_until_ms";

/// An option's flags, and its parameters in the OpenAPI document.
fn names(option: PublishOption) -> (&'static str, &'static str) {
    match option {
        PublishOption::Key => ("key key-separator", "key base64 busbar-key busbar-key-base64"),
        PublishOption::IdempotencyKey => ("", "idempotency-key"),
        PublishOption::Condition => ("if-absent if-version", "if-match if-none-match"),
        PublishOption::Atomic => ("atomic", "atomic"),
        PublishOption::Partition => ("partition keep-partitions", "busbar-partition"),
        PublishOption::DeliveryTime => ("deliver-after deliver-at", "busbar-deliver-at"),
        PublishOption::Expiry => ("ttl", "busbar-expires-at"),
        PublishOption::KeyExpiry => ("key-expires-after", "busbar-key-expires-after busbar-key-expires-at"),
        PublishOption::Tombstone => ("tombstone", ""),
    }
}

fn words<'a>(texts: impl IntoIterator<Item = &'a str>) -> BTreeSet<&'a str> {
    texts.into_iter().flat_map(str::split_whitespace).collect()
}

/// Compares the parameters of all operations that store records.
pub(super) async fn check_http(node: &TestNode) -> anyhow::Result<()> {
    let (_, document) = node.http("GET /openapi.json", &[], "").await?;
    let document: Value = serde_json::from_str(&document)?;

    let mut declared = BTreeSet::new();
    let paths = document["paths"].as_object().context("no paths")?;
    for (_, path) in paths.iter().filter(|(name, _)| name.starts_with("/v1/topics/")) {
        for operation in ["post", "put", "patch", "delete"].map(|method| &path[method]) {
            if matches!(operation["tags"][0].as_str(), Some("records" | "keys")) {
                let parameters = operation["parameters"].as_array().context("no parameters")?;
                declared.extend(parameters.iter().filter_map(|parameter| parameter["name"].as_str()));
            }
        }
    }

    let known = words(PublishOption::ALL.iter().map(|option| names(*option).1).chain([OTHER_PARAMETERS]));
    ensure!(declared == known, "the OpenAPI document has {declared:?}, and the table knows {known:?}");
    Ok(())
}

#[test]
fn the_table_knows_each_flag() {
    let command = Cli::command();
    let declared: BTreeSet<&str> =
        command.find_subcommand("pub").unwrap().get_arguments().filter_map(clap::Arg::get_long).collect();
    let known = words(PublishOption::ALL.iter().map(|option| names(*option).0).chain([OTHER_FLAGS]));
    assert_eq!(declared, known);
}

#[test]
fn the_table_knows_each_section_of_a_policy() {
    let schema = busbar_broker::service::policies::document::schema();
    let declared: BTreeSet<&str> = schema["properties"].as_object().unwrap().keys().map(String::as_str).collect();
    let section = |routing: &Routing| match routing {
        Routing::Unrouted => "",
        Routing::Split => "split",
        Routing::Shadow => "shadow",
    };
    assert_eq!(declared, words(Routing::ALL.iter().map(section).chain([OTHER_POLICY_KEYS])));
}

/// A new field of either struct does not compile here.
#[expect(dead_code, reason = "the compiler makes this check")]
fn the_table_knows_each_field(record: Record, topic: TopicOptions) {
    let Record {
        key: _,
        partition: _,
        tombstone: _,
        deliver_at: _,
        expires_at: _,
        key_expires_at: _,
        value: _,
        headers: _,
        timestamp_ms: _,
        send_before_ms: _,
    } = record;
    let TopicOptions {
        cleanup: _,
        key_index: _,
        retention_ms: _,
        retention_bytes: _,
        // Both decide only when records are deleted, as `retention_bytes` does.
        retention_groups: _,
        retention_min_age_ms: _,
        partitions: _,
        replicas: _,
        durability: _,
        max_batch_bytes: _,
        raft_groups: _,
        configs: _,
    } = topic;
}

#[test]
fn the_manual_states_each_exception() {
    let page =
        std::fs::read_to_string(concat!(env!("CARGO_MANIFEST_DIR"), "/../../docs/reference/POLICY_RULES.md")).unwrap();
    let page = page.replace('\n', " ");
    for cell in Cell::all() {
        if let Expected::Exception(sentence) = cell.expected() {
            assert!(page.contains(sentence), "{sentence}");
        }
    }
}
