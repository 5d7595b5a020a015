//! `busbar policy apply | delete | rollback`, and the differences that they print.

use std::{collections::BTreeMap, fs::File, io::Read, path::Path};

use anyhow::Context;
use busbar_client::Policies;
use busbar_proto::{ops, policy::limits::FILE_BYTES_MAX};
use serde::{Deserialize, Serialize};
use serde_json::Value;

use super::{ChangeArgs, parse_document, settings, value_text};

/// The most that is read of a file. The JSON that `get` prints holds a document twice.
const READ_BYTES_MAX: u64 = 4 * FILE_BYTES_MAX as u64;

pub(super) async fn apply(path: &Path, args: &ChangeArgs) -> anyhow::Result<()> {
    let name = if path == "-" { "stdin".to_owned() } else { path.display().to_string() };
    let file = read(path).with_context(|| format!("can't read {name}"))?;
    let changes = policies(args).await?.apply(file).await.with_context(|| format!("can't apply {name}"))?;
    print(changes, args)
}

pub(super) async fn delete(name: &str, args: &ChangeArgs) -> anyhow::Result<()> {
    print(policies(args).await?.delete(name).await.context("can't delete the policy")?, args)
}

pub(super) async fn rollback(name: &str, to: Option<u64>, args: &ChangeArgs) -> anyhow::Result<()> {
    print(policies(args).await?.rollback(name, to).await.context("can't roll the policy back")?, args)
}

async fn policies(args: &ChangeArgs) -> anyhow::Result<Policies> {
    Ok(args.common.policies().await?.dry_run(args.dry_run).expect_version(args.expect_version))
}

/// The bytes of a file, or the document in it if it is the output of `get -o json`.
fn read(path: &Path) -> std::io::Result<Vec<u8>> {
    #[derive(Deserialize)]
    struct Printed {
        document: serde_json::Map<String, Value>,
        text: String,
    }

    let source: Box<dyn Read> = if path == "-" { Box::new(std::io::stdin()) } else { Box::new(File::open(path)?) };
    let mut file = Vec::new();
    source.take(READ_BYTES_MAX).read_to_end(&mut file)?;
    let Ok(Printed { document, text }) = serde_json::from_slice(&file) else { return Ok(file) };
    // `document` is what a script edits. While it is unchanged, the text keeps its comments.
    let written = busbar_broker::service::policies::document::read(text.as_bytes()).unwrap_or_default();
    let document = Value::Object(document);
    let is_unchanged = matches!(&written[..], [only] if parse_document(&only.json) == document);
    Ok(if is_unchanged { text } else { format!("{document:#}\n") }.into_bytes())
}

#[derive(Serialize)]
struct Change {
    name: String,
    /// `created`, `changed`, `unchanged` or `deleted`.
    result: &'static str,
    version: Option<u64>,
    previous_version: Option<u64>,
    rollback_of: Option<u64>,
    dry_run: bool,
    revision: u64,
    diff: Vec<Difference>,
}

#[derive(Debug, PartialEq, Serialize)]
struct Difference {
    key: String,
    before: Option<Value>,
    after: Option<Value>,
}

fn print(changes: ops::PolicyChanges, args: &ChangeArgs) -> anyhow::Result<()> {
    for ops::PolicyChange { name, before, after, .. } in changes.changes {
        let [previous_version, version] = [&before, &after].map(|side| side.as_ref().map(|side| side.version));
        let result = match (previous_version, version) {
            (None, _) => "created",
            (_, None) => "deleted",
            _ if previous_version == version => "unchanged",
            _ => "changed",
        };
        let rollback_of = after.as_ref().and_then(|after| after.rollback_of).filter(|_| result != "unchanged");
        let [before, after] = [before, after].map(|side| parse_document(&side.unwrap_or_default().document));
        let (dry_run, revision, diff) = (args.dry_run, changes.revision, differences(&before, &after));
        let change = Change { name, result, version, previous_version, rollback_of, dry_run, revision, diff };
        args.common.output.print(&change, change_text)?;
    }
    Ok(())
}

fn differences(before: &Value, after: &Value) -> Vec<Difference> {
    let mut sides: BTreeMap<String, [Option<Value>; 2]> = BTreeMap::new();
    for (side, document) in [before, after].into_iter().enumerate() {
        for (key, value) in settings(document) {
            sides.entry(key).or_default()[side] = Some(value);
        }
    }
    let differing = sides.into_iter().filter(|(_, [before, after])| before != after);
    differing.map(|(key, [before, after])| Difference { key, before, after }).collect()
}

fn change_text(change: &Change) -> String {
    let Change { name, result, .. } = change;
    let version = change.version.or(change.previous_version).unwrap_or_default();
    let would = if change.dry_run && *result != "unchanged" { "would be " } else { "" };
    let mut text = format!("policy {name} {would}{result}: version {version}");
    if let Some(earlier) = change.rollback_of {
        text += &format!(", a copy of version {earlier}");
    } else if *result == "changed" && change.diff.is_empty() {
        text += ", which starts its expired fault again";
    }
    if change.dry_run {
        text += " (dry run)";
    }
    for Difference { key, before, after } in &change.diff {
        for (sign, value) in [('-', before), ('+', after)] {
            text.extend(value.as_ref().map(|value| format!("\n{sign} {key}: {}", value_text(value))));
        }
    }
    text
}
