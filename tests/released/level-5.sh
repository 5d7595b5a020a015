#!/bin/sh
# level-5.sh BUSBAR: writes level-5.tar.xz, the data directory of one node at feature level 5, and level-5.txt, commands
# with the SHA-256 of what they printed. Don't run it again: the fixture stands for what the first such version wrote.
set -eu

busbar=$1
here=$(cd "$(dirname "$0")" && pwd)
dir=$(mktemp -d)
tools=$(busbar-python -B "$here/../kafka/install.py" apache-kafka)/bin
kafka=127.0.0.1:27812
export BUSBAR_SERVER=127.0.0.1:27612

"$busbar" serve --node.id 1 --node.data_dir "$dir/node-1" --cluster.name released --listen.address "$BUSBAR_SERVER" \
    --listen.peer_address 127.0.0.1:27712 --listen.kafka_address $kafka --log.journal_file_bytes 16MiB \
    --log.journal_files_max 4 --retention.erase_within_ms 10000 >"$dir/out" 2>"$dir/log" &
node=$!
trap 'kill "$node" 2>/dev/null || true; wait; rm -rf "$dir"' EXIT

eventually() {
    for _ in $(seq 120); do
        "$@" && return
        sleep 1
    done
    echo "$* keeps failing" >&2
    exit 1
}
configure() { "$tools/kafka-configs.sh" --bootstrap-server $kafka --alter "$@"; }
is_compacted() { [ "$("$busbar" sub table --until end -o json | wc -l)" -eq 51 ]; }

# A compacted topic with shared Raft groups, which has grown. One partition ends with a tombstone that stays.
eventually "$busbar" topic create table --partitions 4 --raft-groups 2 --replicas 1 --cleanup compact
"$busbar" topic config table --set busbar.keep.last.record=true --set delete.retention.ms=1000
for value in old new; do seq -f "key-%g:$value" 50 | kcat -b $kafka -P -t table -K :; done
"$busbar" topic set table --partitions 5
printf 'gone:old\ngone:\n' | kcat -b $kafka -P -t table -K : -Z -p 4

"$busbar" topic create __stamped --replicas 1
"$busbar" topic config __stamped --set message.timestamp.type=LogAppendTime --set max.message.bytes=10000000 \
    --set busbar.retention.by=record_time --set message.timestamp.after.max.ms=3600000
head -c 9000000 /dev/zero | tr '\0' x | kcat -b $kafka -P -t __stamped -X message.max.bytes=10000000

"$tools/kafka-acls.sh" --bootstrap-server $kafka --add --deny-principal User:CN=shop,O=Acme --operation Write --topic table
configure --user shop --add-config 'SCRAM-SHA-512=[iterations=8192,password=pencil]'
configure --user shop --add-config producer_byte_rate=1048576
eventually is_compacted
# This one is only in the journal.
echo small | kcat -b $kafka -P -t __stamped -X enable.idempotence=true

{
    seq -f 'sub table --until end -o json --partition %g' 0 4
    printf '%s -o json\n' 'sub __stamped --until end' 'topic config table' 'topic config __stamped' 'acl list'
} | while read -r command; do
    # shellcheck disable=SC2086
    "$busbar" $command >"$dir/said"
    echo "$(sha256sum <"$dir/said" | cut -c -64) $command"
done >"$here/level-5.txt"
kill "$node"
wait "$node"
tar -C "$dir" --owner 0 --group 0 -cJf "$here/level-5.tar.xz" node-1
