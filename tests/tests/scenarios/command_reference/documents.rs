//! The JSON documents that the commands print. `JSON.md` is rendered from their structs, and a scenario checks those
//! shapes against the output of real commands.

use std::{collections::BTreeSet, path::Path};

use anyhow::{Context, ensure};
use busbar_tests::{cli::Busbar, manual::check_generated, process::ProcessCluster};

use super::{
    help, row,
    shape::{Shape, Structs},
};

const HEAD: &str = "\
# JSON output

This page is generated from the structs in `broker/cli` and `broker/views` by `make manual`.

With `-o json`, each line that a [command](COMMANDS.md) prints is one document. Later releases may add keys, and never
remove one. In the tables, `partitions[].leader` is the key `leader` of each item of the array `partitions`. An
*optional* key is left out while it is unset, empty or false. Points in time are milliseconds since the Unix epoch.
A [possibly stale](CLI.md#conventions) result also has `\"possibly_stale\":true`.
";

/// The commands that print a document, the file in `broker/cli/src` that prints it, and its type there.
const DOCUMENTS: &[(&str, &str, &str)] = &[
    ("acl allow, acl deny, acl list, acl remove", "acl.rs", "Rules"),
    ("acl check", "acl.rs", "Decision"),
    ("apply (each change)", "settings.rs", "ChangeView"),
    ("apply (last line)", "settings.rs", "Summary"),
    ("cert client", "cert/mod.rs", "ClientView"),
    ("cert init", "cert/mod.rs", "InitView"),
    ("cert node", "cert/mod.rs", "NodeView"),
    ("clients", "clients.rs", "ConnectedClients"),
    ("cluster drain", "cluster/nodes.rs", "Drained"),
    ("cluster move", "cluster/moves.rs", "Moved"),
    ("cluster rebalance", "cluster/rebalance.rs", "Plan"),
    ("cluster rebalance --cancel", "cluster/rebalance.rs", "Cancelled"),
    ("cluster recover", "cluster/recover.rs", "RecoveryReport"),
    ("cluster remove", "cluster/nodes.rs", "Removed"),
    ("cluster status", "cluster/status.rs", "Status"),
    ("cluster take-over-bucket", "cluster/take_over.rs", "Report"),
    ("cluster undrain", "cluster/nodes.rs", "Undrained"),
    ("cluster unpin", "cluster/healing.rs", "Unpinned"),
    ("cluster upload", "cluster/upload.rs", "Report"),
    ("cluster wait", "cluster/healthy.rs", "Health"),
    ("context add, context show", "context/mod.rs", "ContextView"),
    ("context list", "context/mod.rs", "ListView"),
    ("context remove", "context/mod.rs", "Removed"),
    ("context use", "context/mod.rs", "Current"),
    ("debug bundle", "debug.rs", "Saved"),
    ("demo", "demo/report.rs", "Report"),
    ("demo policies", "demo/policies/mod.rs", "Report"),
    ("dev down", "dev/commands.rs", "Down"),
    ("dev start, dev stop", "dev/commands.rs", "Changed"),
    ("dev status", "dev/commands.rs", "Status"),
    ("dev up", "dev/up.rs", "Up"),
    ("dev up (the file cluster.json)", "dev/cluster_file.rs", "ClusterFile"),
    ("dlq discard", "dlq.rs", "Discard"),
    ("dlq list", "dlq.rs", "Topics"),
    ("dlq replay", "dlq.rs", "Replay"),
    ("dlq show", "dlq.rs", "DeadLetterView"),
    ("erase, erase --receipt", "erase/mod.rs", "ErasureReceipt"),
    ("erase --dry-run, erase --no-wait", "erase/mod.rs", "ErasureStart"),
    ("erase --list", "erase/mod.rs", "Erasures"),
    ("group delete", "group/delete.rs", "DeletedGroup"),
    ("group delete --topic", "group/forget.rs", "ForgottenTopic"),
    ("group describe", "group/mod.rs", "Group"),
    ("group evict", "group/evict.rs", "Eviction"),
    ("group evict --lift", "group/evict.rs", "LiftedEvictions"),
    ("group lift-rollback", "group/mod.rs", "Lifted"),
    ("group list", "group/mod.rs", "Groups"),
    ("group pause, group resume", "group/pause.rs", "PauseChange"),
    ("group reset", "group/offsets.rs", "Reset"),
    ("group scheduled", "group/scheduled.rs", "ScheduledRecords"),
    ("group set", "group/settings.rs", "QueueSettings"),
    ("group set --filter", "group/filter.rs", "FilterChange"),
    ("group skip", "group/offsets.rs", "SkippedRecord"),
    ("group wait", "group/wait.rs", "CaughtUp"),
    ("health", "health.rs", "Health"),
    ("health --ready", "health.rs", "Readiness"),
    ("key get, key history, key list, key watch", "record/mod.rs", "KeyRecordView"),
    ("key holder", "key/holder.rs", "LockState"),
    ("key put, key delete, key schedule, key cancel", "publish/conditional.rs", "Summary"),
    ("key watch (a mark)", "key/prefix.rs", "Mark"),
    ("log dump", "log/mod.rs", "Stored"),
    ("log verify", "log/mod.rs", "Damage"),
    ("node config", "node.rs", "NodeConfig"),
    ("node log-level", "node.rs", "NodeLogLevel"),
    ("policy apply, policy delete, policy rollback", "policy/change.rs", "PolicyChange"),
    ("policy explain", "policy/explain.rs", "Explanation"),
    ("policy get", "policy/show.rs", "PolicyVersion"),
    ("policy history, policy list", "policy/show.rs", "Vec<PolicyVersion>"),
    ("policy status", "policy/status.rs", "PolicyStatus"),
    ("pub", "publish/tally.rs", "Summary"),
    ("pub --atomic", "publish/atomic.rs", "Summary"),
    ("pub --if-absent, pub --if-version", "publish/conditional.rs", "Summary"),
    ("pub --positions", "publish/positions.rs", "Position"),
    ("restore", "restore.rs", "Report"),
    ("shadow", "shadow.rs", "Summary"),
    ("sub, request, log export", "record/mod.rs", "RecordView"),
    ("sub (a notice on stderr)", "subscribe/notices.rs", "NoticeView"),
    ("sub (removed records on stderr)", "subscribe/group.rs", "RemovedWarning"),
    ("top", "top/mod.rs", "Sample"),
    ("topic analyze", "topic/analyze/mod.rs", "Analysis"),
    ("topic config", "topic/mod.rs", "TopicConfigs"),
    ("topic copy", "topic/copy.rs", "Copied"),
    ("topic create, topic set", "topic/mod.rs", "TopicDetails"),
    ("topic delete", "topic/delete.rs", "Deleted"),
    ("topic describe", "topic/mod.rs", "Description"),
    ("topic list", "topic/usage.rs", "Topics"),
    ("topic offsets", "topic/offsets.rs", "Offsets"),
    ("topic purge", "topic/delete.rs", "Purged"),
    ("topic rename", "topic/rename.rs", "Renamed"),
    ("topic trim", "topic/trim.rs", "Trimmed"),
    ("transaction abort", "transaction.rs", "AbortedTransaction"),
    ("transaction describe", "transaction.rs", "Transaction"),
    ("transaction list", "transaction.rs", "Listed"),
    ("user create, user rotate", "user.rs", "UserToken"),
    ("user delete", "user.rs", "DeletedUser"),
    ("user list", "user.rs", "UsersView"),
    ("whoami", "user.rs", "CallerView"),
    ("why", "why.rs", "RecordState"),
];

/// Commands for one node, in order. The group `billing` has given up the record in `orders` before them.
const SAMPLES: &[&str] = &[
    "pub orders paid --key k -H h=v --positions",
    "pub orders sent --atomic --producer-name loader",
    "sub orders --until end",
    "topic create accounts --replicas 1 --key-index",
    "pub accounts 10 --key k --if-absent",
    "key get accounts k",
    "key history accounts k",
    "key put accounts k 20",
    "key list accounts",
    "erase accounts --key k --dry-run",
    "erase --list",
    "transaction list --all",
    "transaction describe loader",
    "transaction abort loader",
    "topic create copies --replicas 1",
    "topic set orders --retention 7d --allow-data-loss",
    "topic config orders --all",
    "topic list",
    "topic describe orders",
    "topic offsets orders --at 1h",
    "topic analyze orders",
    "topic trim orders --before end --dry-run",
    "shadow orders copies --until end",
    "topic delete copies",
    "topic purge copies",
    "why orders/0/0",
    "dlq list",
    "dlq show orders.dlq",
    "dlq replay orders.dlq --dry-run",
    "dlq discard orders.dlq",
    "group list",
    "group describe billing",
    "group scheduled billing",
    "group skip billing orders/0/1",
    "group reset billing --to latest",
    "group lift-rollback billing",
    "group set jobs --lease 1m",
    "group pause billing --for 1h",
    "policy list",
    "policy status",
    "policy explain --topic orders --group billing",
    "group resume billing",
    "group delete billing",
    "user create ann",
    "user list",
    "acl allow ann --publish orders",
    "acl check ann --publish orders",
    "user delete ann",
    "whoami",
    "cluster wait",
    "cluster status",
    "cluster rebalance --dry-run",
    "cluster rebalance --cancel",
    "cluster unpin --all",
    "node config 1",
    "node log-level 1",
    "clients",
    "health",
    "top",
];

struct Document {
    /// As in [`DOCUMENTS`].
    title: &'static str,
    shape: Shape,
}

impl Document {
    /// Whether this is a document of the command that `line` begins with, under any flags.
    fn is_of(&self, line: &str) -> bool {
        self.title.split(", ").any(|form| {
            let command = form.split(' ').take_while(|word| word.starts_with(char::is_lowercase));
            let command: String = command.flat_map(|word| [word, " "]).collect();
            format!("{line} ").starts_with(&command)
        })
    }
}

fn documents() -> anyhow::Result<Vec<Document>> {
    let structs = Structs::read()?;
    let mut documents = Vec::new();
    for &(title, file, rust_type) in DOCUMENTS {
        let shape = structs.shape(&Path::new("cli/src").join(file), rust_type).context(title)?;
        documents.push(Document { title, shape });
    }
    Ok(documents)
}

/// `output COMMAND: KEY` for each key of each command.
pub(crate) fn keys() -> anyhow::Result<BTreeSet<String>> {
    let mut keys = BTreeSet::new();
    for Document { title, shape } in documents()? {
        for (path, _) in shape.fields("") {
            keys.extend(title.split(", ").map(|command| format!("output {command}: {path}")));
        }
    }
    Ok(keys)
}

#[test]
fn the_generated_page_of_json_is_current() -> anyhow::Result<()> {
    let mut page = HEAD.to_owned();
    for Document { title, shape } in documents()? {
        page += &format!("\n## {title}\n\n| key | type | notes |\n|---|---|---|\n");
        for (path, field) in shape.fields("") {
            let presence = if field.is_optional { ", optional" } else { "" };
            page += &row(&[&format!("`{path}`"), &format!("{}{presence}", field.shape.name()), &field.doc]);
        }
    }

    check_generated("docs/reference/JSON.md", &page);
    Ok(())
}

#[tokio::test]
async fn each_command_with_json_output_has_a_document() -> anyhow::Result<()> {
    let documents = documents()?;
    for help in help::read_all().await? {
        let command = help.command.trim_start_matches("busbar ");
        // A JSON Schema has a format of its own.
        let needs_one = help.flags().any(|flag| flag == "--output") && command != "policy schema";
        let has_one = documents.iter().any(|document| document.is_of(command));
        ensure!(has_one || !needs_one, "add `{command}` to DOCUMENTS");
    }
    Ok(())
}

#[tokio::test]
async fn real_output_has_the_documented_shapes() -> anyhow::Result<()> {
    let documents = documents()?;
    let cluster = ProcessCluster::start(1).await?;
    let busbar = Busbar::new(cluster.servers());
    busbar.text(&words("topic create orders --replicas 1")).await?;
    busbar.text(&words("pub orders created")).await?;
    busbar.text(&words("sub orders --group billing --until end --exec false --max-deliveries 1")).await?;

    for sample in SAMPLES {
        let output = busbar.run(&words(&format!("{sample} -o json"))).await?;
        let lines = output.success().context(*sample)?.json_lines()?;
        ensure!(!lines.is_empty(), "`{sample}` has printed nothing");

        for line in lines {
            let candidates = documents.iter().filter(|document| document.is_of(sample));
            let checks: Vec<_> = candidates.map(|document| document.shape.check(&line)).collect();
            ensure!(checks.iter().any(Result::is_ok), "`{sample}` has printed {line}: {checks:?}");
        }
    }
    cluster.finish().await
}

fn words(line: &str) -> Vec<&str> {
    line.split(' ').collect()
}
