//! `busbar-bench` as a process: its exit codes and its output on stdout and stderr.

use std::process::{Command, Output};

use busbar_tests::{
    node::{free_address, free_base_port, program},
    process::ProcessCluster,
};

fn bench(line: &str) -> Output {
    Command::new(program("busbar-bench"))
        .args(line.split_whitespace())
        .env_remove("BUSBAR_SERVER")
        .output()
        .expect("the tool starts")
}

#[test]
#[ignore = "needs an optimised build"]
fn usage_errors_exit_with_2_and_name_the_option() {
    for (line, option) in [
        ("--size 3", "--size"),
        ("--rate 0", "--rate"),
        ("--durability never", "--durability"),
        ("--no-such", "--no-such"),
    ] {
        let output = bench(line);
        let text = String::from_utf8_lossy(&output.stderr);
        assert_eq!(output.status.code(), Some(2), "{line}: {text}");
        assert!(text.contains(option), "{line}: {text}");
    }
}

#[test]
#[ignore = "needs an optimised build"]
fn an_unreachable_broker_exits_with_1_and_names_the_address() {
    // The port is reserved for this process, and nothing listens on it.
    let address = free_address().expect("a free port");
    let output = bench(&format!("--server {address} --duration 1 -o json"));
    let text = String::from_utf8_lossy(&output.stderr);
    assert_eq!(output.status.code(), Some(1), "{text}");
    assert!(text.starts_with("busbar-bench: "), "{text}");
    assert!(text.contains(&address), "{text}");
    assert_eq!(text.matches("refused").count(), 1, "a cause is printed once: {text}");
    assert!(output.stdout.is_empty(), "a failed run prints no results");
}

#[test]
#[ignore = "needs an optimised build"]
fn a_matrix_continues_after_a_failed_cell_and_exits_with_1() {
    // The port is reserved for this process, and nothing listens on it.
    let address = free_address().expect("a free port");
    let out = tempfile::tempdir().expect("a directory");
    let dir = out.path().display();
    let output = bench(&format!("matrix --server {address} --partitions 1,4 --sizes 100 --pause 0 --out {dir}"));
    let text = String::from_utf8_lossy(&output.stdout);
    assert_eq!(output.status.code(), Some(1), "{text}");
    assert!(text.contains("[1/4] fsync, 100 B, 1 partition: failed: "), "{text}");
    assert!(text.contains("[4/4] replicated"), "{text}");
    let failure = String::from_utf8_lossy(&output.stderr);
    assert!(failure.starts_with("busbar-bench: 4 of 4 cells failed, first fsync, 100 B, 1 partition"), "{failure}");
    let table = std::fs::read_to_string(out.path().join("matrix.md")).expect("the table is written");
    assert_eq!(table.matches("| failed: ").count(), 4, "{table}");
    let json = std::fs::read_to_string(out.path().join("matrix.json")).expect("the JSON is written");
    assert!(serde_json::from_str::<serde_json::Value>(&json).is_ok());
}

#[test]
#[ignore = "needs an optimised build"]
fn a_matrix_reports_a_missing_local_cluster() {
    let dir = tempfile::tempdir().expect("a directory");
    let output = bench(&format!("matrix --dir {0} --out {0}/out", dir.path().display()));
    let text = String::from_utf8_lossy(&output.stderr);
    assert_eq!(output.status.code(), Some(1), "{text}");
    assert!(text.contains("cluster.json"), "{text}");
    assert!(text.contains("busbar dev up"), "{text}");
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs an optimised build"]
async fn a_load_on_a_new_topic_runs_while_a_node_is_stopped() -> anyhow::Result<()> {
    let mut cluster = ProcessCluster::start(3).await?;
    cluster.stop(3).await?;

    let output = bench(&format!("--server {} --rate 50 --warmup 0 --duration 1 --drain 60", cluster.servers()));

    assert_eq!(output.status.code(), Some(0), "{}", String::from_utf8_lossy(&output.stderr));
    cluster.finish().await
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs an optimised build"]
async fn three_processes_count_on_one_key_without_a_failure() -> anyhow::Result<()> {
    let cluster = ProcessCluster::start(1).await?;

    let output = bench(&format!("hot-key --server {} --replicas 1 --warmup 0 --duration 1", cluster.servers()));

    assert_eq!(output.status.code(), Some(0), "{}", String::from_utf8_lossy(&output.stderr));
    assert_eq!(String::from_utf8_lossy(&output.stdout).matches(" 0 failed").count(), 3);
    cluster.finish().await
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs an optimised build"]
async fn scheduled_records_and_expiring_keys_are_measured() -> anyhow::Result<()> {
    let cluster = ProcessCluster::start(1).await?;

    for (line, figure, times) in [
        ("scheduled --waiting 5000 --warmup 0 --idle 0.1 --rate 100 --duration 1", ": 100 late by", 2),
        ("expiry --keys 2000 --after 2", ": 2000 late by", 1),
    ] {
        let output = bench(&format!("{line} --server {} --replicas 1", cluster.servers()));
        assert_eq!(output.status.code(), Some(0), "{line}: {}", String::from_utf8_lossy(&output.stderr));
        assert_eq!(String::from_utf8_lossy(&output.stdout).matches(figure).count(), times, "{line}");
    }
    cluster.finish().await
}

#[test]
#[ignore = "needs an optimised build"]
fn the_disk_is_measured_and_left_clean() {
    let dir = tempfile::tempdir().expect("a directory");
    let output = bench(&format!("disk {} --writers 2 --duration 50ms -o json", dir.path().display()));
    let result: serde_json::Value = serde_json::from_slice(&output.stdout).expect("one object");
    assert!(result["megabytes_per_second"].as_f64().is_some_and(|rate| rate > 0.0), "{result}");
    assert_eq!(
        (&result["writers"], std::fs::read_dir(dir.path()).expect("the directory exists").count()),
        (&2.into(), 0)
    );
}

#[test]
#[ignore = "needs an optimised build"]
fn help_names_every_exit_code() {
    let output = bench("--help");
    assert_eq!(output.status.code(), Some(0));
    let help = String::from_utf8_lossy(&output.stdout);
    assert!(help.contains("Exit codes: 0 done; 1 failed"));
    assert!(help.contains("127.0.0.1:7400,127.0.0.1:7401,127.0.0.1:7402"), "the nodes of `busbar dev up`: {help}");
}

#[test]
#[ignore = "needs an optimised build"]
fn chaos_reports_its_checks_and_pauses_as_json() {
    let port = free_base_port().expect("free ports");
    let output =
        bench(&format!("chaos brokers --rounds 1 --every 2s --rate 500 --partitions 3 --base-port {port} -o json"));
    assert_eq!(output.status.code(), Some(0), "{}", String::from_utf8_lossy(&output.stderr));
    let report: serde_json::Value = serde_json::from_slice(&output.stdout).expect("one object");
    let mut keys: Vec<_> = report.as_object().expect("an object").keys().map(String::as_str).collect();
    keys.sort_unstable();
    assert_eq!(
        keys.join(" "),
        "acknowledged comparison consumers delivered_again foreign missing partitions pause_moved pause_stayed \
         producers records_per_second redelivered rejected rejected_yet_stored reordered rounds stored_twice stuck \
         trouble unknown"
    );
    assert!(report["acknowledged"].as_u64() > Some(0), "{report}");
    assert!(report["stuck"] == false, "{report}");
}
