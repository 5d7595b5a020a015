#!/bin/sh
# Measures the cost of reads, on a new local cluster of three nodes for each part. It only prints figures.
#   benches/reads.sh [--backlog GIB] [--stored GIB] [--seconds N] [--rounds N] [tail] [cold] [lag] [sparse] [restart]
#     tail     ten tail subscribers against one, alternating in rounds of 10 s
#     cold     a backlog (5 GiB) read from disk while a producer writes, in rounds of --seconds (300)
#     lag      the lag of a cold reader of 16 partitions, beside even writes at 60 % of the peak
#     sparse   the bytes from disk for each byte delivered in a cold read of one partition of 100, by batch size
#     restart  the recovery of a node with a large log (--stored, 20 GiB) after kill -9
# Runs all parts if none is named. Needs busbar and busbar-bench in the target directory, or in BUSBAR and BUSBAR_BENCH.
# `cold` and `restart` need 30 GiB of free disk, `lag` 8 GiB. Data files leave the page cache before each cold read.
set -eu

backlog=5
stored=20
seconds=300
rounds=3
parts=""
while [ $# -gt 0 ]; do
    case $1 in
        --backlog) backlog=$2; shift 2 ;;
        --stored) stored=$2; shift 2 ;;
        --seconds) seconds=$2; shift 2 ;;
        --rounds) rounds=$2; shift 2 ;;
        tail | cold | lag | sparse | restart) parts="$parts $1"; shift ;;
        *) sed -n '2,10s/^# //p' "$0" >&2; exit 2 ;;
    esac
done
. "$(dirname "$0")/cluster.sh"

size=16384
busbar() { "$busbar" "$@" --server "$server"; }
load() { "$bench" --server "$server" --topic "$@"; }
from_disk() { for pid in $(nodes); do cat "/proc/$pid/io"; done | awk '/^read_bytes/ {sum += $2} END {printf "%.0f", sum}'; }
# Only clean pages can be dropped. A file may be deleted between the listing and its turn.
drop_cache() {
    sync -f "$dir"
    find "$dir/cluster" -type f -exec sh -c 'for file; do dd if="$file" iflag=nocache count=0; done' sh {} + 2>/dev/null || true
}
field() { sed "s/.*\"$1\":\([0-9.]*\).*/\1/"; }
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
    for _ in $(seq "$rounds"); do
        for count in 1 10; do
            cluster_up # a new cluster does not scrub yet; scrubbing would read from the disk
            busbar topic create tail --partitions 1 --replicas 3 >"$dir/create.out"
            before=$(from_disk)
            readers=""
            # Use JSON: printing binary values as text costs several times as much and would distort the result.
            for reader in $(seq "$count"); do
                timeout 14 "$busbar" sub tail --from latest -o json --server "$server" 2>"$dir/sub.err" |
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
        got=$(timeout $((until - began > 0 ? until - began : 1)) nice -n 19 "$busbar" sub backlog --count "$1" -o json \
            --server "$server" 2>"$dir/sub.err" | nice -n 19 wc -l)
        echo "$got $(($(date +%s) - began))"
    done
}

part_cold() {
    cluster_up
    fill backlog 3 "$backlog"
    wanted=$(((backlog << 30) / size))
    sleep 20 # the journal is retired
    for _ in $(seq "$rounds"); do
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

part_lag() {
    even="--partitions 16 --replicas 3 --even --size 1024 --producers 2 --consumers 0 --warmup 1s -o json"
    # shellcheck disable=SC2086 # several words on purpose
    for _ in $(seq "$rounds"); do
        cluster_up
        wait_for_discards
        # The run that measures the peak leaves the backlog.
        load lag $even --duration 5s >"$dir/peak" 2>"$dir/errors" || fail
        peak=$(field records_per_second <"$dir/peak")
        rate=$((${peak%.*} * 60 / 100))
        drop_cache
        load lag $even --duration 7s --rate "$rate" >"$dir/beside" 2>"$dir/errors" &
        writer=$!
        sleep 1
        before=$(from_disk)
        echo "peak ${peak%.*} records/s; beside $rate: $("$bench" read --server "$server" --topic lag --duration 6s)"
        read_bytes=$(($(from_disk) - before))
        wait "$writer" || fail
        echo "    written: $(field records_per_second <"$dir/beside") records/s; read from disk: $((read_bytes / 1000000)) MB"
    done
}

# Waits until the nodes have neither read nor written a MB for a second: journal files are retired in the background.
wait_for_disk() {
    moved() { for pid in $(nodes); do cat "/proc/$pid/io"; done | awk '/^(read|write)_bytes/ {sum += $2} END {printf "%.0f", sum}'; }
    while before=$(moved) && sleep 1 && [ $(($(moved) - before)) -ge 1000000 ]; do :; done
}

sparse() { # WHAT OPTIONS..
    what=$1
    shift
    cluster_up
    load sparse --partitions 100 --replicas 3 --even --consumers 0 --warmup 0s "$@" >"$dir/errors" 2>&1 || fail
    wait_for_disk
    # A restart empties the brokers' own caches.
    cluster_stop
    cluster_start
    busbar sub sparse --partition 0 --count 1 >"$dir/errors" 2>&1 || fail
    wait_for_disk
    for round in $(seq "$rounds"); do
        drop_cache
        before=$(from_disk)
        "$bench" read --server "$server" --topic sparse --partition $((round * 31 % 100)) -o json >"$dir/read"
        echo "$(($(from_disk) - before)) $(field bytes <"$dir/read") $(field records <"$dir/read")" | awk -v what="$what" \
            '{printf "%s: %.2f bytes from disk for each byte, %.0f for each of %d records\n", what, $1 / $2, $1 / $3, $3}'
    done
}

part_sparse() {
    # A scrub would count as a read, and a start may fill the tail cache from the journal.
    export BUSBAR_SCRUB__EVERY_MS=0 BUSBAR_LOG__TAIL_CACHE_BYTES=8MiB
    sparse "batches of one record of 1 KiB" --size 1024 --batch-bytes 1024 --rate 10000 --duration 8s
    sparse "batches of one record of 16 KiB" --size 16384 --batch-bytes 16384 --rate 2000 --duration 4s
    sparse "batches of a full load" --size 1024 --duration 3s
    unset BUSBAR_SCRUB__EVERY_MS BUSBAR_LOG__TAIL_CACHE_BYTES
}

# Uses one replica, so that no other node can respond instead and the disk needs space for only one copy.
part_restart() {
    cluster_up
    fill stored 1 "$stored"
    holder=$(busbar topic describe stored -o json | sed 's/.*"leader":\([0-9]*\).*/\1/')
    server=127.0.0.1:$((port + holder % 3))
    echo "node $holder has $(du -sh "$dir/cluster/node-$holder" | cut -f1) on the disk"
    for _ in $(seq "$rounds"); do
        "$busbar" dev stop "$holder" --kill --dir "$dir/cluster" >"$dir/stop.out"
        drop_cache
        began=$(now_ms)
        "$busbar" dev start "$holder" --dir "$dir/cluster" >"$dir/start.out"
        responds=$(($(now_ms) - began))
        busbar pub stored new >"$dir/pub.out" 2>&1
        takes=$(($(now_ms) - began))
        timeout 60 "$busbar" sub stored --count 1 --server "$server" >"$dir/oldest.out"
        echo "responds after $responds ms, stores a record after $takes ms, and serves its oldest record after $(($(now_ms) - began)) ms"
    done
    server=127.0.0.1:$port
}

for part in ${parts:-tail cold lag sparse restart}; do
    echo "== $part"
    "part_$part"
done
