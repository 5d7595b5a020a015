//! Finding and printing records with the real program, and the warnings of `pub` and `sub` about likely mistakes.

use std::time::Duration;

use busbar_client::Record;
use busbar_tests::{
    cli::{self, Busbar, CommandOutput},
    process::ProcessCluster,
    wait::eventually,
};
use rustix::process::Signal;

/// Starts a node with the topic `t`, which has one partition.
async fn start() -> anyhow::Result<(ProcessCluster, Busbar)> {
    let cluster = ProcessCluster::start(1).await?;
    let busbar = Busbar::new(cluster.servers());
    run(&busbar, "topic create t --replicas 1 --partitions 1").await?;
    Ok((cluster, busbar))
}

fn words(line: &str) -> Vec<&str> {
    line.split(' ').collect()
}

async fn run(busbar: &Busbar, line: &str) -> anyhow::Result<CommandOutput> {
    busbar.run(&words(line)).await?.success()
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs an optimised build"]
async fn last_and_key_find_records_across_gaps_and_added_partitions() -> anyhow::Result<()> {
    let (cluster, busbar) = start().await?;
    assert_eq!(run(&busbar, "sub t --last 3").await?.stdout, "");
    run(&busbar, "pub t -k a -H h=x -H i=y 1").await?;
    run(&busbar, "pub t -k b --atomic 2 3").await?;

    let client = cluster.client().await?;
    let mut producer = client.transactional_producer().build().await?;
    let mut transaction = producer.begin().await?;
    transaction.send("t", Record::new("aborted").key("a")).await?.await?;
    assert_eq!(run(&busbar, "sub t --key a --last 1").await?.stdout, "1\n");
    transaction.abort().await;

    run(&busbar, "topic set t --partitions 3").await?;
    run(&busbar, "pub t --partition 2 -k a 4").await?;
    run(&busbar, "pub t --partition 1 -k c 5").await?;
    for (flags, want) in [
        ("--last 3", "3\n4\n5\n"),
        ("--last 100", "1\n2\n3\n4\n5\n"),
        ("--last 2 --partition 0", "2\n3\n"),
        ("--last 2 --partition 0 --until 1", "1\n"),
        ("--last 1 --key a", "4\n"),
        ("--last 9 --key a", "1\n4\n"),
        ("--last 1 --key none", ""),
        ("--key b --until end", "2\n3\n"),
        ("--last 1 --filter exists(h) --format {key}:{headers}:{header:i}", "a:h=x,i=y:y\n"),
    ] {
        assert_eq!(run(&busbar, &format!("sub t {flags}")).await?.stdout, want, "{flags}");
    }
    assert_eq!(busbar.run(&words("sub t --last 1 --partition 3")).await?.code, Some(1));
    assert_eq!(busbar.run(&words("sub t --key a --group g")).await?.code, Some(2));

    let mut following = busbar.start(&words("sub t --key a --last 2 --follow -n 3"))?;
    following.wait_for_stderr("several partitions").await?;
    run(&busbar, "pub t -k a 6").await?;
    assert_eq!(following.wait().await?.success()?.stdout, "1\n4\n6\n");
    cluster.finish().await
}

#[tokio::test(flavor = "multi_thread")]
async fn a_pipe_gets_the_exact_bytes() -> anyhow::Result<()> {
    let (cluster, busbar) = start().await?;
    let value = b"\xff\0\r\nx";
    let published = busbar.run_with_input(&words("pub t --input raw"), value).await?.success()?;
    assert!(!published.stderr.contains("warning"), "{published:?}");
    run(&busbar, "sub t --group failing --exec false --max-deliveries 1 --until end").await?;

    for line in ["sub t -n 1", "sub t --last 1", "sub t --group g -n 1", "dlq show t.dlq"] {
        let raw = format!("{line} --raw --server {}", cluster.servers());
        assert_eq!(cli::command(&words(&raw)).output().await?.stdout, value, "{line}");
    }

    for line in ["sub t -n 1", "sub t --group h -n 1", "sub t -n 1 --format {value}"] {
        let output = cli::command(&words(&format!("{line} --server {}", cluster.servers()))).output().await?;
        assert_eq!(output.stdout, [&value[..], b"\n"].concat(), "{line}");
    }
    cluster.finish().await
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs script"]
async fn a_terminal_gets_escaped_text_and_a_notice() -> anyhow::Result<()> {
    let (cluster, busbar) = start().await?;
    busbar.run_with_input(&words("pub t --input raw"), b"a\x1b[2J").await?.success()?;

    let sub = format!("'{}' sub t -n 1 --server {}", busbar_tests::node::busbar().display(), cluster.servers());
    let mut script = tokio::process::Command::new("script");
    script.args(["--quiet", "--command", &sub, "/dev/null"]).env_clear().env("XDG_CONFIG_HOME", cli::NO_CONFIG_HOME);
    let screen = String::from_utf8(script.env("PATH", "/usr/bin:/bin").output().await?.stdout)?;
    assert!(screen.contains(r"a\u{1b}[2J"), "{screen}");
    assert!(screen.contains("--raw"), "{screen}");
    cluster.finish().await
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs an optimised build"]
async fn likely_mistakes_get_a_warning() -> anyhow::Result<()> {
    let (cluster, busbar) = start().await?;
    run(&busbar, "pub t -H ce_type=paid x").await?;
    assert_eq!(run(&busbar, "sub t --filter ce_type='rare' --until end").await?.stderr, "");

    for (line, want) in [
        ("sub t --group misspelled --filter ce-type='paid'", r#"has ["ce_type"]"#),
        ("sub t --group failing --exec false -n 2", "--count counts only"),
    ] {
        let mut running = busbar.start(&words(line))?;
        running.wait_for_stderr(want).await?;
        running.signal(Signal::TERM)?;
        running.wait().await?.success()?;
    }

    run(&busbar, "sub t --group g --until end").await?;
    for (line, want) in [
        ("sub t --filter ce-type='paid' --until end", r#"["ce-type"]"#),
        ("sub t --group filtered --filter ce-type='paid' --until end", r#"["ce-type"]"#),
        ("sub t --group g --from earliest --until end", "group reset"),
        ("reply t --exec cat --group g --from earliest -n 0", "group reset"),
        ("reply t --exec cat --timeout 0s -n 0", "--timeout of 0"),
        ("sub t --from latest --until end", "nothing is read"),
        ("sub t --partition 0 --exec false -n 1", "--exec is ignored"),
        ("pub t -k a --tombstone", "not compacted"),
        ("sub t -k a --last 1", "tombstone"),
        ("pub t --ttl 0s x", "--ttl of 0"),
        ("pub t --deliver-at 2001-09-09T02:46:40+01:00 x", "has passed"),
    ] {
        let output = run(&busbar, line).await?;
        assert!(output.stderr.contains(want), "{line}: {output:?}");
    }
    assert_eq!(run(&busbar, "sub t --last 1 --format {header:busbar-deliver-at}").await?.stdout, "1000000000000\n");
    cluster.finish().await
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs an optimised build"]
async fn a_queue_starts_at_a_time_unless_a_setting_overrides_it() -> anyhow::Result<()> {
    let (cluster, busbar) = start().await?;
    let client = cluster.client().await?;
    let producer = client.producer("t").build().await?;
    for (value, time_ms) in [("early", 1_000), ("late", 3_000)] {
        producer.send(Record::new(value).timestamp_ms(time_ms)).await?.await?;
    }
    producer.close().await?;

    let configure = || run(&busbar, "group set q --from latest");
    eventually(Duration::from_secs(60), "the feature level allows queues", configure).await?;

    let set = "group set q --from 1970-01-01T01:00:02+01:00";
    assert_eq!(busbar.run(&words(set)).await?.code, Some(2));
    let overridden = busbar.run(&words(&format!("{set} --topic t"))).await?;
    assert!(overridden.stderr.contains("--reset from"), "{overridden:?}");

    run(&busbar, &format!("{set} --topic t --reset from")).await?;
    assert_eq!(run(&busbar, "sub t --group q --queue -n 1").await?.stdout, "late\n");
    cluster.finish().await
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs an optimised build"]
async fn several_topics_are_created_read_and_deleted() -> anyhow::Result<()> {
    let (cluster, busbar) = start().await?;
    run(&busbar, "topic create a b --replicas 1").await?;
    run(&busbar, "pub a 1").await?;
    run(&busbar, "pub b 2 3").await?;

    for flags in ["--until end", "-n 3", "--group g --until end", "--group q --queue --from earliest -n 3"] {
        let output = run(&busbar, &format!("sub a b a t {flags}")).await?;
        let mut values: Vec<_> = output.stdout.lines().collect();
        values.sort_unstable();
        assert_eq!(values, ["1", "2", "3"], "{flags}");
    }
    for flags in ["--last 1", "--partition 0", "--from 1", "--until 1"] {
        let output = busbar.run(&words(&format!("sub a b {flags}"))).await?;
        assert!(output.stderr.contains("needs one topic"), "{output:?}");
    }

    let deleted = busbar.run(&words("topic delete a nope b")).await?;
    assert_eq!(deleted.stdout, "deleted a with a.dlq\ndeleted b with b.dlq\n");
    assert_eq!(deleted.code, Some(1));
    cluster.finish().await
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs an optimised build"]
async fn batches_pauses_and_mistaken_arguments_are_shown() -> anyhow::Result<()> {
    let (cluster, busbar) = start().await?;
    run(&busbar, "pub t x").await?;
    run(&busbar, "sub t --group g -n 1").await?;
    run(&busbar, "group pause g").await?;

    eventually(Duration::from_secs(30), "the batches and the pause show", || async {
        run(&busbar, "pub t x").await?;
        let top = run(&busbar, "top --topic t").await?.stdout;
        anyhow::ensure!(top.contains(" B, 1.0 records"), "{top}");
        let listed = run(&busbar, "group list -o json").await?.json()?;
        anyhow::ensure!(listed["groups"][0]["paused"] == true, "{listed}");
        Ok(())
    })
    .await?;

    let planned = run(&busbar, "topic trim t --before end --dry-run").await?;
    assert!(!planned.stdout.contains("disk space"), "{planned:?}");

    for (line, want) in [
        ("top --topic nope", "found no topic nope"),
        ("top --group nope", "found no group"),
        ("sub t --from 1798881869000 -n 0", "write 2027-01-02T09:24:29.000Z"),
        ("group reset g --to 1798881869000", "write 2027-01-02T09:24:29.000Z"),
        ("topic config t --reset retention.ms --set retention.ms=-1", "has no effect"),
        ("acl check User:shop --publish t", "without Kafka's 'User:'"),
    ] {
        let output = busbar.run(&words(line)).await?;
        assert!(output.stderr.contains(want), "{line}: {output:?}");
    }
    for (file, want) in [
        (r#"{"partitions":[{"topic":"t","partition":"0"}]}"#, "partitions[0].partition"),
        (r#"{"partitions":[{"topic":"t","partition":0,"offset":1}]}"#, "missing field `committed`"),
    ] {
        let output = busbar.run_with_input(&words("group reset g --to-file -"), file.as_bytes()).await?;
        assert!(output.stderr.contains(want), "{output:?}");
    }
    cluster.finish().await
}
