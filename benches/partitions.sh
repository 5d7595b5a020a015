#!/bin/sh
# Measures the cost of many partitions, on a new local cluster of three nodes each time. It only prints figures.
#   benches/partitions.sh [full] [idle] [trickle] [busy] [restart] [most]
#     full     1,024 partitions against one at full load, alternating for three rounds
#     idle     the time to create 1,024 partitions, and their CPU and memory when idle
#     trickle  the CPU of 1,024 partitions at 200 records/s in total: too few to be busy, too many to hibernate
#     busy     the memory of a replica under writes, until it stops growing
#     restart  the recovery of a node with 4,096 replicas after kill -9
#     most     10,000 partitions, the maximum for a topic: creation, idling, full load and a restart
# Runs all parts if none is named. Needs busbar and busbar-bench in the target directory.
set -eu

[ $# -gt 0 ] || set -- full idle trickle busy restart most
for part; do
    case $part in
        full | idle | trickle | busy | restart | most) ;;
        *) sed -n '2,10s/^# //p' "$0" >&2; exit 2 ;;
    esac
done
. "$(dirname "$0")/cluster.sh"

load() { "$bin/busbar-bench" --server "$server" --topic many --replicas 3 "$@" 2>"$dir/errors" || { cat "$dir/errors" >&2; exit 1; }; }
create() {
    began=$(now_ms)
    "$bin/busbar" topic create many --partitions "$1" --replicas 3 --server "$server" >"$dir/create.out"
    echo "$1 partitions created in $(($(now_ms) - began)) ms"
}
await() { # MIN MAX PATTERN WHAT: waits until PATTERN occurs MIN to MAX times in the topic's description
    deadline=$(($(now_ms) + 120000))
    while :; do
        found=$("$bin/busbar" topic describe many --server "$server" -o json | grep -o "$3" | wc -l)
        [ "$found" -lt "$1" ] || [ "$found" -gt "$2" ] || return 0
        [ "$(now_ms)" -lt "$deadline" ] || { echo "$found partitions $4 after two minutes, not $1" >&2; exit 1; }
        sleep 1
    done
}
await_in_sync() { await "$1" "${2:-$1}" '"in_sync":\[.,.,.\]' "in sync"; }
# Averages over the nodes.
resident_kib() { for pid in $(nodes); do cat "/proc/$pid/status"; done | awk '/VmRSS/ {sum += $2} END {print int(sum / 3)}'; }
cpu_ms() {
    for pid in $(nodes); do cat "/proc/$pid/stat"; done |
        awk -v hz="$(getconf CLK_TCK)" '{sum += $14 + $15} END {print int(sum * 1000 / hz / 3)}'
}

full() {
    for _ in 1 2 3; do
        for partitions in 1 1024 "1024 --even"; do
            cluster_up
            wait_for_discards
            # shellcheck disable=SC2086 # several words on purpose
            load --partitions $partitions --size 1024 --producers 2 --warmup 8 --duration 8 -o json >>"$dir/$partitions"
            memory >>"$dir/$partitions.memory"
        done
    done
    python3 - "$dir" 1 1024 "1024 --even" <<'PYTHON'
import json, statistics, sys

base = None
for name in sys.argv[2:]:
    path = f"{sys.argv[1]}/{name}"
    runs = [json.loads(line) for line in open(path)]
    rates = [round(run["publish"]["records_per_second"]) for run in runs]
    rate, p99 = statistics.median(rates), statistics.median(run["ack_ms"]["p99"] for run in runs)
    base = base or (rate, p99)
    memory = max(map(int, open(f"{path}.memory").read().split()))
    print(f"--partitions {name:12} {rate:8,} records/s {rates}, {rate / base[0]:.0%}; "
          f"p99 {p99:.0f} ms, {p99 / base[1]:.1f} times; {memory} MiB; errors {sum(run['errors'] for run in runs)}")
PYTHON
}

idle() { # [PARTITIONS]
    count=${1:-1024}
    cluster_up
    empty=$(resident_kib)
    create "$count"
    await_in_sync "$count"
    echo "all in sync after $(($(now_ms) - began)) ms"
    sleep 25 # the partitions hibernate
    used=$(cpu_ms)
    sleep 20
    echo "$((($(cpu_ms) - used) / 20)) ms of CPU per second in each node; $((($(resident_kib) - empty) / count)) KiB per replica"
}

trickle() {
    cluster_up
    create 1024
    await_in_sync 1024
    for _ in 1 2 3; do
        used=$(cpu_ms) began=$(now_ms)
        ack=$(load --even --size 1024 --rate 200 --consumers 0 --warmup 0s --duration 10 | grep '^ack ')
        echo "$((($(cpu_ms) - used) * 1000 / ($(now_ms) - began))) ms of CPU per second in each node; $ack"
    done
}

# Memory grows with entries, not bytes. So use small records, and few enough partitions that each gets thousands of
# entries. Fill the caches first, so that they do not count.
busy() {
    cluster_up
    "$bin/busbar-bench" --server "$server" --topic caches --size 100 --consumers 0 --duration 5 >"$dir/busy.out"
    sleep 12 # the allocator returns free memory to the system
    before=$(resident_kib)
    for step in $(seq 7); do
        load --partitions 128 --even --size 100 --rate 5000 --consumers 0 --warmup 0s --duration 20 >"$dir/busy.out"
        echo "after $((step * 20)) s: $(($(resident_kib) / 1024)) MiB in each node, $((($(resident_kib) - before) / 128)) KiB per replica"
    done
}

restart() {
    cluster_up
    create 4096
    await_in_sync 4096
    lose_a_node 4096
}

lose_a_node() { # PARTITIONS
    began=$(now_ms)
    "$bin/busbar" dev stop 2 --kill --dir "$dir/cluster" >"$dir/stop.out"
    await "$1" "$1" '"leader":[13],' "led by the others"
    echo "node 2 killed: all led by the others after $(($(now_ms) - began)) ms"
    await_in_sync 0
    began=$(now_ms)
    "$bin/busbar" dev start 2 --dir "$dir/cluster" >"$dir/start.out"
    echo "responds after $(($(now_ms) - began)) ms"
    # Not 100 %: for several minutes, a few partitions are moving back to their preferred leader.
    await_in_sync $(($1 * 99 / 100)) "$1"
    echo "99 % in sync after $(($(now_ms) - began)) ms"
}

most() {
    export BUSBAR_LIMITS__REPLICAS_MAX=10000
    idle 10000
    for spread in "" --even; do
        echo "--partitions 10000 $spread"
        # shellcheck disable=SC2086 # may be empty
        load $spread --size 1024 --producers 2 --warmup 8 --duration 16 --drain 60 | grep -E '^publish|^ack |^checks|^faults'
    done
    echo "largest resident memory by node: $(memory)MiB"
    await_in_sync 10000
    lose_a_node 10000
}

for part; do
    echo "== $part"
    "$part"
done
