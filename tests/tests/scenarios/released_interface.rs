//! Each command, flag, configuration key, HTTP route, parameter and JSON key of the releases is still listed.

use std::collections::BTreeSet;

use anyhow::ensure;
use busbar_tests::{
    http::{HTTP_PORT, get},
    process::ProcessCluster,
};
use serde_json::Value;

use crate::command_reference::{documents, help};

/// Each file has what its release added. The keys that `-o json` printed in 0.5.0 have a file of their own.
const RELEASED: &str = concat!(
    include_str!("../../released/interface-0.2.0.txt"),
    include_str!("../../released/interface-0.3.0.txt"),
    include_str!("../../released/interface-0.4.0.txt"),
    include_str!("../../released/interface-0.5.0.txt"),
    include_str!("../../released/interface-0.5.0-output.txt"),
    include_str!("../../released/interface-0.6.0.txt")
);

#[tokio::test]
async fn everything_released_is_listed() -> anyhow::Result<()> {
    let cluster = ProcessCluster::start_with(1, &[HTTP_PORT]).await?;
    let (status, document) = get(cluster.node(1)?.http_address()?, "/openapi.json").await?;
    ensure!(status == 200, "{status}: {document}");

    let mut listed = flags().await?;
    listed.extend(routes_and_keys(&serde_json::from_str(&document)?));
    listed.extend(documents::keys()?);

    let gone: Vec<&str> = RELEASED.lines().filter(|line| !listed.contains(*line)).collect();
    ensure!(gone.is_empty(), "these are missing: {gone:#?}");
    // The list for the next release, shown with `--no-capture`.
    let released: BTreeSet<&str> = RELEASED.lines().collect();
    for line in listed.iter().filter(|line| !released.contains(line.as_str())) {
        println!("added: {line}");
    }
    cluster.finish().await
}

/// `busbar COMMAND.. --FLAG` for each flag in the help of each command. The flags of `serve` are the configuration keys.
async fn flags() -> anyhow::Result<BTreeSet<String>> {
    let mut found = BTreeSet::new();
    for help in help::read_all().await? {
        found.extend(help.flags().map(|flag| format!("{} {flag}", help.command)));
    }
    Ok(found)
}

/// `METHOD ROUTE`, `METHOD ROUTE PARAMETER` and `json SCHEMA KEY` for all of an OpenAPI document.
fn routes_and_keys(document: &Value) -> BTreeSet<String> {
    let mut found = BTreeSet::new();
    for (route, methods) in fields(&document["paths"]) {
        for (method, operation) in fields(methods) {
            found.insert(format!("{method} {route}"));
            let parameters = operation["parameters"].as_array().into_iter().flatten();
            found
                .extend(parameters.filter_map(|it| it["name"].as_str()).map(|name| format!("{method} {route} {name}")));
        }
    }
    for (name, schema) in fields(&document["components"]["schemas"]) {
        found.extend(keys(document, schema).iter().map(|key| format!("json {name} {key}")));
    }
    found
}

/// The keys of a schema, with those of the schemas that it includes.
fn keys(document: &Value, schema: &Value) -> Vec<String> {
    if let Some(reference) = schema["$ref"].as_str() {
        let target = document.pointer(reference.trim_start_matches('#')).expect("the reference resolves");
        return keys(document, target);
    }
    let own = fields(&schema["properties"]).map(|(key, _)| key.clone());
    let parts = schema["allOf"].as_array().into_iter().flatten();
    own.chain(parts.flat_map(|part| keys(document, part))).collect()
}

fn fields(object: &Value) -> impl Iterator<Item = (&String, &Value)> {
    object.as_object().into_iter().flatten()
}
