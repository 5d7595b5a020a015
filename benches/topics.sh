#!/bin/sh
# Measures the cost of many small topics with default settings, on a new local cluster of three nodes: creation, memory
# after a write to each partition, idle CPU, failover and restarts. It only prints figures.
#   benches/topics.sh [--topics N] [--partitions N] [--idle SECONDS] [--busy LOOPS]
# The defaults are 5,000 topics of 3 partitions, and 45 s of rest. --busy runs busy loops beside failover and restarts.
# Needs curl, and busbar in the target directory or in BUSBAR.
set -eu

topics=5000
partitions=3
idle=45
busy=0
while [ $# -gt 0 ]; do
    case $1 in
        --topics) topics=$2; shift 2 ;;
        --partitions) partitions=$2; shift 2 ;;
        --idle) idle=$2; shift 2 ;;
        --busy) busy=$2; shift 2 ;;
        *) sed -n '2,6s/^# //p' "$0" >&2; exit 2 ;;
    esac
done
. "$(dirname "$0")/cluster.sh"

url() { echo "http://127.0.0.1:$((port + 63 + $1))$2"; } # NODE PATH
post_each() { # PATH TYPE BODY: posts once for each topic, whose name replaces TOPIC
    seq "$topics" | awk -v request="url $(url 1 "$1")\nheader Content-Type:$2\ndata-binary $3\nfail\noutput /dev/null" \
        '{text = request; gsub("TOPIC", "topic-" $1, text); print (NR > 1 ? "next\n" : "") text}' |
        curl --no-progress-meter --fail-early --parallel --parallel-immediate --parallel-max 64 --config -
}
gauge() { curl -sf "$(url "$1" /metrics)" | sed -n "s/^busbar_$2 //p"; } # NODE NAME
is_ready() { for id in "$@"; do curl -sf -o /dev/null "$(url "$id" /readyz)" || return 1; done; }
lead_all() { # NODE...
    [ "$(for id in "$@"; do gauge "$id" led_partitions; done | awk '{sum += $1} END {print sum + 0}')" = $((topics * partitions)) ]
}
await() {
    until "$@"; do
        [ "$(now_ms)" -lt $((began + 300000)) ] || { echo "timed out: $*" >&2; exit 1; }
        sleep 0.25
    done
}

cluster_up
began=$(now_ms)
post_each /v1/topics application/json "{\"name\":\"TOPIC\",\"partitions\":$partitions}"
await lead_all 1 2 3
echo "$topics topics in $(gauge 1 raft_groups) Raft groups created in $(since); $(($(resident_kib) / 1024)) MiB in each node"
echo "partitions led by each node: $(for id in 1 2 3; do gauge $id led_partitions; done | paste -sd ' ')"

began=$(now_ms)
seq -f '{"partition":%g,"value":"x"}' 0 $((partitions - 1)) >"$dir/records"
post_each /v1/topics/TOPIC/records application/x-ndjson "@$dir/records"
echo "all written in $(since)"
sleep "$idle" # the groups hibernate, and store their indexes
used=$(cpu_ms)
sleep 5
echo "idle: $((($(cpu_ms) - used) / 5)) ms of CPU per second in each node; peak memory by node: $(memory)MiB"

for _ in $(seq "$busy"); do
    (while kill -0 $$ 2>/dev/null; do :; done &) # detached, because `cluster_stop` waits for all jobs
done
began=$(now_ms)
"$busbar" dev stop 2 --kill --dir "$dir/cluster" >"$dir/stop.out"
await lead_all 1 3
echo "node 2 killed: all led by the others after $(since)"

began=$(now_ms)
"$busbar" dev start 2 --dir "$dir/cluster" >"$dir/start.out"
await is_ready 2
echo "node 2 restarted: all its replicas in sync after $(since); peak memory of the others: $(memory)MiB"

began=$(now_ms)
cluster_stop
echo "all nodes stopped in $(since)"
began=$(now_ms)
cluster_start
await is_ready 1 2 3
await lead_all 1 2 3
echo "all nodes restarted: all led and in sync after $(since)"
