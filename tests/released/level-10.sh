#!/bin/sh
# level-10.sh BUSBAR: writes level-10.tar.xz, the data directory of one node that was killed. The queue `resize` reads
# `jobs`, whose records are named after their states. The dead letter waits for the topic `failed`. The state is in a
# checkpoint, and commits in the journal append to it. Needs curl and jq.
# Don't run it again: the fixture stands for what the first version with feature level 10 wrote.
set -eu

busbar=$1
here=$(cd "$(dirname "$0")" && pwd)
dir=$(mktemp -d)
export BUSBAR_SERVER=127.0.0.1:27620
api=http://127.0.0.1:27920/v1/groups/resize
trap 'kill "$node" 2>/dev/null || true; wait; rm -rf "$dir"' EXIT

start() {
    : >"$dir/out"
    "$busbar" serve --node.id 1 --node.data_dir "$dir/node-1" --cluster.name released --listen.address "$BUSBAR_SERVER" \
        --listen.peer_address 127.0.0.1:27720 --listen.kafka_address 127.0.0.1:27820 --listen.http_address 127.0.0.1:27920 \
        --log.journal_file_bytes 16MiB --log.journal_files_max 4 --groups.shards 1 >"$dir/out" 2>"$dir/log" &
    node=$!
    until grep -q '^ready' "$dir/out"; do
        kill -0 "$node"
        sleep 0.2
    done
}

pull() { curl -sf "$api/pull" -d '{"topics": ["jobs"], "queue": true, "max": 1}' | jq -e '.deliveries[0].receipt'; }
settle() { curl -sf "$api/$1" -d "{\"receipts\": [$(pull)]${2:-}}"; }

start
"$busbar" topic create jobs --replicas 1
"$busbar" pub jobs rejected nacked acked leased new
"$busbar" group set resize --dead-letter failed --lease 2s
settle reject
settle nack ', "delay_ms": 60000'
kill "$node"
wait "$node"

start
settle ack
pull
kill -9 "$node"
wait "$node" || true
tar -C "$dir" --exclude 'LOG*' --owner 0 --group 0 -cJf "$here/level-10.tar.xz" node-1
