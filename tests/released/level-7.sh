#!/bin/sh
# level-7.sh BUSBAR: writes level-7.tar.xz, the data directory of one node with two queues, and their receipts. Each queue
# has key order, and records that are done, leased, behind the leased one, and given up without a topic to go to.
# Don't run it again: the fixture stands for what the first version with feature level 7 wrote.
set -eu

busbar=$1
here=$(cd "$(dirname "$0")" && pwd)
dir=$(mktemp -d)
http=127.0.0.1:27914
export BUSBAR_SERVER=127.0.0.1:27614
trap 'kill "$node" 2>/dev/null || true; wait; rm -rf "$dir"' EXIT

start() {
    : >"$dir/out"
    "$busbar" serve --node.id 1 --node.data_dir "$dir/node-1" --cluster.name released --listen.address "$BUSBAR_SERVER" \
        --listen.peer_address 127.0.0.1:27714 --listen.http_address $http --log.journal_file_bytes 16MiB \
        --log.journal_files_max 4 >"$dir/out" 2>"$dir/log" &
    node=$!
    until grep -q '^ready' "$dir/out"; do
        kill -0 "$node"
        sleep 0.2
    done
}

post() { curl -sf "$http/v1/groups/$1/$2" -d "$3"; }

pull() {
    post "$1" pull '{"topics": ["jobs"], "queue": true, "max": 1}' | sed 's/.*"receipt":"\([^"]*\)".*/\1/'
}

work() {
    "$busbar" group set "$1" --key-order true --lease 30days --dead-letter "$1.dead"
    post "$1" ack "{\"receipts\": [\"$(pull "$1")\"]}"
    pull "$1" | cut -d . -f 2- >"$dir/$1.receipt" # without the gateway's prefix
    post "$1" reject "{\"receipts\": [\"$(pull "$1")\"], \"reason\": \"unreadable\"}"
}

start
"$busbar" topic create jobs --partitions 1 --replicas 1
printf 'a:done\nb:leased\nb:behind\nc:bad\n' | "$busbar" pub jobs --key-separator :
work checkpointed
kill "$node"
wait "$node"

# The rest is only in the journal.
start
work replayed
kill -9 "$node"
wait "$node" || true
tar -C "$dir" --owner 0 --group 0 -cJf "$here/level-7.tar.xz" node-1 checkpointed.receipt replayed.receipt
