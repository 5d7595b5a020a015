#!/bin/sh
# format-2.sh BUSBAR: writes format-2.tar.xz, the data directory of one node whose partitions share Raft groups. It has
# removed sections, a stored section index, checkpoints and a named producer. Don't run it again: the fixture stands
# for what the first version with this format wrote.
set -eu

busbar=$1
here=$(cd "$(dirname "$0")" && pwd)
dir=$(mktemp -d)
export BUSBAR_SERVER=127.0.0.1:27611

"$busbar" serve --node.id 1 --node.data_dir "$dir/node-1" --cluster.name released --listen.address "$BUSBAR_SERVER" \
    --listen.peer_address 127.0.0.1:27711 --log.journal_file_bytes 16MiB --log.journal_files_max 4 \
    --log.segment_bytes 1MiB --retention.check_interval_ms 200 >"$dir/out" 2>"$dir/log" &
node=$!
trap 'kill "$node" 2>/dev/null || true; wait; rm -rf "$dir"' EXIT

logged() {
    for _ in $(seq 300); do
        grep -q "$1" "$dir/out" "$dir/log" && return
        sleep 0.2
    done
    echo "the node does not log '$1'" >&2
    exit 1
}

logged '^ready'
"$busbar" topic create events --partitions 5 --raft-groups 2 --replicas 1 --retention-bytes 1MiB
for partition in 1 2 3; do
    seq -f "$partition-%g" 0 99 | "$busbar" pub events --partition $partition --producer-name relay
done
# Partition 2 keeps the log from being purged, so the deleted records of partition 0 are removed from its segments.
seq -f "0-%g $(printf '%016000d' 0)" 0 4999 | "$busbar" pub events --partition 0
logged 'reclaimed the space'
kill "$node"
wait "$node"
tar -C "$dir" --owner 0 --group 0 -cJf "$here/format-2.tar.xz" node-1
