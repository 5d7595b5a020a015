//! `busbar apply` and `busbar export`: a cluster's settings as one file.

use std::{
    fs::File,
    io::{self, Read},
    path::{Path, PathBuf},
    pin::pin,
    process::ExitCode,
    time::Duration,
};

use anyhow::{Context, ensure};
use busbar_broker::service::settings::{FILE_BYTES_MAX, schema};
use busbar_client::{Admin, Staleness};
use busbar_proto::ops::{ApplySettingsRequest, ApplySettingsResponse, SettingsChange};
use serde::Serialize;

use crate::{
    availability::outage_text,
    confirmation::{ask, can_ask},
    output::{self, Format, OutputArgs, count, printable},
    server::ServerArgs,
};

/// How often a request that has not ended is checked for an obstacle.
const EXPLAIN_AFTER: Duration = Duration::from_secs(1);

#[derive(clap::Args)]
pub(crate) struct ApplyArgs {
    /// The file, in YAML or JSON; - = stdin
    #[arg(short, long, value_name = "FILE")]
    file: PathBuf,
    /// Run all checks and show the changes, but make none
    #[arg(long)]
    dry_run: bool,
    /// Remove what the file's sections do not list; a topic also needs --allow-data-loss
    #[arg(long)]
    prune: bool,
    /// Allow changes that delete stored records, reorder unfinished ones, or remove replicas or dead letters
    /// [default: ask on a terminal, otherwise refuse]
    #[arg(long)]
    allow_data_loss: bool,
    #[command(flatten)]
    server: ServerArgs,
    #[command(flatten)]
    output: OutputArgs,
}

#[derive(clap::Args)]
pub(crate) struct ExportArgs {
    /// Print the file's JSON Schema instead, for editors; it needs no cluster
    #[arg(long)]
    schema: bool,
    #[command(flatten)]
    server: ServerArgs,
}

pub(crate) async fn export(args: ExportArgs) -> anyhow::Result<ExitCode> {
    if args.schema {
        output::line(format_args!("{:#}", schema()))?;
        return Ok(ExitCode::SUCCESS);
    }

    let exported = args.server.connect().await?.admin().export_settings().await?;
    output::line(exported.file.trim_end())?;
    exported.notes.iter().for_each(|note| output::diagnose(format_args!("note: {note}")));
    Ok(ExitCode::SUCCESS)
}

pub(crate) async fn apply(args: ApplyArgs) -> anyhow::Result<ExitCode> {
    let name = if args.file == Path::new("-") { "stdin".to_owned() } else { args.file.display().to_string() };
    let mut request = ApplySettingsRequest::default();
    request.file = read(&args.file).with_context(|| format!("can't read {name}"))?.into();
    request.dry_run = args.dry_run;
    request.prune = args.prune;
    request.allow_data_loss = args.allow_data_loss;

    if args.prune || args.allow_data_loss {
        args.server.name_cluster();
    }
    let admin = args.server.connect().await?.admin();
    let work = converge(&admin, request, args.output.format);
    let say = |text: &str| output::diagnose(format_args!("{text}"));
    explaining(work, || obstacle(&admin), say).await.with_context(|| format!("can't apply {name}"))?;
    Ok(ExitCode::SUCCESS)
}

/// Runs `work`, and meanwhile polls `obstacle` and passes each new result to `say`. `obstacle` must pause by itself.
async fn explaining<T, F: Future<Output = Option<String>>>(
    work: impl Future<Output = T>,
    mut obstacle: impl FnMut() -> F,
    mut say: impl FnMut(&str),
) -> T {
    let mut work = pin!(work);
    let mut last = None;
    loop {
        let found = tokio::select! {
            biased;
            result = &mut work => return result,
            found = obstacle() => found,
        };
        if let Some(text) = found.filter(|text| last.as_ref() != Some(text)) {
            say(&text);
            last = Some(text);
        }
    }
}

/// Pauses, and then finds what keeps the cluster from making changes.
///
/// Changes go through the catalog, the Raft group with the cluster's metadata. A node marks a response as possibly
/// stale if no quorum of the catalog has confirmed the response.
async fn obstacle(admin: &Admin) -> Option<String> {
    tokio::time::sleep(EXPLAIN_AFTER).await;
    let staleness = Staleness::default();
    match staleness.track(admin.placement().describe()).await {
        Ok(placement) if staleness.is_possibly_stale() => {
            let voters = output::list(&placement.catalog_voters);
            Some(format!("waiting for a quorum of the catalog's voters (nodes {voters}); see `busbar cluster status`"))
        }
        Ok(placement) => {
            // An initial node can be a voter before its first start, but is in `nodes` only once it has registered.
            let is_late = |voter: &&u64| placement.nodes.iter().all(|node| node.node != **voter);
            let late = placement.catalog_voters.iter().find(is_late)?;
            Some(format!("initial node {late} has never started; new topics wait if their default replicas need it"))
        }
        Err(error) => Some(format!("waiting for the cluster: {}", outage_text(&error))),
    }
}

/// Reads the file up to one byte beyond a broker's limit, so that a longer file is refused and not truncated.
fn read(path: &Path) -> io::Result<Vec<u8>> {
    let source: Box<dyn Read> = if path == "-" { Box::new(io::stdin()) } else { Box::new(File::open(path)?) };
    let mut file = Vec::new();
    source.take(FILE_BYTES_MAX as u64 + 1).read_to_end(&mut file)?;
    Ok(file)
}

/// Repeats the request until no change is left, and prints each change once.
///
/// One request may make only some of the changes. A change that is not done appears again in the next response, so it
/// is printed only from the last response. Each round must leave fewer changes than the one before, or a concurrent
/// writer could keep the loop running forever.
async fn converge(admin: &Admin, mut request: ApplySettingsRequest, format: Format) -> anyhow::Result<()> {
    let mut shown = 0_u64;
    let mut left_before = usize::MAX;
    loop {
        let response = admin.apply_settings(&request).await?;
        let left = response.changes.iter().filter(|change| !change.done).count();
        let is_last = left == 0 || request.dry_run || !response.failure.is_empty();

        for change in response.changes.iter().filter(|change| change.done || is_last) {
            print(&if format == Format::Json { change_json(change)? } else { change_text(change) })?;
            shown += 1;
        }
        if is_last {
            for warning in &response.warnings {
                output::diagnose(format_args!("warning: {}", printable(warning)));
            }
            let has_loss = response.changes.iter().any(|change| !change.done && !change.loss.is_empty());
            if has_loss && !request.allow_data_loss && !request.dry_run && can_ask() && ask("accept this loss?")? {
                request.allow_data_loss = true;
                shown -= left as u64;
                continue;
            }
            ensure!(response.failure.is_empty(), "{}", response.failure);
            return print_summary(response, shown, request.dry_run, format);
        }

        ensure!(left < left_before, "others keep changing the same settings");
        left_before = left;
    }
}

#[derive(Serialize)]
struct ChangeView<'a> {
    action: &'a str,
    subject: &'a str,
    done: bool,
    diff: Vec<DifferenceView<'a>>,
    /// How the change can cost records.
    loss: Option<&'a str>,
    notes: &'a [String],
}

#[derive(Serialize)]
struct DifferenceView<'a> {
    key: &'a str,
    before: Option<&'a str>,
    after: Option<&'a str>,
}

#[derive(Serialize)]
struct Summary {
    changes: u64,
    dry_run: bool,
    /// What the cluster has and the file does not list.
    unlisted: Vec<String>,
    warnings: Vec<String>,
}

/// Prints how many changes were `shown`, and what the cluster has that the file does not list.
fn print_summary(last: ApplySettingsResponse, shown: u64, dry_run: bool, format: Format) -> anyhow::Result<()> {
    if format == Format::Json {
        let summary = Summary { changes: shown, dry_run, unlisted: last.unlisted, warnings: last.warnings };
        return Ok(print(&serde_json::to_string(&summary)?)?);
    }

    for subject in last.unlisted {
        print(&format!("not in the file: {}", printable(&subject)))?;
    }
    let summary = if shown == 0 { "no changes".to_owned() } else { count(shown, "change") };
    Ok(print(&format!("{summary}{}", if dry_run { " (dry run)" } else { "" }))?)
}

/// Prints a line, and ignores a closed pipe, which must not end the command halfway or hide its failure.
fn print(text: &str) -> io::Result<()> {
    output::line(text).or_else(|error| if error.kind() == io::ErrorKind::BrokenPipe { Ok(()) } else { Err(error) })
}

fn change_text(change: &SettingsChange) -> String {
    let SettingsChange { action, subject, loss, .. } = change;
    let head = if change.done { format!("{action}d {subject}") } else { format!("would {action} {subject}") };
    let mut lines = vec![head];
    for difference in &change.differences {
        for (sign, value) in [('-', &difference.before), ('+', &difference.after)] {
            lines.extend(value.as_ref().map(|value| format!("{sign} {}: {value}", difference.key)));
        }
    }
    lines.extend((!loss.is_empty()).then(|| format!("! data loss: {loss}")));
    lines.extend(change.notes.iter().map(|note| format!("  note: {note}")));
    lines.iter().map(|line| printable(line)).collect::<Vec<_>>().join("\n")
}

fn change_json(change: &SettingsChange) -> serde_json::Result<String> {
    let diff = change.differences.iter().map(|it| DifferenceView {
        key: &it.key,
        before: it.before.as_deref(),
        after: it.after.as_deref(),
    });
    serde_json::to_string(&ChangeView {
        action: &change.action,
        subject: &change.subject,
        done: change.done,
        diff: diff.collect(),
        loss: Some(change.loss.as_str()).filter(|loss| !loss.is_empty()),
        notes: &change.notes,
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn a_wait_is_explained_once_for_each_obstacle_and_goes_on() {
        let ended = tokio::sync::Notify::new();
        let mut obstacles = [None, Some("quorum"), Some("quorum"), Some("down")].into_iter();
        let obstacle = || {
            let next = obstacles.next();
            if next.is_none() {
                ended.notify_one();
            }
            std::future::ready(next.flatten().map(str::to_owned))
        };
        let mut said = Vec::new();
        explaining(ended.notified(), obstacle, |text| said.push(text.to_owned())).await;
        assert_eq!(said, ["quorum", "down"]);
    }
}
