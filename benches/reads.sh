#!/bin/sh
# Measures the cost of reads, on a new local cluster of three nodes for each part. It only prints figures.
#   benches/reads.sh [--backlog GIB] [--stored GIB] [--seconds N] [tail] [cold] [restart]
#     tail     ten tail subscribers against one, alternating for three rounds of 10 s
#     cold     a backlog (5 GiB) read from disk while a producer writes, three rounds of --seconds (300)
#     restart  the recovery of a node with a large log (--stored, 20 GiB) after kill -9, three times
# Runs all parts if none is named. Needs busbar and busbar-bench in the target directory, and 30 GiB of free disk.
# As root it drops the page cache before it reads the backlog and before each restart. Otherwise it prints a note.
set -eu

backlog=5
stored=20
seconds=300
parts=""
while [ $# -gt 0 ]; do
    case $1 in
        --backlog) backlog=$2; shift 2 ;;
        --stored) stored=$2; shift 2 ;;
        --seconds) seconds=$2; shift 2 ;;
        tail | cold | restart) parts="$parts $1"; shift ;;
        *) sed -n '2,8s/^# //p' "$0" >&2; exit 2 ;;
    esac
done
. "$(dirname "$0")/cluster.sh"

size=16384
busbar() { "$bin/busbar" "$@" --server "$server"; }
load() { "$bin/busbar-bench" --server "$server" --topic "$@"; }
from_disk() { for pid in $(nodes); do cat "/proc/$pid/io"; done | awk '/^read_bytes/ {sum += $2} END {printf "%.0f", sum}'; }
drop_cache() { sync; echo 1 >/proc/sys/vm/drop_caches 2>/dev/null || echo "(the page cache could not be dropped)"; }
megabytes() { awk -v size="$size" '{sum += $1 * size} END {printf "%.0f MB", sum / 1e6}'; }

# fill TOPIC REPLICAS GIB: writes at least GIB to one partition; sets `records`.
fill() {
    records=0
    while [ $((records * size)) -lt $(($3 << 30)) ]; do
        load "$1" --replicas "$2" --size "$size" --consumers 0 --warmup 0s --duration 3s >"$dir/fill.out" 2>&1 ||
            { cat "$dir/fill.out" >&2; exit 1; }
        records=$((records + $(sed -n 's/^publish .*(\([0-9,]*\) records.*/\1/p' "$dir/fill.out" | tr -d ,)))
    done
    echo "$(echo "$records" | megabytes) stored; largest resident memory by node: $(memory)MiB"
}

part_tail() {
    for _ in 1 2 3; do
        for count in 1 10; do
            cluster_up # a new cluster does not scrub yet; scrubbing would read from the disk
            busbar topic create tail --partitions 1 --replicas 3 >"$dir/create.out"
            before=$(from_disk)
            readers=""
            # Use JSON: printing binary values as text costs several times as much and would distort the result.
            for reader in $(seq "$count"); do
                timeout 14 "$bin/busbar" sub tail --from latest -o json --server "$server" 2>"$dir/sub.err" |
                    wc -l >"$dir/tail$count-$reader" &
                readers="$readers $!"
            done
            ack=$(load tail --size "$size" --rate 1000 --warmup 1s --duration 10s 2>&1 | grep '^ack ')
            # shellcheck disable=SC2086 # several words on purpose
            wait $readers
            echo "$count readers got $(cat "$dir/tail$count"-* | megabytes); the nodes read $(($(from_disk) - before)) bytes from disk; $ack"
        done
    done
}

# Reads the backlog repeatedly until stopped. Prints the records and seconds of each pass.
read_backlog() {
    until [ -e "$dir/enough" ]; do
        began=$(date +%s)
        # Run the reader at low priority, because in production it would not share the brokers' cores.
        got=$(timeout $((until - began > 0 ? until - began : 1)) nice -n 19 "$bin/busbar" sub backlog --count "$1" -o json \
            --server "$server" 2>"$dir/sub.err" | nice -n 19 wc -l)
        echo "$got $(($(date +%s) - began))"
    done
}

part_cold() {
    cluster_up
    fill backlog 3 "$backlog"
    wanted=$(((backlog << 30) / size))
    sleep 20 # the journal is retired
    for _ in 1 2 3; do
        drop_cache
        echo "alone:  $(load live --size 1024 --rate 1000 --duration "$((seconds / 3))s" 2>&1 | grep '^ack ')"
        drop_cache
        rm -f "$dir/enough"
        before=$(from_disk) until=$(($(date +%s) + seconds + 2))
        read_backlog "$wanted" >"$dir/caught" &
        reader=$!
        echo "beside: $(load live --size 1024 --rate 1000 --duration "${seconds}s" 2>&1 | grep '^ack ')"
        : >"$dir/enough"
        wait "$reader"
        whole=$(awk -v wanted="$wanted" 'NR == 1 {print $1 == wanted ? "all of it in " $2 " s" : "NOT all: raise --seconds"}' "$dir/caught")
        echo "        the reader got $(megabytes <"$dir/caught"), $whole; the nodes read $((($(from_disk) - before) / 1000000)) MB from disk"
    done
    echo "largest resident memory by node: $(memory)MiB"
}

# Uses one replica, so that no other node can respond instead and the disk needs space for only one copy.
part_restart() {
    cluster_up
    fill stored 1 "$stored"
    holder=$(busbar topic describe stored -o json | sed 's/.*"leader":\([0-9]*\).*/\1/')
    server=127.0.0.1:$((port + holder % 3))
    echo "node $holder has $(du -sh "$dir/cluster/node-$holder" | cut -f1) on the disk"
    for _ in 1 2 3; do
        "$bin/busbar" dev stop "$holder" --kill --dir "$dir/cluster" >"$dir/stop.out"
        drop_cache
        began=$(now_ms)
        "$bin/busbar" dev start "$holder" --dir "$dir/cluster" >"$dir/start.out"
        responds=$(($(now_ms) - began))
        busbar pub stored new >"$dir/pub.out" 2>&1
        takes=$(($(now_ms) - began))
        timeout 60 "$bin/busbar" sub stored --count 1 --server "$server" >"$dir/oldest.out"
        echo "responds after $responds ms, stores a record after $takes ms, and serves its oldest record after $(($(now_ms) - began)) ms"
    done
    server=127.0.0.1:$port
}

for part in ${parts:-tail cold restart}; do
    echo "== $part"
    "part_$part"
done
