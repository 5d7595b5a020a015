#!/bin/sh
# aborted.sh OLD NEW: a Kafka client commits and aborts transactions on a new node, in both layouts of a log. The old
# consumer, alone and in a group, must then read exactly the committed records.
set -eu

old=$1
new=$2
dir=$(mktemp -d)
kafka=127.0.0.1:27844
export BUSBAR_SERVER=127.0.0.1:27842

"$new" serve --node.data_dir "$dir/node" --listen.address "$BUSBAR_SERVER" --listen.peer_address 127.0.0.1:27843 \
    --listen.kafka_address $kafka --log.journal_file_bytes 16MiB >"$dir/out" 2>"$dir/log" &
node=$!
trap 'kill "$node" 2>/dev/null; wait; rm -rf "$dir"' EXIT

# reads FIRST LAST ARGUMENT..
reads() {
    wanted=$(seq -f kept-%g "$1" "$2")
    shift 2
    found=$(timeout 60 "$old" sub "$@") && [ "$found" = "$wanted" ] && return
    echo "aborted transactions: sub $* has failed, or printed other records: $found" >&2
    exit 1
}

until grep -q '^ready' "$dir/out"; do
    kill -0 "$node"
    sleep 0.2
done
"$new" topic create own --partitions 1 --replicas 1
"$new" topic create shared --partitions 2 --raft-groups 1 --replicas 1
busbar-python -B "$(dirname "$0")/../python/aborted_transactions.py" $kafka own shared
for topic in own shared; do
    if "$old" sub --help | grep -q -e --until; then reads 1 5 $topic --until end; fi
    reads 1 5 $topic --count 5 --group $topic
    echo kept-6 | "$new" pub $topic --partition 0
    reads 1 6 $topic --count 6
    reads 6 6 $topic --count 1 --group $topic
done
