#!/bin/bash
# Overloads three nodes, each in its own memory cgroup without swap, and prints rates, peak memory and OOM kills.
# Exits with 1 if a node died or a record was lost. It needs kcat, and writes some GiB to $TMPDIR.
#   benches/memory.sh PARENT [serve options]
# PARENT is the directory of a memory cgroup (v1 or v2) in which you may create others, and move your processes to them.
# docs/operating/OPERATIONS.md describes the load. The variables below change it.
set -eu

parent=${1:?usage: benches/memory.sh PARENT-CGROUP [serve options]}
shift
options=("$@")
bin=${BIN:-${CARGO_TARGET_DIR:-target}/release}
limit=$((${LIMIT_MIB:-512} << 20)) port=${PORT:-17600} seconds=${DURATION:-24}
groups=${RAFT_GROUPS:-48} large=${LARGE_MIB:-8} clients=${CLIENTS:-16}
unset BUSBAR_TOKEN BUSBAR_TLS_CA BUSBAR_TLS_CERT BUSBAR_TLS_KEY
export BUSBAR_SERVER=127.0.0.1:$((port + 1)),127.0.0.1:$((port + 2)),127.0.0.1:$((port + 3))
kafka=127.0.0.1:$((port + 21))

dir=$(mktemp -d)
cgroup=$parent/busbar-memory-$$
nodes=() loads=() others=() initial="" failed=0
clean_up() {
    kill -KILL "${nodes[@]}" "${loads[@]}" "${others[@]}" 2>/dev/null || true
    wait 2>/dev/null
    rmdir "$cgroup"-* 2>/dev/null || true
    [ -z "${LOGS:-}" ] || cp "$dir"/*.{log,json,samples} "$LOGS"
    rm -rf "$dir"
}
trap clean_up EXIT
trap 'exit 1' INT TERM

start_node() {
    (
        echo $BASHPID >"$cgroup-$1/cgroup.procs"
        exec "$bin/busbar" serve --node.id "$1" --node.data_dir "$dir/$1" --cluster.initial_nodes "$initial" \
            --listen.address "127.0.0.1:$((port + $1))" --listen.peer_address "127.0.0.1:$((port + 10 + $1))" \
            --listen.kafka_address "127.0.0.1:$((port + 20 + $1))" "${options[@]}"
    ) >>"$dir/$1.log" 2>&1 &
    nodes[$1]=$!
}

# Appends each node's anonymous memory (v2: and its sockets') in MiB: what the kernel can't take back.
sample() {
    while sleep 0.1; do
        awk -v dir="$dir" 'FNR == 1 { id++ } $1 ~ /^(rss|anon|sock)$/ { bytes[id] += $2 }
            END { for (id in bytes) printf "%d\n", bytes[id] / 2^20 >> (dir "/" id ".samples") }' \
            "$cgroup"-[123]/memory.stat
    done
}

# The sum of a field in the JSON of some runs.
sum() { (cd "$dir" && grep -oh "\"$1\":[0-9.]*" "${@:2}" | awk -F: '{ n += $2 } END { printf "%d", n }'); }

# bench TOPIC NAME [options] replaces its subshell.
bench() {
    exec "$bin/busbar-bench" -o json --topic "$1" --own-connections --warmup 1 "${@:3}" >"$dir/$2.json" 2>"$dir/$2.log"
}

background() {
    "$@" >/dev/null 2>>"$dir/clients.log" &
    others+=($!)
}

for id in 1 2 3; do
    initial+="$id=127.0.0.1:$((port + id))/127.0.0.1:$((port + 10 + id)),"
    mkdir "$cgroup-$id"
    if [ -e "$cgroup-$id/memory.max" ]; then
        settings=(memory.max="$limit" memory.swap.max=0)
    else
        settings=(memory.limit_in_bytes="$limit" memory.swappiness=0)
    fi
    for setting in "${settings[@]}"; do echo "${setting#*=}" >"$cgroup-$id/${setting%=*}"; done
done
for id in 1 2 3; do start_node $id; done
timeout 30 sh -c "until grep -q '^ready' '$dir/1.log'; do sleep 0.2; done"
"$bin/busbar" topic create wide --partitions 1000 --raft-groups "$groups" >/dev/null
"$bin/busbar" topic create large --partitions 3 --max-batch-bytes "${large}MiB" >/dev/null
"$bin/busbar" topic create kafka --partitions 6 >/dev/null
sample &
others+=($!)

(bench wide peak --size 16384 --producers 4 --duration 4 --drain 20)
peak=$(sum records_per_second peak.json)
offered=$((2 * peak * 16384 / 1000000))
echo "full load: $(sum megabytes_per_second peak.json) MB/s"
(bench wide twice --size 16384 --producers "$clients" --rate $((2 * peak)) --duration 8 --drain 60) || failed=1
echo "twice that: offered $offered MB/s, acknowledged $(sum megabytes_per_second twice.json) MB/s"

# Consumers that stop reading, with a backlog before them.
for _ in $(seq $((clients / 2))); do
    background "$bin/busbar" sub wide --from earliest
    background kcat -b $kafka -q -C -t wide -o beginning -f ''
    sleep 0.3
    kill -STOP "${others[@]: -2}"
done

# The same rate is offered again. The other clients come on top, as fast as they can.
bench wide wide --size 16384 --producers "$clients" --rate $((2 * peak)) --duration "$seconds" --drain 60 &
loads+=($!)
timeout 30 sh -c "until grep -qs acked '$dir/wide.log'; do sleep 0.2; done"
bench large large --producers 4 --size $(((large << 20) - 4096)) --batch-bytes $((large << 20)) \
    --buffer-bytes $((large << 22)) --duration "$seconds" --drain 60 &
loads+=($!)
head -c 900000 /dev/zero >"$dir/record"
mapfile -t records < <(yes "$dir/record" | head -5000)
for _ in 1 2 3 4; do
    background kcat -b $kafka -P -t kafka -X enable.idempotence=true -X queue.buffering.max.kbytes=32768 "${records[@]}"
done
background "$bin/busbar" sub wide --from earliest
background kcat -b $kafka -q -C -t wide -o beginning -f ''

sleep $((seconds / 6))
kill -KILL "${nodes[3]}" || failed=1
wait "${nodes[3]}" 2>/dev/null || true
sleep $((seconds / 3))
start_node 3
sleep $((seconds / 2))
kill -KILL "${others[@]: -6}" 2>/dev/null || true
for load in "${loads[@]}"; do wait "$load" 2>/dev/null || failed=1; done
stored=$(kcat -b $kafka -Q -tkafka:{0..5}:-1 | awk '{ n += $4 } END { print n + 0 }')

# A start after a crash reads the whole journal.
kill -KILL "${nodes[2]}" || failed=1
wait "${nodes[2]}" 2>/dev/null || true
start_node 2
sleep 8

echo "everything: offered $offered MB/s, acknowledged $(sum megabytes_per_second wide.json) MB/s," \
    "beside $(sum megabytes_per_second large.json) MB/s in large batches" \
    "and $((stored * 9 / 10 / seconds)) MB/s from Kafka's clients"
for field in errors unresolved lost duplicates reordered corrupt; do
    echo -n "$field $(sum $field twice.json wide.json large.json)  "
done
echo
for id in 1 2 3; do
    kills=$(cat "$cgroup-$id"/memory.{events,oom_control} 2>/dev/null | awk '$1 == "oom_kill" { print $2 }')
    state=running
    kill -0 "${nodes[id]}" 2>/dev/null || state=dead failed=1
    echo "node $id: $state, peak $(sort -n "$dir/$id.samples" | tail -1) MiB, $kills OOM kills"
done
exit $failed
