#!/bin/sh
# level-11.sh BUSBAR: writes level-11.tar.xz, the data directory of one node that was killed. The checkpoints and the
# journal each have a pinned topic, a long transactional id, a transaction's offsets, a long list of throttled replicas,
# and a Kafka group with members of both protocols. New topics have a default retention. Needs kcat and `busbar-python`.
# Don't run it again: the fixture stands for what the first version with feature level 11 wrote.
set -eu

busbar=$1
here=$(cd "$(dirname "$0")" && pwd)
dir=$(mktemp -d)
export BUSBAR_SERVER=127.0.0.1:27631
kafka=127.0.0.1:27831
trap 'kill "$node" 2>/dev/null || true; rm -rf "$dir"' EXIT

start() {
    : >"$dir/out"
    "$busbar" serve --node.id 1 --node.data_dir "$dir/node-1" --cluster.name released --listen.address "$BUSBAR_SERVER" \
        --listen.peer_address 127.0.0.1:27731 --listen.kafka_address $kafka \
        --log.journal_file_bytes 16MiB --log.journal_files_max 4 --groups.shards 1 >"$dir/out" 2>"$dir/log" &
    node=$!
    until grep -q '^ready' "$dir/out"; do
        kill -0 "$node"
        sleep 0.2
    done
}

# A member leaves when its input ends.
member() {
    while [ -d "$dir" ]; do sleep 1; done | busbar-python "$here/../python/kafka_member.py" $kafka "$1" "$1" "group.protocol=$2" &
    sleep 12
}

fill() {
    echo "{defaults: {retention: 36500d}, topics: {$1: {partitions: 2}}}" | "$busbar" apply -f -
    "$busbar" cluster move "$1/0" --to 1
    echo "$1" | kcat -P -b $kafka -t "$1" -p 0 -X "transactional.id=$1$(printf %01100d 0)"
    busbar-python "$here/../python/level_11.py" $kafka "$1"
    member "$1" classic
    member "$1" consumer
    member "$1" classic
    "$busbar" group describe "$1"
}

start
fill checkpoint
kill "$node"
wait "$node"

start
fill journal
"$busbar" topic create unpinned --replicas 1
"$busbar" cluster move unpinned/0 --to 1
"$busbar" cluster unpin unpinned
kill -9 "$node"
wait "$node" || true
tar -C "$dir" --exclude 'LOG*' --owner 0 --group 0 -cJf "$here/level-11.tar.xz" node-1
