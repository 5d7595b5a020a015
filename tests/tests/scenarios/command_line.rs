//! Tests the command as scripts see it: exit codes, stdout and stderr, and one local cluster from `dev up` to `dev
//! down`.

#![allow(clippy::unwrap_used)]

use std::{
    io::Write,
    process::{Command, Output, Stdio},
};

use busbar_tests::dev::DevCluster;
use serde_json::Value;

/// An address without a listener: port 1 needs root and has no service.
const UNUSED_ADDRESS: &str = "127.0.0.1:1";

fn busbar(args: &[&str]) -> Command {
    let mut command = Command::new(busbar_tests::node::busbar());
    command.args(args).env_remove("BUSBAR_SERVER").env_remove("BUSBAR_LOG");
    command.env_remove("BUSBAR_CONTEXT").env("XDG_CONFIG_HOME", busbar_tests::cli::NO_CONFIG_HOME);
    command
}

fn run(args: &[&str]) -> Output {
    busbar(args).output().unwrap()
}

fn text(bytes: &[u8]) -> String {
    String::from_utf8(bytes.to_vec()).unwrap()
}

/// Runs the command, expects success, and returns stdout.
fn done(args: &[&str]) -> String {
    let output = run(args);
    assert!(output.status.success(), "{args:?}: {}", text(&output.stderr));
    text(&output.stdout)
}

#[test]
fn failures_say_what_where_and_what_to_do() {
    for (args, code, words) in [
        (&["topic", "list", "--server", UNUSED_ADDRESS][..], 1, &["127.0.0.1:1", "busbar dev up"][..]),
        (&["health", "--server", UNUSED_ADDRESS], 1, &["127.0.0.1:1"]),
        (&["topic", "list", "--server", "no-port"], 1, &["no-port"]),
        (&["dev", "status", "--dir", "no/such"], 1, &["no/such", "busbar dev up"]),
        (&["pub", "t", "--file", "no/such", "--server", UNUSED_ADDRESS], 1, &["no/such"]),
        (&["serve", "--config", "no/such.toml"], 2, &["no/such.toml", "can't be read"]),
        (&["serve", "--set", "log.segmnt_bytes=1MiB"], 2, &["log.segmnt_bytes", "log.segment_bytes"]),
        (&["serve", "--log.segmnt_bytes", "1MiB"], 2, &["--log.segment_bytes"]),
        (&["check-config", "--node.id", "0", "--cluster.name", "a b"], 2, &["node.id", "cluster.name", "2 errors"]),
        (&["topic", "create", "a b"], 2, &["a b", "a-z A-Z 0-9"]),
        (&["topic", "set", "t"], 2, &["--retention-bytes", "--retention-ms", "--max-batch-bytes"]),
        (&["topic", "delete", "*.eu"], 2, &["only at the end"]),
        (&["group", "delete"], 2, &["GROUP", "--match"]),
        (&["topic", "set", "t", "--retention", "7"], 2, &["--retention", "such as 30s or 7d"]),
        (&["topic", "set", "t", "--retention-ms", "5", "--cleanup", "both"], 2, &["--set cleanup.policy="]),
        (&["sub", "t", "--from", "yesterday"], 2, &["earliest, latest, an offset, a time"]),
        (&["sub", "t", "--until", "earliest"], 2, &["end, an offset, a time"]),
        (&["pub", "t", "--input", "json", "-k", "k", "--server", UNUSED_ADDRESS], 2, &["--key", "--input json"]),
        (&["pub", "t", "--input", "raw", "--delimiter", ",", "--server", UNUSED_ADDRESS], 2, &["--input lines"]),
        (&["pub", "t", "--delimiter", ""], 2, &["at least one character", r"\0"]),
        (&["pub", "t", "--timeout", "30"], 2, &["such as 30s or 7d"]),
        (&["demo", "--size", "1MiB"], 2, &["16B to 64KiB"]),
        (&["completions", "dos"], 2, &["bash", "fish", "zsh"]),
        (&["cluster", "move", "orders", "--to", "1"], 2, &["TOPIC/PARTITION"]),
        (&["nonsense"], 2, &["nonsense"]),
    ] {
        let output = run(args);
        let stderr = text(&output.stderr);
        assert_eq!(output.status.code(), Some(code), "{args:?}: {stderr}");
        assert!(output.stdout.is_empty(), "{args:?}: results of a failure: {}", text(&output.stdout));
        for word in words {
            assert!(stderr.contains(word), "{args:?}: {word:?} is missing in: {stderr}");
        }
        assert!(!stderr.contains("backtrace"), "{args:?}: {stderr}");
        assert!(!stderr.contains("panicked"), "{args:?}: {stderr}");
    }
}

#[test]
fn conflicting_flags_of_a_member_are_usage_errors_before_it_connects() {
    let sub = "sub t --group q";
    let push = format!("push --group q --to http://{UNUSED_ADDRESS}/");
    for (line, words) in [
        (format!("{sub} --queue --max-deliveries 3"), "`busbar group set q --max-deliveries`"),
        (format!("{sub} --queue --outage-grace 1s"), "`busbar group set q --outage-grace`"),
        (format!("{sub} --queue --dead-letter d"), "`busbar group set q --dead-letter`"),
        (format!("{sub} --queue --from 1"), "--from with an offset can't be used with --queue"),
        (format!("{sub} --queue --read-from any"), "--read-from any can't be used with --queue"),
        ("sub t !u".to_owned(), "'!u' leaves topics out of a pattern"),
        (format!("{push} t --queue --max-deliveries 3"), "`busbar group set q --max-deliveries`"),
        (format!("{push} t --queue --dead-letter d"), "`busbar group set q --dead-letter`"),
        (format!("{push} t --queue --from 1"), "--from with an offset can't be used with --queue"),
        (format!("{push} t.* --from 1"), "needs one topic, not a pattern"),
    ] {
        let args: Vec<_> = line.split(' ').chain(["--server", UNUSED_ADDRESS]).collect();
        let output = run(&args);
        let stderr = text(&output.stderr);
        assert_eq!(output.status.code(), Some(2), "{line}: {stderr}");
        assert!(stderr.contains(words), "{line}: {stderr}");
    }
}

#[test]
fn the_effective_configuration_is_a_configuration() {
    let temp = tempfile::tempdir().unwrap();
    let path = temp.path().join("node.toml");
    let printed = done(&["check-config", "--log.segment_bytes", "32MiB", "--limits.memory_bytes", "1GiB"]);
    for line in ["node_in_flight_bytes = \"64MiB\"", "# Memory: 1GiB (set in", "HTTP/2 windows 96MiB"] {
        assert!(printed.contains(line), "{printed}");
    }
    assert!(printed.contains("[log]\n"), "{printed}");
    assert!(printed.contains("segment_bytes = \"32MiB\""), "{printed}");
    std::fs::write(&path, &printed).unwrap();
    assert_eq!(done(&["check-config", "--config", path.to_str().unwrap()]), printed);
}

#[test]
#[ignore = "needs bash"]
fn completions_know_the_commands_and_their_flags() {
    for shell in ["bash", "zsh", "fish", "elvish", "powershell"] {
        let script = done(&["completions", shell]);
        assert!(["check-config", "key-separator", "until"].iter().all(|word| script.contains(word)), "{shell}");
    }
    let complete = r#"source <("$0" completions bash); COMP_WORDS=(busbar sub --unt); COMP_CWORD=2
        _busbar busbar --unt sub; echo "${COMPREPLY[@]}""#;
    let output = Command::new("bash").args(["-c", complete]).arg(busbar_tests::node::busbar()).output();
    let output = output.expect("can't run bash");
    assert_eq!(text(&output.stdout), "--until\n", "{}", text(&output.stderr));

    let config = tempfile::tempdir().unwrap();
    let complete = r#""$0" context add prod --server 127.0.0.1:1 >/dev/null; source <("$0" completions bash)
        COMP_LINE="busbar topic list --context p"; COMP_POINT=${#COMP_LINE}; _busbar "$0"; echo "${COMPREPLY[@]}""#;
    let mut bash = Command::new("bash");
    bash.args(["-c", complete]).arg(busbar_tests::node::busbar()).env("XDG_CONFIG_HOME", config.path());
    let output = bash.output().expect("can't run bash");
    assert_eq!(text(&output.stdout), "prod\n", "{}", text(&output.stderr));
}

#[tokio::test]
async fn a_local_cluster_from_up_to_down() {
    let cluster = DevCluster::new().unwrap();
    cluster.up(&["-n", "1"]).await.unwrap().success().unwrap();
    let dir = cluster.dir.clone();
    let server = cluster.server();
    let pid = || cluster.nodes().unwrap()[0]["pid"].clone();
    let on_server = |args: &[&str]| done(&[args, &["--server", &server]].concat());
    let created: Value = serde_json::from_str(&on_server(&["topic", "create", "t", "-o", "json"])).unwrap();
    assert_eq!(
        (&created["name"], &created["partitions"], &created["durability"]),
        (&"t".into(), &1.into(), &"fsync".into())
    );

    let mut publish = busbar(&["pub", "t", "-k", "k", "-H", "h=v", "--server", &server]);
    let mut publish = publish.stdin(Stdio::piped()).stderr(Stdio::piped()).spawn().unwrap();
    publish.stdin.take().unwrap().write_all(b"one\ntwo\n\nfour").unwrap();
    let output = publish.wait_with_output().unwrap();
    let summary = text(&output.stderr);
    assert!(output.status.success(), "{summary}");
    assert!(summary.starts_with("4 records: 4 acks, 0 duplicates, "), "{summary}");

    assert_eq!(on_server(&["sub", "t", "--count", "4"]), "one\ntwo\n\nfour\n");
    let record: Value =
        serde_json::from_str(&on_server(&["sub", "t", "--from", "3", "-n", "1", "-o", "json"])).unwrap();
    for (key, want) in [("topic", "t"), ("key", "k"), ("value", "four")] {
        assert_eq!(record[key], want);
    }
    assert_eq!(record["headers"], serde_json::json!([{"name": "h", "value": "v"}]));
    assert_eq!((&record["partition"], &record["offset"]), (&0.into(), &3.into()));

    let before = pid();
    done(&["dev", "stop", "1", "--kill", "--dir", &dir]);
    assert_eq!(pid(), Value::Null);
    assert_eq!(run(&["dev", "stop", "1", "--dir", &dir]).status.code(), Some(1), "it is stopped already");
    done(&["dev", "start", "1", "--dir", &dir]);
    assert_ne!(pid(), before);
    assert_eq!(on_server(&["sub", "t", "--count", "4"]), "one\ntwo\n\nfour\n", "all is there after a kill");
    let again = run(&["dev", "up", "--dir", &dir]);
    assert!(!again.status.success(), "{}", text(&again.stderr));
    assert!(text(&again.stderr).contains("runs in"), "{}", text(&again.stderr));

    assert_eq!(done(&["dev", "down", "--dir", &dir]), "stopped\n");
    assert_eq!(
        run(&["health", "--server", &server]).status.code(),
        Some(1),
        "a node started with `dev start` is stopped too"
    );
}
