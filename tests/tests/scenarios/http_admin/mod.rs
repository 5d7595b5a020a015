//! Administration over HTTP, with curl: each resource, the rates behind the console, and the rights that each path needs.

mod access;
mod data_loss;
mod declared;
mod diagnostics;
mod empty_lists;
mod figures;
mod resources;
mod traffic;

use std::time::Duration;

use anyhow::{Context as _, ensure};
use busbar_client::{Client, Record, StartAt, TopicOptions};
use busbar_tests::{curl::Curl, process::ProcessCluster, secure::Credentials, wait::eventually};
use serde_json::Value;

const LIMIT: Duration = Duration::from_secs(60);

/// The HTTP API of one node, as one caller.
struct Api(Curl);

impl Api {
    fn new(cluster: &ProcessCluster, node: u64, credentials: Credentials) -> anyhow::Result<Self> {
        Curl::new(cluster.node(node)?, &credentials).map(Self)
    }

    /// Sends `METHOD /path [BODY]`, and returns the status and the JSON of the response. Fails if the response has a key
    /// that the OpenAPI document does not declare.
    async fn send(&self, request: &str) -> anyhow::Result<(u16, Value)> {
        let mut parts = request.splitn(3, ' ');
        let (method, path) = parts.next().zip(parts.next()).context("no path")?;
        let reply = self.0.send(method, path, parts.next()).await?;
        // A key's value is not a document of the API, and its deletion has no body.
        let is_key = path.rsplit('/').nth(1) == Some("keys");
        if is_key && method != "PUT" && reply.status < 300 {
            return Ok((reply.status, Value::Null));
        }
        let body = serde_json::from_str(&reply.body).with_context(|| format!("{request}: {reply:?}"))?;

        let undeclared = declared::Document::of(&self.0).await?.undeclared(method, path, reply.status, &body);
        ensure!(undeclared.is_empty(), "{request}: /openapi.json lacks {undeclared:?}");
        Ok((reply.status, body))
    }

    async fn expect(&self, status: u16, request: &str) -> anyhow::Result<Value> {
        let (found, body) = self.send(request).await?;
        ensure!(found == status, "{request}: {found}, not {status}: {body}");
        Ok(body)
    }

    async fn get(&self, path: &str) -> anyhow::Result<Value> {
        self.expect(200, &format!("GET {path}")).await
    }

    /// Follows the pages of a list, and returns `field` of each item.
    async fn pages(&self, path: &str, list: &str, field: &str) -> anyhow::Result<Vec<Value>> {
        let mut pages = Vec::new();
        let mut after = String::new();
        loop {
            let page = self.get(&format!("{path}{after}")).await?;
            pages.push(column(&page[list], field));
            let Some(next) = page["next"].as_str() else { return Ok(pages) };
            after = format!("&after={}", next.replace(' ', "%20"));
        }
    }
}

/// One field of each object in an array.
fn column(items: &Value, field: &str) -> Value {
    items.as_array().into_iter().flatten().map(|item| item[field].clone()).collect()
}

async fn create_topic(client: &Client, name: &str, replicas: u32) -> anyhow::Result<()> {
    client.admin().create_topic(name, TopicOptions { replicas, ..TopicOptions::default() }).await?;
    Ok(())
}

/// Publishes `values` to `orders`, and has the group `billing` reject each.
async fn make_dead_letters(client: &Client, values: &[&'static str]) -> anyhow::Result<()> {
    let producer = client.producer("orders").build().await?;
    for value in values {
        producer.send(Record::new(*value).header("trace", "7")).await?.await?;
    }
    let mut member = client.group("billing").topics(["orders"]).from(StartAt::Earliest).build().await?;
    for (done, _) in (1..).zip(values) {
        member.next().await?.context("the member has stopped")?.reject("no such customer")?;
        // One at a time, so that the dead letters have the order of the records.
        let is_stored = || async { (member.stats().dead_lettered == done).then_some(()).context("not yet") };
        eventually(LIMIT, "the dead letter is stored", is_stored).await?;
    }
    Ok(member.close().await?)
}
