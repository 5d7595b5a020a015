#!/bin/sh
# thinned.sh OLD NEW: the old client fills a compacted topic on a new node, which thins the batches. The old consumer,
# alone and in a group, must then read exactly the newest record of each key.
set -eu

old=$1
new=$2
dir=$(mktemp -d)
export BUSBAR_SERVER=127.0.0.1:27840

"$new" serve --node.data_dir "$dir/node" --listen.address "$BUSBAR_SERVER" --listen.peer_address 127.0.0.1:27841 \
    --log.journal_file_bytes 16MiB --retention.erase_within_ms 2000 --compaction.check_interval_ms 200 \
    >"$dir/out" 2>"$dir/log" &
node=$!
trap 'kill "$node" 2>/dev/null; wait; rm -rf "$dir"' EXIT

eventually() {
    for _ in $(seq 150); do
        "$@" >"$dir/said" 2>&1 && return
        sleep 0.2
    done
    echo "thinned batches: $* keeps failing: $(cat "$dir/said")" >&2
    exit 1
}

# Each key's last batch has many records, so removing whole batches would not give this.
reads_newest() {
    [ "$(timeout 30 "$old" sub t --count 3 "$@" | tr '\n' ' ')" = "a-160 b-160 c-160 " ]
}

eventually grep -q '^ready' "$dir/out"
eventually "$old" topic create t --replicas 1 --cleanup compact
for key in a b c; do
    seq -f "$key-%g" 160 | "$old" pub t --key $key --compression lz4
done
eventually reads_newest
reads_newest --group g
