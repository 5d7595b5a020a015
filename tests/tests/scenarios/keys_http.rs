//! Keys from the command: conditional publishes, reads by key, their exit codes, `sub --key` with the index, and the
//! calls of a store.

use anyhow::ensure;
use busbar_tests::{
    cli::{Busbar, CommandOutput},
    http::{self, HTTP_PORT},
    process::ProcessCluster,
};
use futures::future::try_join_all;
use serde_json::{Value, json};

/// Flags of `sub` whose output must not depend on the index.
const SEARCHES: [&str; 9] = [
    "--key a --until end",
    "--key a --until end --filter exists(odd)",
    "--key a --from 1 -n 2",
    "--key a --last 1",
    "--key a --last 9 --until 3",
    "--key a --last 2 --contains 1",
    "--key a --current",
    "--key gone --last 1",
    "--key never --until end",
];

async fn run(busbar: &Busbar, line: &str) -> anyhow::Result<CommandOutput> {
    busbar.run(&Vec::from_iter(line.split(' '))).await
}

async fn stdout(busbar: &Busbar, line: &str) -> anyhow::Result<String> {
    Ok(run(busbar, line).await?.success()?.stdout)
}

#[tokio::test(flavor = "multi_thread")]
async fn the_command_reads_and_writes_keys_by_their_versions() -> anyhow::Result<()> {
    let cluster = ProcessCluster::start_with(1, &[HTTP_PORT]).await?;
    let busbar = Busbar::new(cluster.servers());
    stdout(&busbar, "topic create accounts --replicas 1 --partitions 3 --key-index").await?;

    let (version, (), ()) =
        tokio::try_join!(conditions_decide(&busbar), the_index_changes_no_search(&busbar), a_store_works(&busbar))?;
    let (status, body) =
        http::get(cluster.node(1)?.http_address()?, "/v1/topics/accounts/keys/eu%2Fann/record").await?;
    assert_eq!((status, &serde_json::from_str::<Value>(&body)?["version"]), (200, &json!(version)), "{body}");
    cluster.finish().await
}

/// Returns the last version of the key `eu/ann`.
async fn conditions_decide(busbar: &Busbar) -> anyhow::Result<String> {
    let publish = async |flags: &str| run(busbar, &format!("pub accounts --key eu/ann {flags}")).await;
    for command in ["get", "history"] {
        assert_eq!(run(busbar, &format!("key {command} accounts eu/ann")).await?.code, Some(3));
    }

    let first = publish("--if-absent 10 20").await?.success()?.stdout;
    assert_eq!(stdout(busbar, "key get accounts eu/ann --format {version}").await?, first);
    let first = first.trim();
    let second = publish(&format!("--if-version \"{first}\" 30")).await?.success()?.stdout;
    let second = second.trim();
    for condition in ["--if-absent", &format!("--if-version {first}")] {
        let refused = publish(&format!("{condition} lost lost -o json")).await?;
        assert_eq!(refused.code, Some(4), "{}", refused.stderr);
        assert_eq!(serde_json::from_str::<Value>(&refused.stdout)?["current_version"], second);
    }

    // The invalid second line keeps the first from being stored.
    let flags = ["pub", "accounts", "--key-separator", ":", "--if-version", second];
    assert_eq!(busbar.run_with_input(&flags, b"eu/ann:lost\nno key\n").await?.code, Some(1));
    assert_eq!(publish(&format!("--if-version {second} --tombstone")).await?.success()?.stdout, "");
    assert_eq!(run(busbar, "key get accounts eu/ann").await?.code, Some(3));

    assert_eq!(stdout(busbar, "key history accounts eu/ann").await?, "10\n20\n30\n\n");
    let line = stdout(busbar, "key history accounts eu/ann --newest-first --until 2 -n 1 -o json").await?;
    let restored =
        busbar.run_with_input(&["pub", "accounts", "--input", "json", "--if-absent"], line.as_bytes()).await?;
    assert_eq!(stdout(busbar, "key get accounts eu/ann --decode rev").await?, "02\n");
    Ok(restored.success()?.stdout.trim().to_owned())
}

async fn a_store_works(busbar: &Busbar) -> anyhow::Result<()> {
    stdout(busbar, "topic create config --replicas 1 --partitions 2 --store").await?;
    let first = stdout(busbar, "key put config eu/rate -5 --if-absent --expires-at 2100-01-01T00:00Z").await?;
    assert_eq!(run(busbar, "key put config eu/rate lost --if-absent").await?.code, Some(4));
    busbar.run_with_input(&["key", "put", "config", "..", "-f", "-"], b"two\nlines").await?.success()?;
    assert_eq!(stdout(busbar, "key list config").await?, "..\ttwo\nlines\neu/rate\t-5\n");
    let expiry = stdout(busbar, "key list config eu/ --format {expires}").await?;
    ensure!(expiry.starts_with("2100-01-01T00:00"), "{expiry}");

    // With a template, the mark after the current values goes to stderr.
    let mut watch = busbar.start(&["key", "watch", "config", "eu/", "-n", "3", "--format", "{key}={value}"])?;
    watch.wait_for_stderr("ready").await?;
    stdout(busbar, &format!("key delete config eu/rate --if-version {}", first.trim())).await?;
    stdout(busbar, "key schedule config eu/rate remind --deliver-after 1h").await?;
    assert_eq!(watch.wait().await?.success()?.stdout, "eu/rate=-5\neu/rate=\neu/rate=remind\n");
    stdout(busbar, "key cancel config eu/rate").await?;
    assert_eq!(run(busbar, "key holder config eu/rate").await?.code, Some(3));

    stdout(busbar, "key set config eu/seat paid").await?;
    for (line, hint) in [
        ("key cancel config eu/rate", "the key is absent"),
        ("key list config eu/*", "no wildcards"),
        ("pub config --key t --ttl 2s v", "--key-expires-after"),
    ] {
        let output = run(busbar, line).await?.success()?;
        ensure!(output.stderr.contains(hint), "{line}: {}", output.stderr);
    }

    for (line, cause) in [
        ("key put accounts k v --expires-after 1h", "cleanup.policy=compact"),
        ("key put config k v --ttl 1s", "use --expires-after"),
        ("key schedule accounts k v --deliver-after 1h", "has no timers"),
        ("key cancel accounts k", "has no timers"),
        ("key cancel config ..", "no timer to cancel"),
    ] {
        let refused = run(busbar, line).await?;
        assert_ne!(refused.code, Some(0), "{line}");
        ensure!(refused.stderr.contains(cause), "{line}: {}", refused.stderr);
    }

    let apply = async |file: &str| busbar.run_with_input(&["apply", "-f", "-"], file.as_bytes()).await;
    apply("topics: {config: {store: true}, sessions: {store: true, replicas: 1}}").await?.success()?;
    stdout(busbar, "key put sessions k v --expires-after 1h").await?;
    let refused = apply("topics: {other: {store: true, cleanup: delete}}").await?;
    ensure!(refused.stderr.contains("`store` sets `cleanup`"), "{}", refused.stderr);
    Ok(())
}

async fn the_index_changes_no_search(busbar: &Busbar) -> anyhow::Result<()> {
    let odd = json!([{"name": "odd", "value": ""}]);
    let records = json!([
        {"key": "a", "value": "a1", "headers": odd},
        {"key": "gone", "value": "b1"},
        {"key": "a", "value": "a2"},
        {"key": "a", "value": "a13", "headers": odd},
        {"key": "gone", "value": null},
        {"key": "a", "value": "a4"},
    ]);
    let search = async |topic: &str, options: &str| {
        stdout(busbar, &format!("topic create {topic} --replicas 1{options}")).await?;
        busbar.text(&["pub", topic, "--input", "json", &records.to_string()]).await?;
        let lines = SEARCHES.map(|flags| format!("sub {topic} {flags} --format {{offset}}={{value}}"));
        try_join_all(lines.iter().map(|line| stdout(busbar, line))).await
    };

    let scanned = search("scanned", "").await?;
    ensure!(scanned[0] == "0=a1\n2=a2\n3=a13\n5=a4\n", "{scanned:?}");
    assert_eq!(search("indexed", " --key-index").await?, scanned);
    // The lag keeps all records in the log, while the history has only the last.
    let compacted = " --key-index --cleanup compact --set min.compaction.lag.ms=3600000";
    assert_eq!(search("compacted", compacted).await?, scanned);
    Ok(())
}
