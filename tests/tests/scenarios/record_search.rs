//! Searching, decoding and pacing with `sub`, `pub` and `request`. All checks share one node.

use std::{fs, path::Path};

use anyhow::Context as _;
use busbar_tests::{
    cli::{Busbar, CommandOutput},
    process::ProcessCluster,
};
use serde_json::json;

use crate::manual;

const RECIPES: [&str; 3] = ["Search records", "See where a record was stored", "Read and write Protobuf"];

fn words(line: &str) -> Vec<&str> {
    line.split(' ').collect()
}

async fn run(busbar: &Busbar, line: &str) -> anyhow::Result<CommandOutput> {
    busbar.run(&words(line)).await?.success()
}

async fn publish(busbar: &Busbar, topic: &str, records: &[serde_json::Value]) -> anyhow::Result<CommandOutput> {
    let lines: Vec<_> = records.iter().map(ToString::to_string).collect();
    let arguments = ["pub", topic, "--input", "json", "--keep-partitions"];
    busbar.run_with_input(&arguments, lines.join("\n").as_bytes()).await?.success()
}

#[tokio::test(flavor = "multi_thread")]
async fn records_are_searched_decoded_and_located() -> anyhow::Result<()> {
    let cluster = ProcessCluster::start(1).await?;
    let busbar = Busbar::new(cluster.servers());
    let dir = tempfile::tempdir()?;
    run(&busbar, "topic create orders proto times --partitions 1 --replicas 1").await?;
    run(&busbar, "topic create keys --partitions 2 --replicas 1").await?;

    tokio::try_join!(
        recipes_work(&busbar, cluster.servers(), dir.path()),
        flags_select_before_the_count(&busbar),
        values_are_decoded(&busbar, dir.path()),
        each_records_own_time_counts_and_doubtful_times_get_warnings(&busbar),
    )?;
    cluster.finish().await
}

async fn recipes_work(busbar: &Busbar, servers: String, dir: &Path) -> anyhow::Result<()> {
    run(busbar, "pub orders --key-separator : alice:12.50 bob:3.00 alice:9.99").await?;

    let page = fs::read_to_string("../docs/guides/RECIPES.md")?;
    let page = page.replace("topic create ", "topic create --replicas 1 ");
    let is_wanted = |section: &&str| RECIPES.iter().any(|heading| section.starts_with(heading));
    let sections: Vec<_> = page.split("\n### ").filter(is_wanted).collect();
    manual::run_examples(&sections.join("\n"), dir, servers).await?;

    let _responder = busbar.start(&words("reply orders --exec cat --from earliest"))?;
    let reply = busbar.run_with_input(&words("request orders --raw --timeout 60s"), b"two\nlines").await?;
    assert_eq!(reply.success()?.stdout, "two\nlines");
    assert_eq!(busbar.run(&words("request orders")).await?.code, Some(2));
    Ok(())
}

async fn flags_select_before_the_count(busbar: &Busbar) -> anyhow::Result<()> {
    let headers = json!([{"name": "h", "value": "x"}]);
    let mut records = vec![
        json!({"partition": 1, "key": "a1", "value": "red-old", "headers": headers}),
        json!({"partition": 0, "key": "a2", "value": "red-gone", "headers": headers}),
        json!({"partition": 0, "key": "b", "value": "red-kept", "headers": headers}),
        json!({"partition": 0, "key": "a1", "value": "blue"}),
        json!({"partition": 0, "key": "a2", "value": null}),
    ];
    // These fill more than the first page of a backward search.
    records.extend((0..100).map(|_| json!({"partition": 0, "key": "z", "value": "filler"})));
    for (record, timestamp) in records.iter_mut().zip(4_000_000_000_000_i64..) {
        record["timestamp"] = json!(timestamp);
    }
    publish(busbar, "keys", &records).await?;

    for (flags, want) in [
        ("keys --contains red --last 2", "red-gone red-kept"),
        ("keys --contains red --last 9", "red-old red-gone red-kept"),
        ("keys --contains blue -n 1", "blue"),
        ("keys --key-prefix a --contains red --last 1", "red-gone"),
        ("key* --key-prefix b --idle 0s", "red-kept"),
        ("keys --current", "blue red-kept filler"),
        ("keys --current --contains red -n 1", "red-kept"),
        ("keys --current --filter h='x'", "red-kept"),
        ("keys --current --last 2 --contains e", "blue filler"),
    ] {
        let output = run(busbar, &format!("sub {flags}")).await?;
        assert_eq!(output.stdout.lines().collect::<Vec<_>>(), words(want), "{flags}");
    }

    let decoded = ["sub", "keys", "--decode", "tr a-z A-Z", "--key-prefix", "a", "--contains", "RED", "--last", "1"];
    assert_eq!(busbar.text(&decoded).await?, "RED-GONE\n");

    let output = run(busbar, "sub keys --group g --from latest --idle 0s").await?;
    assert_eq!(output.stdout, "");
    Ok(())
}

async fn values_are_decoded(busbar: &Busbar, dir: &Path) -> anyhow::Result<()> {
    let file = dir.join("count.proto");
    fs::write(&file, r#"syntax = "proto3"; message Count { int32 n = 1; }"#)?;
    let proto = format!("--proto {}", file.to_str().context("the path is no text")?);

    run(busbar, &format!(r#"pub proto {proto} {{"n":1}}"#)).await?;
    run(busbar, "pub proto garbage").await?;
    let framed = run(busbar, &format!(r#"pub proto {proto} --schema-id 7 --atomic --positions {{"n":2}}"#)).await?;
    assert_eq!(framed.stdout, "proto/0/2\n");

    let all = busbar.run(&words(&format!("sub proto {proto} --until end"))).await?;
    assert_eq!(all.stdout, "{\"n\":1}\n{\"n\":2}\n");
    assert_eq!(all.code, Some(1));
    assert!(all.stderr.contains("can't decode proto/0/1"), "{all:?}");

    let member = busbar.run(&words(&format!("sub proto {proto} --group readers"))).await?;
    assert_eq!(member.stdout, "{\"n\":1}\n");
    assert_eq!(member.code, Some(1));
    assert_eq!(run(busbar, "sub proto --group readers -n 1").await?.stdout, "garbage\n");

    let keyed = format!("{proto} --key-message Count");
    run(busbar, &format!(r#"pub proto {keyed} --key-schema-id 7 -k {{"n":300}} plain"#)).await?;
    let found =
        run(busbar, &format!(r#"sub proto {keyed} -k {{"n":"300"}} --last 1 --format {{key}}={{value}}"#)).await?;
    assert_eq!(found.stdout, "{\"n\":300}=plain\n");
    Ok(())
}

async fn each_records_own_time_counts_and_doubtful_times_get_warnings(busbar: &Busbar) -> anyhow::Result<()> {
    let stamps = [1_700_000_000_000_i64, 4_000_000_000_000, 1_700_000_000_001];
    publish(busbar, "times", &stamps.map(|timestamp| json!({"value": "v", "timestamp": timestamp}))).await?;

    for (flags, want) in [
        ("times --until 2025-01-01T00:00Z", "0\n2\n"),
        ("time* --until 2025-01-01T00:00Z", "0\n2\n"),
        ("times --until 2025-01-01T00:00Z --last 2", "0\n2\n"),
        ("times --from 2025-01-01T00:00Z --until end", "1\n"),
        // A group leaves the rest for its next run, and acknowledges nothing that it has not printed.
        ("times --group early --until 2025-01-01T00:00Z", "0\n"),
        ("times --group early --until end", "1\n2\n"),
        ("times --group late --from 2025-01-01T00:00Z --until end", "1\n2\n"),
    ] {
        assert_eq!(run(busbar, &format!("sub {flags} --format {{offset}}")).await?.stdout, want, "{flags}");
    }

    for (line, want) in [
        ("sub times --from 2200-01-01T00:00Z -n 0", "in the future"),
        ("reply times --exec cat --from 2200-01-01T00:00Z -n 0", "in the future"),
    ] {
        let output = run(busbar, line).await?;
        assert!(output.stderr.contains(want), "{line}: {output:?}");
    }
    Ok(())
}
