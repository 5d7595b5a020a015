//! Each command, flag, configuration key, HTTP route, parameter and JSON key of the releases is still listed.

use std::collections::BTreeSet;

use anyhow::ensure;
use busbar_tests::{
    cli,
    http::{HTTP_PORT, get},
    process::ProcessCluster,
};
use serde_json::Value;

/// Each file has what its release added.
const RELEASED: &str = concat!(
    include_str!("../../released/interface-0.2.0.txt"),
    include_str!("../../released/interface-0.3.0.txt"),
    include_str!("../../released/interface-0.4.0.txt"),
    include_str!("../../released/interface-0.5.0.txt")
);

#[tokio::test]
async fn everything_released_is_listed() -> anyhow::Result<()> {
    let cluster = ProcessCluster::start_with(1, &[HTTP_PORT]).await?;
    let (status, document) = get(cluster.node(1)?.http_address()?, "/openapi.json").await?;
    ensure!(status == 200, "{status}: {document}");
    let listed = &flags().await? | &routes_and_keys(&serde_json::from_str(&document)?);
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
    let mut commands = vec!["busbar".to_owned()];
    while let Some(command) = commands.pop() {
        let arguments: Vec<&str> = command.split(' ').skip(1).chain(["--help"]).collect();
        let help = cli::run(&arguments).await?.success()?.stdout;
        let flags = entries(&help, 6).filter_map(|mut words| words.find(|word| !word.ends_with(',')));
        let names = flags.filter(|word| word.starts_with("--")).filter_map(|flag| flag.split(['[', '=']).next());
        found.extend(names.map(|flag| format!("{command} {flag}")));
        let list = if command == "busbar" {
            // The commands are under several headings.
            help.split_once("\nOptions:").map(|(sections, _)| sections)
        } else {
            help.split_once("Commands:\n").and_then(|(_, rest)| rest.split("\n\n").next())
        };
        let list = list.unwrap_or_default();
        let names = entries(list, 2).filter_map(|mut words| words.next()).filter(|name| *name != "help");
        commands.extend(names.map(|name| format!("{command} {name}")));
    }
    Ok(found)
}

/// The words of the lines that begin an entry of a help text. Descriptions are indented further.
fn entries(help: &str, indent_max: usize) -> impl Iterator<Item = std::str::SplitWhitespace<'_>> {
    let is_entry = move |line: &&str| (2..=indent_max).contains(&(line.len() - line.trim_start().len()));
    help.lines().filter(is_entry).map(str::split_whitespace)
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
