//! The simulator: seeds are clean and repeat exactly. `make soak` runs many more, and the planted bugs.

use busbar_tests::{locks, node::program};
use serde_json::Value;

const LASTING_FAULTS: [&str; 6] = ["cut", "one-way-cut", "flapping-link", "slow-node", "isolate", "kill"];

/// Runs the simulator, which must find nothing, and returns its output.
fn simulate(arguments: &str) -> String {
    let output = std::process::Command::new(program("busbar-sim")).args(arguments.split(' ')).output();
    let output = output.expect("the simulator starts");
    let stdout = String::from_utf8_lossy(&output.stdout).into_owned();
    assert!(output.status.success(), "{stdout}{}", String::from_utf8_lossy(&output.stderr));
    stdout
}

/// The trace hash of each seed that was run.
fn traces(arguments: &str) -> Vec<String> {
    let output = simulate(&format!("{arguments} --json"));
    let summaries = output.lines().filter_map(|line| serde_json::from_str::<Value>(line).ok());
    summaries.map(|summary| summary["trace"].as_str().expect("a summary has a trace").to_owned()).collect()
}

#[test]
#[ignore = "needs an optimised build"]
fn a_seed_repeats_exactly() {
    let first = simulate("--seed 5 --seconds 20 --json");
    assert_eq!(simulate("--seed 5 --seconds 20 --json"), first);
    assert_ne!(simulate("--seed 6 --seconds 20 --json"), first);
}

/// CI's share of the tests of queues and the bucket below, which take minutes without optimisation.
#[test]
#[ignore = "needs the simulator"]
fn a_seed_with_queues_and_a_bucket_is_clean() {
    let output = simulate("--seed 3 --seconds 15 --pause-ms 1500 --transactions=false --queues --remote --json");
    let summary: Value = serde_json::from_str(&output).expect("a summary is JSON");
    assert!(summary["queues"]["acked"].as_u64() > Some(0), "{output}");
    assert!(summary["remote"]["indexes"].as_u64() > Some(0), "{output}");
}

#[test]
#[ignore = "a soak"]
fn soak_a_simulated_hour_repeats_exactly() {
    assert_eq!(simulate("--seed 5 --hours 1 --json"), simulate("--seed 5 --hours 1 --json"));
}

#[test]
#[ignore = "needs an optimised build"]
fn a_seed_runs_the_same_in_a_campaign_as_alone() {
    let alone = [5, 6].map(|seed| traces(&format!("--seed {seed} --seconds 20"))).concat();
    assert_eq!(alone.len(), 2);
    assert_eq!(traces("--seeds 2 --from 5 --jobs 1 --seconds 20"), alone);
}

#[test]
#[ignore = "needs an optimised build"]
fn twenty_seeds_lose_duplicate_and_reorder_nothing() {
    // The seeds run on every core.
    let _machine = locks::whole_machine().expect("the machine can be locked");
    assert_eq!(traces("--seeds 20 --from 2000 --seconds 20").len(), 20);
}

#[test]
#[ignore = "needs an optimised build"]
fn a_quorum_serves_both_protocols_while_a_fault_lasts() {
    for (seed, fault) in (1..).zip(LASTING_FAULTS) {
        let timeline = simulate(&format!("--seed {seed} --nodes 3 --seconds 0 --pause-ms 600 --availability {fault}"));
        assert!(timeline.contains(" available: "), "{timeline}");
    }
}

#[test]
#[ignore = "needs an optimised build"]
fn what_has_a_quorum_serves_under_overlapping_faults_and_commands() {
    assert_eq!(traces("--seeds 3 --seconds 0 --pause-ms 1500 --availability overlap").len(), 3);
}

#[test]
#[ignore = "needs an optimised build"]
fn round_trips_and_syncs_stay_within_their_budgets() {
    let figures = simulate("--speed latency");
    assert!(figures.contains("lone-record"), "{figures}");

    let alone = simulate("--speed steady-producer");
    assert!(figures.contains(&alone), "{figures}{alone}");
}

#[test]
#[ignore = "needs an optimised build"]
fn rates_recover_after_each_fault_and_beside_idle_clients() {
    let figures = simulate("--speed recovery");
    for check in ["member-killed", "worker-frozen", "rolling-restart", "idle-crowd"] {
        assert!(figures.contains(check), "{figures}");
    }
}

#[test]
#[ignore = "needs an optimised build"]
fn idle_groups_add_no_traffic() {
    let [few, many] = [1, 4].map(|groups| {
        let table = simulate(&format!("--scale 3 --groups-per-node {groups}"));
        let bytes = table.lines().find(|row| row.starts_with("| idle")).and_then(|row| row.split(" | ").nth(4));
        bytes.and_then(|bytes| bytes.parse::<f64>().ok()).expect("the table has the bytes of an idle node")
    });
    assert!(few > 0.0, "{few} and {many} bytes a second");
    assert!(many < few * 1.05, "{few} and {many} bytes a second");
}

#[test]
#[ignore = "needs an optimised build"]
fn more_initial_nodes_than_voters_form_a_cluster() {
    assert!(simulate("--scale 6 --groups-per-node 1").contains("| records | 6 |"));
}

#[test]
#[ignore = "needs an optimised build"]
fn seeds_found_one_cluster_and_nodes_stop_in_turn() {
    assert_eq!(traces("--seeds 4 --seconds 5 --pause-ms 1500 --kubernetes").len(), 4);
}

#[test]
#[ignore = "needs an optimised build"]
fn the_feature_level_rises_under_faults() {
    let timeline = simulate("--seed 1 --nodes 3 --seconds 10 --pause-ms 1500 --upgrade");
    assert!(timeline.contains("the feature level has risen"), "{timeline}");
}

#[test]
#[ignore = "a soak"]
fn soak_availability_under_many_seeds() {
    for fault in LASTING_FAULTS.into_iter().chain(["overlap"]) {
        assert_eq!(traces(&format!("--seeds 30 --seconds 10 --kafka true --availability {fault}")).len(), 30);
    }
}

#[test]
#[ignore = "needs an optimised build"]
fn replicas_are_placed_beside_slow_and_full_disks() {
    let timeline = simulate("--seed 2 --seconds 0 --pause-ms 300 --placement");
    assert!(timeline.contains("placed: a move, a creation and a drain have ended"), "{timeline}");
    assert!(!timeline.contains("and 0 claimed a margin"), "{timeline}");
}

#[test]
#[ignore = "needs an optimised build"]
fn healing_survives_the_loss_of_four_of_seven_nodes() {
    let timeline = simulate("--seed 2 --nodes 7 --seconds 5 --pause-ms 1500 --healing");
    assert!(timeline.contains("three nodes have every record"), "{timeline}");
}

#[test]
#[ignore = "a soak"]
fn soak_healing_under_many_seeds() {
    assert_eq!(traces("--seeds 100 --seconds 10 --healing").len(), 100);
}

#[test]
#[ignore = "needs an optimised build"]
fn compaction_loses_no_newest_record_and_restores_no_deleted_key() {
    for (seeds, shared, least) in [([1, 2, 3], false, 9), ([4, 5, 7], true, 27)] {
        let run = |seed| simulate(&format!("--seed {seed} --seconds 20 --compaction --shared={shared}"));
        let timelines = seeds.map(run).concat();
        let replicas = || timelines.lines().filter(|line| line.contains("compacted on node"));
        let has_both = |line: &str| !line.contains(" 0 thinned") && !line.contains(" 0 keys gone");
        assert!(replicas().count() >= least, "{timelines}");
        assert!(replicas().any(has_both), "{timelines}");
    }
}

#[test]
#[ignore = "needs an optimised build"]
fn transactions_of_every_protocol_are_atomic_and_repeat_exactly() {
    let run = || simulate("--seed 4 --seconds 20 --pause-ms 300 --transactions --kafka true --compaction --json");
    let output = run();
    let summary: Value = serde_json::from_str(&output).expect("a summary is JSON");
    for protocol in ["native", "kafka_v1", "kafka_v2"] {
        for count in ["committed", "aborted", "consumed"] {
            assert!(summary["transactions"][format!("{protocol}:{count}")].as_u64() > Some(0), "{output}");
        }
    }
    assert_eq!(run(), output);
}

#[test]
#[ignore = "needs an optimised build"]
fn a_queue_finishes_every_job_and_repeats_exactly() {
    let run =
        |seed| simulate(&format!("--seed {seed} --seconds 20 --pause-ms 1500 --transactions=false --queues --json"));
    let outputs = [1, 2].map(run);
    let summaries = outputs.each_ref().map(|output| serde_json::from_str::<Value>(output).expect("a summary is JSON"));
    for count in ["acked", "nacked", "rejected", "released", "extended", "vanished", "leased-alone", "dead-letters"] {
        assert!(summaries.iter().any(|summary| summary["queues"][count].as_u64() > Some(0)), "{count}: {outputs:?}");
    }
    assert_eq!(run(1), outputs[0]);
}

#[test]
#[ignore = "needs an optimised build"]
fn calls_on_keys_are_linearizable_and_a_lock_has_one_holder() {
    let light_load = "--pause-ms 1500 --policies false --kafka false --transactions=false --queues=false";
    let output = simulate(&format!("--seed 1 --nodes 3 --seconds 10 --keys {light_load} --json"));
    let summary: Value = serde_json::from_str(&output).expect("a summary is JSON");
    let calls = ["conditional-puts", "puts", "mismatches", "gets", "versions", "pages"];
    for count in calls.into_iter().chain(["expiries", "locks-held", "compacted-records"]) {
        assert!(summary["keys"][count].as_u64() > Some(0), "{count}: {output}");
    }
}

#[test]
#[ignore = "needs the simulator"]
fn erased_records_leave_every_file_and_object_and_all_others_survive() {
    let output = simulate("--seed 1 --nodes 3 --seconds 8 --erasure --remote --json");
    let summary: Value = serde_json::from_str(&output).expect("a summary is JSON");
    let erased = ["erased-orders", "erased-profiles", "erased-accounts", "erased-jobs"];
    for count in erased.into_iter().chain(["by-key", "by-offset", "survivors"]) {
        assert!(summary["operations"][count].as_u64() > Some(0), "{count}: {output}");
    }
}

#[test]
#[ignore = "needs an optimised build"]
fn erasures_close_amid_crashes_moves_repairs_and_restored_nodes() {
    assert_eq!(traces("--seeds 12 --seconds 20 --erasure").len(), 12);
}

#[test]
#[ignore = "needs an optimised build"]
fn scheduled_records_are_delivered_on_time_unless_they_are_cancelled() {
    let light_load = "--pause-ms 1500 --policies false --kafka false --transactions=false --queues=false";
    let output = simulate(&format!("--seed 1 --nodes 3 --seconds 15 --scheduled --upgrade {light_load} --json"));
    let summary: Value = serde_json::from_str(&output).expect("a summary is JSON");
    for count in ["scheduled-group", "scheduled-queue", "cancels", "replacements"] {
        assert!(summary["scheduled"][count].as_u64() > Some(0), "{count}: {output}");
    }
}

#[test]
#[ignore = "needs an optimised build"]
fn an_operator_loses_no_record_and_stops_no_work() {
    let actions = "rename,undelete,purge,recreate,grow,copy,trim,retention,quota,reset,pause,skip,evict,replay,abandon";
    let output = simulate(&format!("--seed 1 --nodes 3 --seconds 15 --operator {actions} --json"));
    let summary: Value = serde_json::from_str(&output).expect("a summary is JSON");
    assert!(summary["operations"]["handled"].as_u64() > Some(0), "{output}");
    assert_eq!(summary["operations"]["checked-key-indexes"], 1, "{output}");
    assert!(actions.split(',').any(|action| summary["operations"][action].is_u64()), "{output}");
}

#[test]
#[ignore = "needs an optimised build"]
fn a_retention_that_follows_groups_deletes_only_finished_jobs() {
    let output = simulate("--seed 1 --nodes 3 --seconds 60 --operator finish --upgrade=false --json");
    let summary: Value = serde_json::from_str(&output).expect("a summary is JSON");
    assert!(summary["operations"]["deleted-finished-jobs"].as_u64() > Some(0), "{output}");
}

#[test]
#[ignore = "needs an optimised build"]
fn renames_and_undeletes_under_faults_lose_and_repeat_nothing() {
    let output = simulate("--seed 2 --nodes 3 --seconds 30 --operator rename,undelete --upgrade=false --json");
    let summary: Value = serde_json::from_str(&output).expect("a summary is JSON");
    for count in ["rename", "undeletes-from-trash", "handled"] {
        assert!(summary["operations"][count].as_u64() > Some(0), "{count}: {output}");
    }
}

#[test]
#[ignore = "needs an optimised build"]
fn the_bucket_always_restores_and_a_run_with_it_repeats_exactly() {
    let run = |seed| simulate(&format!("--seed {seed} --seconds 20 --remote --json"));
    let outputs = [3, 7, 30].map(run);
    let summaries = outputs.each_ref().map(|output| serde_json::from_str::<Value>(output).expect("a summary is JSON"));
    for count in ["indexes", "replacements", "swept", "purges", "read-on-leader", "disturbed-requests"] {
        assert!(summaries.iter().any(|summary| summary["remote"][count].as_u64() > Some(0)), "{count}: {outputs:?}");
    }
    assert_eq!(run(3), outputs[0]);
}

#[test]
#[ignore = "needs an optimised build"]
fn no_mishap_with_the_bucket_costs_a_record_or_skips_work() {
    // Two seeds for each kind of drill.
    let traces_of_drills = traces("--drill --seeds 14");
    assert_eq!(traces_of_drills.len(), 14);
    assert_eq!(traces("--drill --seed 1"), traces_of_drills[..1]);
}

#[test]
#[ignore = "a soak"]
fn soak_drills_under_many_seeds() {
    assert_eq!(traces("--drill --seeds 300").len(), 300);
}

/// It has lost its checkpoints, and local retention has purged the others' logs beyond its own.
#[test]
#[ignore = "needs an optimised build"]
fn a_replica_that_acknowledges_from_memory_starts_where_a_quorum_has_purged() {
    let output = simulate("--seed 316 --seconds 20 --replicated true --remote");
    assert!(output.contains("lost state store"), "{output}");
}

#[test]
#[ignore = "a soak"]
fn soak_compaction_under_many_seeds() {
    assert_eq!(traces("--seeds 200 --compaction").len(), 200);
}
