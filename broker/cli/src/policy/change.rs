//! `busbar policy apply | delete | rollback`, and the differences that they print.

use std::{fs::File, io::Read, path::Path};

use anyhow::Context;
use busbar_client::Policies;
use busbar_proto::{ops, policy::limits::FILE_BYTES_MAX};
use busbar_views::policies::{Difference, PolicyChange, parse_document};
use serde::Deserialize;
use serde_json::Value;

use super::{ChangeArgs, value_text};
use crate::output::{diagnose, printable};

/// The most that is read of a file. The JSON that `get` prints holds a document twice.
const READ_BYTES_MAX: u64 = 4 * FILE_BYTES_MAX as u64;

pub(super) async fn apply(path: &Path, restart_fault: bool, args: &ChangeArgs) -> anyhow::Result<()> {
    let name = if path == "-" { "stdin".to_owned() } else { path.display().to_string() };
    let file = read(path).with_context(|| format!("can't read {name}"))?;
    let policies = policies(args).await?.restart_fault(restart_fault);
    let changes = policies.apply(file).await.with_context(|| format!("can't apply {name}"))?;
    print(changes, &policies, args).await
}

pub(super) async fn delete(name: &str, args: &ChangeArgs) -> anyhow::Result<()> {
    args.common.server.name_cluster();
    let policies = policies(args).await?;
    print(policies.delete(name).await.context("can't delete the policy")?, &policies, args).await
}

pub(super) async fn rollback(name: &str, to: Option<u64>, args: &ChangeArgs) -> anyhow::Result<()> {
    let policies = policies(args).await?;
    print(policies.rollback(name, to).await.context("can't roll the policy back")?, &policies, args).await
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

    let Ok(decoded) = busbar_proto::text::decode(&file) else { return Ok(file) };
    let Ok(Printed { document, text }) = serde_json::from_str(&decoded) else { return Ok(file) };
    // `get -o json` prints the policy twice: parsed in `document`, which a script may have edited, and as written in
    // `text`. Only `text` has the author's comments, so it is used unless `document` differs from it.
    let written = busbar_broker::service::policies::document::read(text.as_bytes()).unwrap_or_default();
    let document = Value::Object(document);
    let is_unchanged = matches!(&written[..], [only] if parse_document(&only.json) == document);
    Ok(if is_unchanged { text } else { format!("{document:#}\n") }.into_bytes())
}

async fn print(changes: ops::PolicyChanges, policies: &Policies, args: &ChangeArgs) -> anyhow::Result<()> {
    for change in PolicyChange::all(changes, args.dry_run, policies).await {
        args.common.output.print(&change, change_text)?;
        for warning in &change.warnings {
            diagnose(format_args!("warning: {}", printable(warning)));
        }
    }
    Ok(())
}

fn change_text(change: &PolicyChange) -> String {
    let PolicyChange { name, result, .. } = change;
    let version = change.version.or(change.previous_version).unwrap_or_default();
    let would = if change.dry_run && *result != "unchanged" { "would be " } else { "" };
    let mut text = format!("policy {name} {would}{result}: version {version}");
    if let Some(earlier) = change.rollback_of {
        text += &format!(", a copy of version {earlier}");
    } else if *result == "changed" && change.starts_fault {
        text += ", which starts its fault";
    }
    if change.dry_run {
        text += " (dry run)";
    }

    for Difference { key, before, after } in &change.diff {
        for (sign, value) in [('-', before), ('+', after)] {
            text.extend(value.as_ref().map(|value| format!("\n{sign} {key}: {}", value_text(value))));
        }
    }
    for paragraph in change.reach.paragraphs() {
        text += &format!("\n{paragraph}");
    }
    text
}
