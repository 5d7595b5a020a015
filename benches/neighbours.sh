#!/bin/sh
# Measures how other work affects acknowledgement latency. Publishes 1,000 records/s to one topic: alone, while the
# journal is retired after a burst, while another topic is compacted, and while one replica's disk is slow.
# Uses a local cluster of three nodes, alternates the cases, and prints medians without judging them.
#   benches/neighbours.sh [--rounds N] [--seconds N]
# Needs busbar and busbar-bench in the target directory. The slow-disk case needs root and the blkio controller of
# cgroup version 1 or 2, and is skipped otherwise.
set -eu

rounds=3
seconds=8
while [ $# -gt 0 ]; do
    case $1 in
        --rounds) rounds=$2; shift 2 ;;
        --seconds) seconds=$2; shift 2 ;;
        *) sed -n '2,7s/^# //p' "$0" >&2; exit 2 ;;
    esac
done
. "$(dirname "$0")/cluster.sh"
slowed=""
blkio=""
release() {
    # The slowed node may have exited. Stop the others anyway.
    [ -z "$slowed" ] || unslow 2>/dev/null || true
    finish
    # A leftover cgroup would make the next run skip the slow-disk case.
    [ -z "$blkio" ] || rmdir "$cgroup/busbar-slow" 2>/dev/null || true
}
trap release EXIT

# Make compaction start early. It works only on segments, so the journal must be small.
export BUSBAR_COMPACTION__CHECK_INTERVAL_MS=200 BUSBAR_COMPACTION__DIRTY_PERCENT=20 BUSBAR_LOG__SEGMENT_BYTES=16MiB
export BUSBAR_LOG__JOURNAL_FILE_BYTES=16MiB BUSBAR_LOG__JOURNAL_FILES_MAX=4
cluster_up

# This function sets no variable, because it would overwrite the caller's.
load() { # TOPIC OPTIONS..
    "$bench" --server "$server" --partitions 1 --replicas 3 --topic "$@"
}
create() { "$busbar" topic create "$@" --partitions 1 --replicas 3 --server "$server" >>"$dir/create.out"; }
live() { # CASE: one measurement
    load live --size 1024 --rate 1000 --warmup 1s --duration "${seconds}s" -o json >>"$dir/$1" 2>>"$dir/errors" ||
        echo "$1: $(tail -n 1 "$dir/errors")" >&2
}
compacted() { cat "$dir"/cluster/node-*/log.txt | grep -c compacted || true; }

# slow NODE: limits its process to 50 disk writes per second.
device=$(lsblk -no MAJ:MIN,TYPE -s "$(df --output=source "$dir" | tail -n 1)" 2>/dev/null | awk '$2 == "disk" {print $1; exit}')
for root in /sys/fs/cgroup/blkio /sys/fs/cgroup; do
    if [ -z "$blkio" ] && [ -n "$device" ] && mkdir "$root/busbar-slow" 2>/dev/null; then
        if [ -e "$root/busbar-slow/blkio.throttle.write_iops_device" ]; then
            blkio="blkio.throttle.write_iops_device" limit="$device 50" none="$device 0"
        elif [ -e "$root/busbar-slow/io.max" ]; then
            blkio="io.max" limit="$device wiops=50" none="$device wiops=max"
        fi
        [ -n "$blkio" ] && cgroup=$root || rmdir "$root/busbar-slow"
    fi
done
slow() {
    slowed=$(node "$1")
    echo "$limit" >"$cgroup/busbar-slow/$blkio"
    echo "$slowed" >"$cgroup/busbar-slow/cgroup.procs"
}
unslow() {
    echo "$none" >"$cgroup/busbar-slow/$blkio"
    echo "$slowed" >"$cgroup/cgroup.procs"
    slowed=""
}

create live
create burst
create plain
create states --cleanup compact
for round in $(seq "$rounds"); do
    live alone
    load burst --size 1024 --consumers 0 --warmup 0s --duration 6s >"$dir/burst.out" 2>&1 ||
        tail -n 1 "$dir/burst.out" >&2
    live retiring
    sleep 10 # the rest of the burst is retired

    # The same records into a topic that keeps them and into one that is compacted.
    for topic in plain states; do
        before=$(compacted)
        load "$topic" --size 1024 --keyed --rate 20000 --consumers 0 --warmup 0s --duration "$((seconds + 4))s" >"$dir/feed.out" 2>&1 &
        feed=$!
        sleep 2 # let the load start
        live "beside-$topic"
        wait "$feed" || tail -n 1 "$dir/feed.out" >&2
        [ "$topic" = plain ] || echo "$(($(compacted) - before))" >>"$dir/compactions"
    done

    if [ -n "$blkio" ]; then
        leader=$("$busbar" topic describe live --server "$server" -o json | sed 's/.*"leader":\([0-9]*\).*/\1/')
        slow $((leader % 3 + 1))
        live slow-disk
        unslow
        until "$busbar" topic describe live --server "$server" -o json | grep -q '"in_sync":\[1,2,3\]'; do sleep 0.2; done
    fi
    echo "round $round: done" >&2
done

python3 - "$dir" <<'PYTHON'
import json, os, statistics, sys

directory = sys.argv[1]
cases = [
    ("alone", None, "alone"),
    ("retiring", "alone", "right after 6 s at full load: the journal is emptied"),
    ("beside-plain", None, "beside 20,000 records/s into another topic"),
    ("beside-states", "beside-plain", "the same, and that topic is compacted all the time"),
    ("slow-disk", "alone", "one replica's disk is limited to 50 writes per second"),
]
print("1,000 records/s of 1 KiB, fsync, 3 replicas; ack in ms, medians of the rounds")
medians = {}
for name, base, what in cases:
    path = f"{directory}/{name}"
    runs = [json.loads(line) for line in open(path)] if os.path.exists(path) else []
    runs = [run for run in runs if run["ack_ms"]]
    if not runs:
        print(f"{what:58} not measured")
        continue
    p50s, p99s = ([run["ack_ms"][key] for run in runs] for key in ("p50", "p99"))
    medians[name] = statistics.median(p99s)
    ratio = f"  {medians[name] / medians[base]:.2f} times" if base in medians else ""
    faults = sum(run["lost"] + run["duplicates"] + run["reordered"] + run["errors"] for run in runs)
    print(f"{what:58} p50 {statistics.median(p50s):6.2f}  p99 {medians[name]:7.2f}"
          f"  ({', '.join(f'{p99:.2f}' for p99 in p99s)}){ratio}; faults {faults}")
print("replica compactions meanwhile:", ", ".join(open(f"{directory}/compactions").read().split()))
PYTHON
