//! Each command, flag, configuration key, HTTP route, parameter and JSON key of the latest release is still listed,
//! unless the upgrade notes name its removal.

use std::{collections::BTreeSet, env, fs};

use anyhow::ensure;
use busbar_tests::{
    http::{HTTP_PORT, get},
    process::ProcessCluster,
};
use serde_json::Value;

use crate::command_reference::{documents, help};

const RELEASED: &str = include_str!("../../released/interface.txt");
const UPGRADE_NOTES: &str = include_str!("../../../docs/operating/UPGRADING.md");

#[tokio::test]
async fn everything_released_is_listed() -> anyhow::Result<()> {
    let cluster = ProcessCluster::start_with(1, &[HTTP_PORT]).await?;
    let (status, document) = get(cluster.node(1)?.http_address()?, "/openapi.json").await?;
    ensure!(status == 200, "{status}: {document}");

    let mut listed = flags().await?;
    listed.extend(routes_and_keys(&serde_json::from_str(&document)?));
    listed.extend(documents::keys()?);

    if env::var_os("UPDATE_INTERFACE").is_some() {
        let text: String = listed.iter().map(|line| format!("{line}\n")).collect();
        fs::write(concat!(env!("CARGO_MANIFEST_DIR"), "/released/interface.txt"), text)?;
    }

    let unannounced = unannounced_removals(RELEASED, &listed, UPGRADE_NOTES);
    ensure!(unannounced.is_empty(), "these are gone, and UPGRADING.md does not name them: {unannounced:#?}");
    cluster.finish().await
}

#[test]
fn a_removal_passes_only_if_the_notes_name_it() {
    let released = "busbar pub --key\nbusbar pub --keys\nbusbar sub --key\nbusbar top --help\noutput top: rates\n\
                    output top: rates[].bytes\nbusbar check-config --log.direct\nbusbar serve --log.direct\n\
                    get /v1/topics\nget /v1/topics limit\nget /v1/topics/{topic}";
    let listed = BTreeSet::from(["busbar sub --key".to_owned()]);
    let excused = |notes: &str| -> Vec<&str> {
        let left = unannounced_removals(released, &listed, notes);
        released.lines().filter(|line| !listed.contains(*line) && !left.contains(line)).collect()
    };

    assert_eq!(excused("`busbar pub --key` is gone."), ["busbar pub --key"]);
    assert_eq!(excused("`busbar top`"), ["busbar top --help", "output top: rates", "output top: rates[].bytes"]);
    assert_eq!(excused("`output top: rates`"), ["output top: rates", "output top: rates[].bytes"]);
    assert_eq!(excused("`log.direct`"), ["busbar check-config --log.direct", "busbar serve --log.direct"]);
    assert_eq!(excused("`get /v1/topics`"), ["get /v1/topics", "get /v1/topics limit"]);
    // A mention of something that remains excuses none of its parts.
    assert_eq!(excused("Run `busbar` with `--key`, as busbar pub --key did."), Vec::<&str>::new());
}

/// The released lines that are no longer listed, and that `notes` do not name between backticks. The notes can name a
/// line, a configuration key, or a command, route or JSON object that is gone as a whole.
fn unannounced_removals<'a>(released: &'a str, listed: &BTreeSet<String>, notes: &str) -> Vec<&'a str> {
    let names = notes.split('`').skip(1).step_by(2);
    let removed: Vec<&str> = names.filter(|name| !listed.iter().any(|line| covers(name, line))).collect();
    let gone = released.lines().filter(|line| !listed.contains(*line));
    gone.filter(|line| !removed.iter().any(|name| covers(name, line))).collect()
}

/// Whether `line` is about `name` or a part of it.
fn covers(name: &str, line: &str) -> bool {
    let is_part = line.strip_prefix(name).is_some_and(|rest| rest.is_empty() || rest.starts_with([' ', '.', '[']));
    let is_key = name.contains('.') && line.ends_with(&format!(" --{name}"));
    let is_output = name.strip_prefix("busbar ").is_some_and(|command| line.starts_with(&format!("output {command}:")));
    is_part || is_key || is_output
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
