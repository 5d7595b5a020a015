#!/bin/sh
# soak.sh HOURS [FILE]: runs simulated clusters under faults for half of the time, and real clusters for the other half.
# It also runs property tests with many cases, planted bugs, overload, and a minute of each fuzz target.
# Writes a report. Exits with 0 if all was clean, 1 after an anomaly, 2 if a part proved nothing. `make soak` calls it.
set -eu

hours="${1:?how many hours}"
out="${2:-soak.md}"
bin="${CARGO_TARGET_DIR:-target}/release"
here=$(dirname "$0")
minutes=$(awk "BEGIN { print $hours * 30 }")
# A real cluster runs for at most ten minutes, so that both new and older clusters are tested.
runs=$(awk "BEGIN { print int(($minutes + 9.99) / 10) }")
each=$(awk "BEGIN { print $minutes / $runs }")
part=$(mktemp)
trap 'rm -f "$part"' EXIT
worst=0

# note TITLE COMMAND..: runs it, adds what it prints to the report, and keeps the worst code: 1 before 2 before 0.
note() {
    title="$1"
    shift
    code=0
    "$@" >"$part" || code=$?
    { printf '\n## %s\n\n```text\n' "$title"; cat "$part"; printf '```\n'; } >>"$out"
    cat "$part"
    case "$code" in 0 | 2) ;; *) code=1 ;; esac
    case "$code$worst" in 0*) ;; *1) ;; *) worst=$code ;; esac
}

printf '# Soak: %s hours\n\n%s, %s, %s cores\n' "$hours" "$("$bin/busbar" --version)" "$(date -u +%F)" "$(nproc)" >"$out"
half=$(awk "BEGIN { print $minutes / 2 }")
# Lower seeds have no remote storage.
note "Simulated clusters" "$bin/busbar-sim" --minutes "$half" --from 2500
note "Simulated clusters that live for hours" "$bin/busbar-sim" --hours 4 --minutes "$half" --from 2500
note "200 short seeds" "$bin/busbar-sim" --seeds 200 --seconds 20 --from 2000
note "Real processes, 30 kills" "$bin/busbar-chaos" --seed 1 --minutes 1 --kills 30 --faults kill-leader,kill,kill-all,pause,cut
note "Real processes, shared groups" "$bin/busbar-chaos" --raft-groups 2 --minutes 2
note "Simulated transactions" "$bin/busbar-sim" --transactions --seeds 200
note "Simulated keys and locks" "$bin/busbar-sim" --keys --seeds 200
note "Simulated scheduled records" "$bin/busbar-sim" --scheduled --seeds 200 --from 2500
note "Simulated remote storage" "$bin/busbar-sim" --remote --seeds 200
note "Simulated erasures" "$bin/busbar-sim" --erasure --seeds 200 --from 2500
note "Real processes, transfers" "$bin/busbar-chaos" --transfers --kills 30
note "Long tests" env TEST_PROGRAMS="$CARGO_TARGET_DIR/quick" \
    sh -c 'cargo nextest run --locked --no-default-features --profile soak --run-ignored all --cargo-quiet 2>&1'
seed=$(date +%s)
note "Property tests, seed $seed" env PROPTEST_RNG_SEED="$seed" sh -ec '
    PROPTEST_CASES=20000 cargo test --quiet --release --locked -p busbar-client --lib
    PROPTEST_CASES=3000 cargo test --quiet --release --locked -p busbar-proto -p busbar-machine -p busbar-checker \
        -p busbar-delivery -p busbar-kafka
    PROPTEST_CASES=512 cargo test --quiet --release --locked -p busbar-storage -p busbar-raft -p busbar-broker \
        -p busbar-listener -p busbar-bench'
note "Real processes" "$bin/busbar-chaos" --minutes "$each" --runs "$runs"
note "Planted bugs" "$here/sim/planted.sh"
note "Overload" "$bin/busbar-bench" overload
note "Fuzzing" "$here/fuzz/run.sh" 60
echo "the report is in $out"
exit "$worst"
