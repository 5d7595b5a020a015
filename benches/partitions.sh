#!/bin/sh
# Measures the cost of many partitions, on a new local cluster of three nodes each time. It only prints figures.
#   benches/partitions.sh [--partitions N,...] [--rounds N] [--seconds N] [--minutes N] [--rate N] [--consumers N] [PART...]
#     full     even writes at full load against one partition, in rounds (3) of --seconds (5), with --consumers (1)
#     memory   the memory of the brokers during --minutes (10) of even writes at --rate (5,000) records/s
#     restart  the time to create the partitions, to lead them all again after kill -9 of a node, and to rejoin
#     idle     their CPU and memory when idle
#     trickle  their CPU at 200 records/s in total: too few to be busy, too many to hibernate
# Each part runs with each of --partitions (1024,10000), and all run if none is named.
# Needs busbar and busbar-bench in the target directory, or in BUSBAR and BUSBAR_BENCH.
set -eu

counts="1024 10000"
rounds=3
seconds=5
minutes=10
rate=5000
consumers=1
parts=""
while [ $# -gt 0 ]; do
    case $1 in
        --partitions) counts=$(echo "$2" | tr , ' '); shift 2 ;;
        --rounds) rounds=$2; shift 2 ;;
        --seconds) seconds=$2; shift 2 ;;
        --minutes) minutes=$2; shift 2 ;;
        --rate) rate=$2; shift 2 ;;
        --consumers) consumers=$2; shift 2 ;;
        full | memory | restart | idle | trickle) parts="$parts $1"; shift ;;
        *) sed -n '2,10s/^# //p' "$0" >&2; exit 2 ;;
    esac
done
. "$(dirname "$0")/cluster.sh"
export BUSBAR_LIMITS__REPLICAS_MAX=10000

load() { "$bench" --server "$server" --topic many --replicas 3 --even "$@" 2>"$dir/errors" || fail; }
await() { # MIN MAX PATTERN WHAT: waits until PATTERN occurs MIN to MAX times in the topic's description
    deadline=$(($(now_ms) + 120000))
    while :; do
        found=$("$busbar" topic describe many --server "$server" -o json | grep -o "$3" | wc -l)
        [ "$found" -lt "$1" ] || [ "$found" -gt "$2" ] || return 0
        [ "$(now_ms)" -lt "$deadline" ] || { echo "$found partitions $4 after two minutes, not $1" >&2; exit 1; }
        sleep 0.2
    done
}
await_in_sync() { await "$1" "${2:-$1}" '"in_sync":\[.,.,.\]' "in sync"; }
create() {
    began=$(now_ms)
    "$busbar" topic create many --partitions "$1" --replicas 3 --server "$server" >"$dir/create.out"
    created=$(since)
    await_in_sync "$1"
    echo "$1 partitions created in $created, all in sync after $(since)"
}

part_full() {
    for _ in $(seq "$rounds"); do
        for count in 1 $counts; do
            cluster_up
            wait_for_discards
            load --partitions "$count" --size 1024 --producers 2 --consumers "$consumers" --warmup 3 \
                --duration "$seconds" --drain 60 -o json >>"$dir/$count"
            memory >>"$dir/$count.memory"
        done
    done
    # shellcheck disable=SC2086 # several words on purpose
    python3 - "$dir" 1 $counts <<'PYTHON'
import json, statistics, sys

print("| partitions | records/s | rounds | of one partition | ack p99 | largest broker | load tool's CPU | errors |")
print("|---:|---:|---|---:|---:|---:|---:|---:|")
base = None
for count in sys.argv[2:]:
    path = f"{sys.argv[1]}/{count}"
    runs = [json.loads(line) for line in open(path)]
    rates = [run["publish"]["records_per_second"] for run in runs]
    base = base or rates
    share = statistics.median(rate / one for rate, one in zip(rates, base))
    p99 = statistics.median(run["ack_ms"]["p99"] for run in runs)
    memory = max(map(int, open(f"{path}.memory").read().split()))
    cpu = statistics.median(run["client_cpu_seconds"] * 1e6 / run["publish"]["records"] for run in runs)
    print(f"| {int(count):,} | {statistics.median(rates):,.0f} | {'; '.join(f'{rate:,.0f}' for rate in rates)} "
          f"| {share * 100:.0f} % | {p99:,.0f} ms | {memory:,} MiB | {cpu:.1f} µs a record "
          f"| {sum(run['errors'] for run in runs)} |")
PYTHON
}

# Memory grows with entries and batches, not bytes. Small records keep ten minutes of them on a small disk.
part_memory() {
    for count in $counts; do
        cluster_up
        create "$count"
        load --size 100 --producers 2 --rate "$rate" --warmup 0s --duration "${minutes}m" --drain 60 >"$dir/memory.out" &
        writer=$!
        for minute in $(seq "$minutes"); do
            sleep 60
            echo "after $minute min: $(($(resident_kib) / 1024)) MiB in each node; the largest so far by node: $(memory)MiB"
        done
        wait "$writer"
        grep -E '^(publish|ack|checks|faults) ' "$dir/memory.out"
    done
}

part_restart() {
    for count in $counts; do
        for _ in $(seq "$rounds"); do
            cluster_up
            create "$count"
            began=$(now_ms)
            "$busbar" dev stop 2 --kill --dir "$dir/cluster" >"$dir/stop.out"
            await "$count" "$count" '"leader":[13],' "led by the others"
            led=$(since)
            await_in_sync 0
            began=$(now_ms)
            "$busbar" dev start 2 --dir "$dir/cluster" >"$dir/start.out"
            responds=$(since)
            # Not 100 %: for several minutes, a few partitions are moving back to their preferred leader.
            await_in_sync $((count * 99 / 100)) "$count"
            echo "    node 2 killed: all led by the others after $led; restarted: responds after $responds, 99 % in sync after $(since)"
        done
    done
}

part_idle() {
    for count in $counts; do
        cluster_up
        empty=$(resident_kib)
        create "$count"
        sleep 25 # the partitions hibernate
        used=$(cpu_ms)
        sleep 10
        echo "$((($(cpu_ms) - used) / 10)) ms of CPU per second in each node; $((($(resident_kib) - empty) / count)) KiB per replica"
    done
}

part_trickle() {
    for count in $counts; do
        cluster_up
        create "$count"
        for _ in $(seq "$rounds"); do
            used=$(cpu_ms) began=$(now_ms)
            ack=$(load --size 1024 --rate 200 --consumers 0 --warmup 0s --duration "$seconds" | grep '^ack ')
            echo "$((($(cpu_ms) - used) * 1000 / ($(now_ms) - began))) ms of CPU per second in each node; $ack"
        done
    done
}

for part in ${parts:-full memory restart idle trickle}; do
    echo "== $part"
    "part_$part"
done
