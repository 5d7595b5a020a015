#!/bin/sh
# level-9.sh BUSBAR: writes level-9.tar.xz, the data directory of one node and its bucket. The node was started from an
# old disk, and has taken the bucket over. The topic `events` has kept-1 to kept-3, of which the last is only on the
# node; lost-1 is set aside. The group `billing` is past kept-2. The deleted topic `gone` has gone-1.
# Don't run it again: the fixture stands for what the first version with feature level 9 wrote.
set -eu

busbar=$1
here=$(cd "$(dirname "$0")" && pwd)
dir=$(mktemp -d)
export BUSBAR_SERVER=127.0.0.1:27619
trap 'kill "$node" 2>/dev/null || true; wait; rm -rf "$dir"' EXIT

start() {
    : >"$dir/out"
    "$busbar" serve --node.id 1 --node.data_dir "$dir/node-1" --cluster.name released --listen.address "$BUSBAR_SERVER" \
        --listen.peer_address 127.0.0.1:27719 --listen.kafka_address 127.0.0.1:27819 --log.journal_file_bytes 16MiB \
        --log.journal_files_max 4 --groups.shards 1 --retention.check_interval_ms 100 --remote.url "file://$dir/bucket" \
        --remote.upload_within_ms "$1" >"$dir/out" 2>"$dir/log" &
    node=$!
    until grep -q '^ready' "$dir/out"; do
        kill -0 "$node"
        sleep 0.2
    done
}

stop() {
    sleep 3
    kill "$node"
    wait "$node"
}

mkdir "$dir/bucket"
start 200
"$busbar" topic create events --replicas 1 --remote --local-retention 1ms
"$busbar" topic create gone --replicas 1 --remote
"$busbar" pub events kept-1
"$busbar" pub gone gone-1
stop
cp -a "$dir/node-1" "$dir/old"

start 200
"$busbar" pub events lost-1
stop
rm -r "$dir/node-1"
mv "$dir/old" "$dir/node-1"

start 200
while "$busbar" cluster take-over-bucket; do sleep 0.2; done
"$busbar" cluster take-over-bucket --yes
"$busbar" pub events kept-2
"$busbar" sub events --group billing --count 2
sleep 3
"$busbar" topic delete gone
stop

# The rest is only in the journal.
start 3600000
sleep 1
"$busbar" pub events kept-3
kill -9 "$node"
wait "$node" || true
tar -C "$dir" --exclude 'LOG*' --owner 0 --group 0 -cJf "$here/level-9.tar.xz" node-1 bucket
