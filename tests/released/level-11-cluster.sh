#!/bin/sh
# level-11-cluster.sh BUSBAR: writes level-11-cluster.tar.xz, the data directories of three nodes that were killed, and
# the bucket `source`. The checkpoints and the journals each have these topics, with one record:
#   -grown       went from one replica to three
#   -reassigned  has two partitions in one Raft group, which Kafka's tool moved to nodes 2 and 3
#   -healed      had a replica on a node that died
#   -restored    came from `source`, while that lacked the groups' offsets
# Needs jq and Kafka's `kafka-run-class.sh` on the PATH.
# Don't run it again: the fixture stands for what the first version with feature level 11 wrote.
set -eu

busbar=$1
here=$(cd "$(dirname "$0")" && pwd)
dir=$(mktemp -d)
export BUSBAR_SERVER=127.0.0.1:27601
initial=1=127.0.0.1:27601/127.0.0.1:27701,2=127.0.0.1:27602/127.0.0.1:27702,3=127.0.0.1:27603/127.0.0.1:27703
trap 'cat "$dir"/pid-* 2>/dev/null | xargs -r kill -9; wait; rm -rf "$dir"' EXIT

# start ID FLAG..
start() {
    id=$1
    shift
    : >"$dir/out"
    "$busbar" serve --node.data_dir "$dir/node-$id" --cluster.name released --listen.address "127.0.0.1:2760$id" \
        --listen.peer_address "127.0.0.1:2770$id" --listen.kafka_address "127.0.0.1:2780$id" --groups.shards 1 \
        --log.journal_file_bytes 16MiB --log.journal_files_max 4 "$@" >"$dir/out" 2>"$dir/log-$id" &
    echo $! >"$dir/pid-$id"
    until grep -q '^ready' "$dir/out"; do
        kill -0 $!
        sleep 0.2
    done
}

# stop SIGNAL ID..
stop() {
    signal=$1
    shift
    for id; do
        kill "-$signal" "$(cat "$dir/pid-$id")"
    done
    for id; do
        wait "$(cat "$dir/pid-$id")" || true
        rm "$dir/pid-$id"
    done
}

# wait_for TOPIC CONDITION: until jq finds the condition true of each partition's replicas.
wait_for() {
    until "$busbar" topic describe "$1" -o json | jq -e "all(.partitions[].replicas | sort; $2)"; do sleep 1; done
}

# create TOPIC FLAG..
create() {
    "$busbar" topic create "$@"
    "$busbar" pub "$1" "$1"
}

# fill PREFIX ID: the id is that of the node that joins and dies.
fill() {
    for node in 1 2 3; do
        start "$node" --node.id "$node" --cluster.initial_nodes $initial --cluster.heal_after_ms 5000
    done
    sleep 10

    create "$1-grown" --replicas 1
    echo "{topics: {$1-grown: {partitions: 1, replicas: 3}}}" | "$busbar" apply -f -
    wait_for "$1-grown" '. == [1, 2, 3]'

    create "$1-reassigned" --replicas 1 --partitions 2 --raft-groups 1
    jq -n "{version: 1, partitions: [{topic: \"$1-reassigned\", partition: (0, 1), replicas: [2, 3]}]}" >"$dir/plan"
    kafka-run-class.sh org.apache.kafka.tools.reassign.ReassignPartitionsCommand --bootstrap-server 127.0.0.1:27801 \
        --execute --reassignment-json-file "$dir/plan"
    wait_for "$1-reassigned" '. == [2, 3]'

    "$busbar" restore "file://$dir/source" --topic "$1-restored" || [ $? = 1 ]

    start "$2" --cluster.join 127.0.0.1:27701
    create "$1-healed"
    "$busbar" cluster move "$1-healed/0" --to "1,2,$2" --wait
    stop KILL "$2"
    wait_for "$1-healed" '. == [1, 2, 3]'
    "$busbar" cluster status
}

mkdir "$dir/source"
start 1 --remote.url "file://$dir/source" --remote.upload_within_ms 200
for prefix in checkpoint journal; do
    create "$prefix-restored" --replicas 1 --remote
    "$busbar" sub "$prefix-restored" --group "$prefix" --count 1
done
sleep 5
stop TERM 1
rm -r "$dir/node-1"
offsets=$(echo "$dir"/source/*/groups/0)
mv "$offsets" "$dir/offsets"

fill checkpoint 4
stop TERM 1 2 3
fill journal 5
stop KILL 1 2 3

# With a whole source, only the catalog knows what the restores lacked.
mv "$dir/offsets" "$offsets"
tar -C "$dir" --exclude 'LOG*' --owner 0 --group 0 -cJf "$here/level-11-cluster.tar.xz" node-1 node-2 node-3 source
