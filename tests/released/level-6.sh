#!/bin/sh
# level-6.sh BUSBAR: writes level-6.tar.xz, the data directory of one node with committed, aborted and open transactions.
# Don't run it again: the fixture stands for what the first version with feature level 6 wrote.
set -eu

busbar=$1
here=$(cd "$(dirname "$0")" && pwd)
dir=$(mktemp -d)
kafka=127.0.0.1:27813
export BUSBAR_SERVER=127.0.0.1:27613
trap 'kill "$node" 2>/dev/null || true; wait; rm -rf "$dir"' EXIT

start() {
    : >"$dir/out"
    "$busbar" serve --node.id 1 --node.data_dir "$dir/node-1" --cluster.name released --listen.address "$BUSBAR_SERVER" \
        --listen.peer_address 127.0.0.1:27713 --listen.kafka_address $kafka --log.journal_file_bytes 16MiB \
        --log.journal_files_max 4 --retention.erase_within_ms "$1" >"$dir/out" 2>"$dir/log" &
    node=$!
    until grep -q '^ready' "$dir/out"; do
        kill -0 "$node"
        sleep 0.2
    done
}

# leave_open NAME: commits offset 2 for the group NAME in one transaction, and leaves the next open, with offset 3.
leave_open() {
    busbar-python - $kafka "$1" <<'END'
import sys
from confluent_kafka import Consumer, Producer, TopicPartition

server, name = sys.argv[1:]
group = Consumer({"bootstrap.servers": server, "group.id": name}).consumer_group_metadata()
producer = Producer({"bootstrap.servers": server, "transactional.id": name, "transaction.timeout.ms": 900000})
producer.init_transactions(60)
producer.begin_transaction()
producer.send_offsets_to_transaction([TopicPartition("own", 0, 2)], group, 60)
producer.commit_transaction(60)
producer.begin_transaction()
producer.send_offsets_to_transaction([TopicPartition("own", 0, 3)], group, 60)
for topic in ["own", "shared", "table"]:
    producer.produce(topic, "open", key="kept-1", partition=0)
assert producer.flush(60) == 0
END
}

start 4000
"$busbar" topic create own --partitions 1 --replicas 1
"$busbar" topic create shared --partitions 2 --raft-groups 1 --replicas 1
"$busbar" topic create table --partitions 2 --raft-groups 1 --replicas 1 --cleanup compact
busbar-python -B "$here/../python/aborted_transactions.py" $kafka own shared table
leave_open checkpointed
while kcat -b $kafka -C -t table -eq -X isolation.level=read_uncommitted | grep -q aborted; do sleep 1; done
kill "$node"
wait "$node"

# The rest is only in the journal.
start 3600000
leave_open replayed
for topic in own shared table; do echo kept-6 | "$busbar" pub $topic --atomic --partition 0 --key kept-6; done
kill -9 "$node"
wait "$node" || true
tar -C "$dir" --owner 0 --group 0 -cJf "$here/level-6.tar.xz" node-1
