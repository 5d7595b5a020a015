#!/bin/sh
# level-8.sh BUSBAR: writes level-8.tar.xz, the data directory of one node and its bucket. The topics have own Raft groups,
# a shared one, and compaction. Their records kept-1 to kept-6 lie between aborted ones, and are only in the bucket unless
# the topic is compacted; kept-7 is only on the node. The bucket also has a user, and a group's offsets.
# Don't run it again: the fixture stands for what the first version with feature level 8 wrote.
set -eu

busbar=$1
here=$(cd "$(dirname "$0")" && pwd)
dir=$(mktemp -d)
kafka=127.0.0.1:27815
topics="own shared table"
export BUSBAR_SERVER=127.0.0.1:27615
trap 'kill "$node" 2>/dev/null || true; wait; rm -rf "$dir"' EXIT

start() {
    : >"$dir/out"
    "$busbar" serve --node.id 1 --node.data_dir "$dir/node-1" --cluster.name released --listen.address "$BUSBAR_SERVER" \
        --listen.peer_address 127.0.0.1:27715 --listen.kafka_address $kafka --log.journal_file_bytes 16MiB \
        --log.journal_files_max 4 --groups.shards 1 --retention.check_interval_ms 100 --remote.url "file://$dir/bucket" \
        --remote.upload_within_ms "$1" >"$dir/out" 2>"$dir/log" &
    node=$!
    until grep -q '^ready' "$dir/out"; do
        kill -0 "$node"
        sleep 0.2
    done
}

mkdir "$dir/bucket"
start 200
"$busbar" topic create own --partitions 2 --raft-groups 2 --replicas 1 --remote --local-retention 1ms
"$busbar" topic create shared --partitions 2 --raft-groups 1 --replicas 1 --remote --local-retention 1ms
"$busbar" topic create table --partitions 2 --raft-groups 1 --replicas 1 --remote --cleanup compact
"$busbar" user create shop >/dev/null
# shellcheck disable=SC2086
busbar-python -B "$here/../python/aborted_transactions.py" $kafka $topics
"$busbar" sub own --group billing --count 2
for topic in $topics; do "$busbar" pub "$topic" --partition 1 --key kept-6 kept-6; done
sleep 5
for topic in $topics; do "$busbar" topic describe "$topic"; done
kill "$node"
wait "$node"

# The rest is only in the journal.
start 3600000
for topic in $topics; do "$busbar" pub "$topic" --partition 1 --key kept-7 kept-7; done
kill -9 "$node"
wait "$node" || true
tar -C "$dir" --exclude 'LOG*' --owner 0 --group 0 -cJf "$here/level-8.tar.xz" node-1 bucket
