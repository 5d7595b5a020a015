//! `busbar pub` with the real program: its input formats, and that no line is lost in silence by an outage, a deleted
//! topic or a signal.

use std::{fs, time::Duration};

use anyhow::{Context, ensure};
use busbar_tests::{
    cli::{Busbar, Running},
    process::{ProcessCluster, partition_state},
    wait::eventually,
};
use rustix::process::Signal;
use serde_json::{Value, json};

const LIMIT: Duration = Duration::from_secs(60);

async fn start(topics: &[&str]) -> anyhow::Result<(ProcessCluster, Busbar)> {
    let cluster = ProcessCluster::start(1).await?;
    let busbar = Busbar::new(cluster.servers());
    for topic in topics {
        busbar.text(&["topic", "create", topic, "--replicas", "1"]).await?;
    }
    Ok((cluster, busbar))
}

async fn stored(cluster: &ProcessCluster, topic: &str, records: u64) -> anyhow::Result<()> {
    let client = cluster.client().await?;
    eventually(LIMIT, "the records are stored", || async {
        let state = partition_state(&client, topic, 0).await?;
        ensure!(state.high_watermark >= records, "{state:?}");
        Ok(())
    })
    .await
}

/// Starts `pub` on a pipe, and waits until its first line is stored.
async fn streaming(cluster: &ProcessCluster, busbar: &Busbar, topic: &str, flags: &[&str]) -> anyhow::Result<Running> {
    let mut publish = busbar.start(&[&["pub", topic], flags].concat())?;
    publish.write(b"before\n").await?;
    stored(cluster, topic, 1).await?;
    Ok(publish)
}

async fn records(busbar: &Busbar, topic: &str) -> anyhow::Result<Vec<Value>> {
    busbar.run(&["sub", topic, "--until", "end", "-o", "json"]).await?.success()?.json_lines()
}

fn numbered_lines(last: u64) -> String {
    (1..=last).map(|number| format!("{number}\n")).collect()
}

#[tokio::test(flavor = "multi_thread")]
async fn a_document_is_not_stored_as_fragments() -> anyhow::Result<()> {
    let (cluster, busbar) = start(&["t"]).await?;
    let document = b"{\n  \"id\": 7\n}\n";
    for (flags, input) in [
        (&[][..], &document[..]),
        (&["--atomic"], document),
        (&[], b"%PDF-1.7\nstream\n\x01\x02\n"),
        (&["--key-separator", ","], b"\x1f\x8b,\x08\0\nb,c\n"),
    ] {
        let refused = busbar.run_with_input(&[&["pub", "t"], flags].concat(), input).await?;
        ensure!(refused.code == Some(1), "exit code is not 1: {flags:?}: {refused:?}");
        ensure!(refused.stderr.contains("--input raw"), "no remedy: {flags:?}: {refused:?}");
    }
    assert_eq!(busbar.text(&["sub", "t", "--until", "end"]).await?, "");

    busbar.run_with_input(&["pub", "t", "--input", "lines"], document).await?.success()?;
    assert_eq!(records(&busbar, "t").await?.len(), 3);
    cluster.finish().await
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs an optimised build"]
async fn an_outage_is_reported_and_loses_lines_only_with_a_timeout() -> anyhow::Result<()> {
    let (mut cluster, busbar) = start(&["kept", "timed", "stopped"]).await?;
    let mut kept = streaming(&cluster, &busbar, "kept", &[]).await?;
    let mut timed = streaming(&cluster, &busbar, "timed", &["--timeout", "3s"]).await?;
    let mut stopped = streaming(&cluster, &busbar, "stopped", &[]).await?;
    cluster.kill(1).await?;
    // More lines than may be in flight.
    let during = numbered_lines(20_000);
    kept.write(during.as_bytes()).await?;
    timed.write(b"lost\n").await?;
    stopped.write(b"lost\n").await?;
    kept.wait_for_stderr("retrying records until they are stored").await?;
    kept.wait_for_stderr("no broker responded").await?;
    timed.wait_for_stderr("error: line").await?;

    stopped.signal(Signal::TERM)?;
    stopped.wait_for_stderr("or for another signal").await?;
    stopped.signal(Signal::TERM)?;
    let ended = stopped.wait().await?;
    ensure!(ended.code == Some(1), "exit code is not 1: {ended:?}");
    ensure!(
        ended.stderr.contains("published: interrupted by a signal"),
        "no \"published: interrupted by a signal\" in: {ended:?}"
    );

    cluster.restart(1).await?;
    kept.wait_for_stderr("kept accepts records again").await?;
    let ended = kept.finish().await?.success()?;
    ensure!(!ended.stderr.contains("dev up"), "{ended:?}");
    ensure!(busbar.text(&["sub", "kept", "--until", "end"]).await? == format!("before\n{during}"));
    assert_eq!(timed.finish().await?.code, Some(1));
    assert_eq!(busbar.text(&["sub", "timed", "--until", "end"]).await?, "before\n");
    cluster.finish().await
}

/// The outage outlasts the client's default delivery timeout of 30 s.
#[tokio::test(flavor = "multi_thread")]
#[ignore = "a soak"]
async fn soak_a_long_outage_loses_no_line() -> anyhow::Result<()> {
    let (mut cluster, busbar) = start(&["t"]).await?;
    let mut publish = streaming(&cluster, &busbar, "t", &[]).await?;
    cluster.kill(1).await?;
    publish.write(b"during\n").await?;
    tokio::time::sleep(Duration::from_secs(35)).await;
    cluster.restart(1).await?;
    publish.write(b"after\n").await?;
    publish.finish().await?.success()?;
    assert_eq!(busbar.text(&["sub", "t", "--until", "end"]).await?, "before\nduring\nafter\n");
    cluster.finish().await
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs an optimised build"]
async fn a_deleted_topic_ends_an_idle_run() -> anyhow::Result<()> {
    let (cluster, busbar) = start(&["deleted", "replaced"]).await?;
    for topic in ["deleted", "replaced"] {
        let publish = streaming(&cluster, &busbar, topic, &[]).await?;
        // While it is paused, it can't see the moment without a topic.
        publish.signal(Signal::STOP)?;
        busbar.text(&["topic", "delete", topic]).await?;
        if topic == "replaced" {
            busbar.text(&["topic", "create", topic, "--replicas", "1"]).await?;
        }
        publish.signal(Signal::CONT)?;
        let ended = publish.wait().await?;
        ensure!(ended.code == Some(1), "exit code is not 1: {ended:?}");
        ensure!(ended.stderr.contains(&format!("{topic:?} was deleted")), "no mention of the deletion: {ended:?}");
        ensure!(!ended.stderr.contains("--skip"), "resuming would leave out the deleted line: {ended:?}");
    }
    cluster.finish().await
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs an optimised build"]
async fn a_signal_fails_a_run_that_it_cuts_short_and_the_run_can_be_resumed() -> anyhow::Result<()> {
    let (cluster, busbar) = start(&["file", "idle", "partial"]).await?;
    let idle = streaming(&cluster, &busbar, "idle", &[]).await?;
    idle.signal(Signal::INT)?;
    idle.wait().await?.success()?;

    let mut partial = busbar.start(&["pub", "partial"])?;
    partial.write(b"whole\nhal").await?;
    stored(&cluster, "partial", 1).await?;
    partial.signal(Signal::INT)?;
    let ended = partial.wait().await?;
    ensure!(ended.code == Some(1), "exit code is not 1: {ended:?}");
    ensure!(ended.stderr.contains("up to line 1;"), "no \"up to line 1;\" in: {ended:?}");

    // The file can't be finished before the signal: a pipe has no end while it is open.
    let temp = tempfile::tempdir()?;
    let path = temp.path().join("lines");
    let lines = numbered_lines(50_000);
    let mut cut = busbar.start(&["pub", "file", "-f", "/dev/stdin", "-o", "json"])?;
    cut.write(lines.as_bytes().get(..200_000).context("too few lines")?).await?;
    stored(&cluster, "file", 1).await?;
    cut.signal(Signal::TERM)?;
    let ended = cut.wait().await?;
    let skip = ended.json()?["resume_after"].to_string();
    ensure!(ended.code == Some(1), "exit code is not 1: {ended:?}");
    ensure!(ended.stderr.contains(&format!("--skip {skip}")), "no \"--skip {skip}\" in: {ended:?}");
    fs::write(&path, &lines)?;
    let path = path.to_str().context("the path is not UTF-8")?;
    busbar.text(&["pub", "file", "-f", path, "--skip", &skip]).await?;
    ensure!(busbar.text(&["sub", "file", "--until", "end"]).await? == lines, "each line is stored once");
    let beyond = busbar.run(&["pub", "file", "-f", path, "--skip", "50001"]).await?;
    ensure!(beyond.code == Some(1), "exit code is not 1: {beyond:?}");
    ensure!(beyond.stderr.contains("has only 50000 lines"), "no \"has only 50000 lines\" in: {beyond:?}");
    cluster.finish().await
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs an optimised build"]
async fn json_input_loads_what_sub_printed() -> anyhow::Result<()> {
    let (cluster, busbar) = start(&["source", "copy", "cut"]).await?;
    let headers = json!([
        {"name": "h", "value": "1"}, {"name": "h", "value": null}, {"name": "", "value": ""},
        {"name": "h", "value_base64": "/wA="},
    ]);
    let given = [
        json!({"timestamp": 1_700_000_000_000_i64, "key": "k", "headers": headers, "value": "two\r\nlines\0"}),
        json!({"timestamp": 0, "key_base64": "/wA=", "headers": [], "value_base64": "gA=="}),
        json!({"timestamp": -1, "key": "", "headers": [], "value": ""}),
        json!({"timestamp": 5, "key": "k", "headers": [], "value": null}),
        json!({"timestamp": 4, "key": null, "headers": [], "value": null}),
    ];
    let lines: String = given.iter().map(|record| format!("{record}\n")).collect();
    busbar.run_with_input(&["pub", "source", "--input", "json"], lines.as_bytes()).await?.success()?;
    let dump = busbar.text(&["sub", "source", "--until", "end", "-o", "json"]).await?;
    let loaded = busbar.run_with_input(&["pub", "copy", "--input", "json"], dump.as_bytes()).await?.success()?;
    ensure!(!loaded.stderr.contains("warning"), "{loaded:?}");
    let mut copy = records(&busbar, "copy").await?;
    for record in copy.iter_mut().filter_map(Value::as_object_mut) {
        record.retain(|key, _| !["topic", "partition", "offset"].contains(&key.as_str()));
    }
    assert_eq!(copy, given);

    let bad = b"{\"value\":\"a\"}\n\n{\"value\":\"b\",\"Key\":\"k\"}\n{\"value\":\"c\"}\n";
    let ended = busbar.run_with_input(&["pub", "cut", "--input", "json"], bad).await?;
    for words in ["stdin, line 3: unknown key \"Key\"", "up to line 1;"] {
        ensure!(ended.code == Some(1), "exit code is not 1: {words}: {ended:?}");
        ensure!(ended.stderr.contains(words), "no {words:?}: {words}: {ended:?}");
    }
    assert_eq!(busbar.text(&["sub", "cut", "--until", "end"]).await?, "a\n");

    let array = json!([{"value": "b"}, {"value": "c"}]);
    let pretty = format!("{array:#}");
    busbar.run_with_input(&["pub", "cut", "--input", "json"], pretty.as_bytes()).await?.success()?;
    busbar.text(&["pub", "cut", "--input", "json", "--skip", "1", &array.to_string()]).await?;
    assert_eq!(busbar.text(&["sub", "cut", "--until", "end"]).await?, "a\nb\nc\nc\n");
    cluster.finish().await
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs an optimised build"]
async fn each_input_format_gives_its_records() -> anyhow::Result<()> {
    let (cluster, busbar) = start(&["t"]).await?;
    let mut want = Vec::new();
    for (flags, input, keys_and_values) in [
        (&[][..], &b"\xef\xbb\xbfa\r\n\r\nb\rc"[..], json!([[null, "a"], [null, ""], [null, "b\rc"]])),
        (&["--key-separator", r"\t"], b"\xff\xfek\0\t\0v\0\t\0w\0\r\0\n\0", json!([["k", "v\tw"]])),
        (&["--delimiter", r"\n"], b"\xef\xbb\xbfa\r\n", json!([[null, "\u{feff}a\r"]])),
        (&["--delimiter", r"\0", "--key-separator", ":"], b"k:a\nb\0:\0", json!([["k", "a\nb"], ["", ""]])),
        (&["--input", "raw", "-k", "k"], b"a\r\nb\n", json!([["k", "a\r\nb\n"]])),
    ] {
        busbar.run_with_input(&[&["pub", "t"], flags].concat(), input).await?.success()?;
        want.extend(keys_and_values.as_array().context("a list")?.iter().cloned());
    }
    let read = records(&busbar, "t").await?;
    assert_eq!(read.iter().map(|record| json!([record["key"], record["value"]])).collect::<Vec<_>>(), want);

    // A record that the topic refuses is named while the input is still open, and the others are published.
    let mut publish = busbar.start(&["pub", "t"])?;
    publish.write(format!("first\n{}\nthird\n", "x".repeat(2 << 20)).as_bytes()).await?;
    publish.wait_for_stderr("line 2 was not published: a record of").await?;
    let ended = publish.finish().await?;
    ensure!(ended.code == Some(1), "exit code is not 1: {ended:?}");
    ensure!(ended.stderr.contains("2 acks"), "no \"2 acks\" in: {ended:?}");
    let endless = busbar.run(&["pub", "t", "--input", "raw", "-f", "/dev/zero"]).await?;
    ensure!(endless.code == Some(1), "exit code is not 1: {endless:?}");
    ensure!(endless.stderr.contains("64MiB"), "no \"64MiB\" in: {endless:?}");
    cluster.finish().await
}

#[tokio::test(flavor = "multi_thread")]
async fn a_full_topic_is_named_as_the_cause_of_a_wait() -> anyhow::Result<()> {
    let (cluster, busbar) = start(&[]).await?;
    let create = "topic create small --replicas 1 --retention-groups w --retention-bytes 1KiB";
    busbar.text(&Vec::from_iter(create.split(' '))).await?;
    let described = busbar.text(&["topic", "describe", "small"]).await?;
    ensure!(!described.contains("TOPIC_FULL"), "an empty topic is full: {described}");

    busbar.text(&["pub", "small", &numbered_lines(2_000).replace('\n', ",")]).await?;
    let described = busbar.text(&["topic", "describe", "small"]).await?;
    ensure!(described.contains("full partitions: 0"), "{described}");

    let mut refused = busbar.start(&["pub", "small", "more"])?;
    refused.wait_for_stderr("last refusal: TOPIC_FULL").await?;
    refused.signal(Signal::TERM)?;
    refused.wait_for_stderr("or for another signal").await?;
    refused.signal(Signal::TERM)?;
    let ended = refused.wait().await?;
    ensure!(ended.stderr.contains("interrupted by a signal; last refusal: TOPIC_FULL"), "no refusal: {ended:?}");
    ensure!(ended.stderr.contains("--retention-min-age"), "no remedy: {ended:?}");
    cluster.finish().await
}
