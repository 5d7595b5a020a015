#!/bin/sh
# train.sh BUSBAR: the loads from which the compiler learns what is hot. It optimises all other code for size, so each
# path that runs for every record belongs here.
set -eu

busbar=$1
bench="$CARGO_TARGET_DIR/release/busbar-bench"
port=17700
server="127.0.0.1:$port"
kafka="127.0.0.1:$((port + 32))"
api="http://127.0.0.1:$((port + 64))/v1"
unset BUSBAR_TOKEN BUSBAR_TLS_CA BUSBAR_TLS_CERT BUSBAR_TLS_KEY BUSBAR_CONTEXT
export BUSBAR_SERVER="$server" no_proxy=127.0.0.1

work=$(mktemp -d)
up() { LD_PRELOAD="$work/exit.so" "$busbar" dev up --detach --owner $$ --dir "$work/cluster" --base-port "$port" "$@"; }
down() { "$busbar" dev down --dir "$work/cluster"; }
native_load() { "$bench" --server "$server" --warmup 0 --duration 3 --drain 60 "$@"; }
kafka_load() { "$work/kload" -b "$kafka" -warmup 0s -d 3s "$@"; }
calls() { "$bench" calls "$@" --file "$work/lines"; }
# curl repeats a request for each number of a range in its URL.
http() { curl --no-progress-meter --fail --fail-early --parallel --parallel-immediate "$@"; }
trap 'down 2>/dev/null || true; rm -rf "$work"' EXIT
trap 'exit 1' INT TERM
exec >/dev/null

# A node ends with `_exit`, which would skip the handler that writes its counts.
echo 'void exit(int); void _exit(int code) { exit(code); }' | cc -shared -fPIC -o "$work/exit.so" -x c -
go build -C benches/compare/kload -buildvcs=false -o "$work/kload"
up --remote "file://$work/bucket"

kafka_load -readers 3
# These backlogs are long enough to leave the journal, so that they are spliced, and then read directly.
kafka_load -records 500000 -preread -readers 2 -evict "$work/cluster"
kafka_load -records 500000 -preread -readers 2 -evict "$work/cluster" -partitions 3
kafka_load -size 300 -lz4
kafka_load -size 300 -compact
kafka_load -size 300 -producers 8 -rate 2000
kafka_load -size 300 -partitions 3 -topics 100 -rate 3000 -d 8s
kafka_load -size 300 -partitions 3 -transaction 10

"$busbar" topic create uploaded --remote --upload-within 1s
native_load --topic uploaded --rate 20000
native_load --topic paced --rate 1000
native_load --topic small --size 100 --compression lz4
native_load --topic wide --partitions 2000 --producers 2 --even

"$busbar" topic create jobs
seq 200000 | "$busbar" pub jobs
"$busbar" sub jobs --group members --count 200000
"$bench" queue --server "$server" --topic jobs --workers 20 --work 1ms --warmup 0 --duration 2
"$busbar" sub jobs --group workers --queue --count 200000

seq 20000 | sed 's/.*/key-&:value-&/' >"$work/lines"
seq 1000 | sed 's/.*/{"key":"key-&","value":"value-&"}/' >"$work/json"
"$busbar" topic create events --partitions 3
"$busbar" pub events --file "$work/lines" --key-separator : --header region=eu --deliver-after 1s
"$busbar" pub events --file "$work/json" --input json
"$busbar" sub events --filter "region = 'eu'" --until end --output json
"$busbar" sub events --group scheduled --count 21000
"$busbar" sub events --group scheduled-workers --queue --count 21000
calls publish-once --topic events
calls transaction --topic events

"$busbar" topic create accounts --partitions 3 --key-index
"$busbar" topic create settings --key-index --cleanup compact
for topic in accounts settings; do
    calls publish-if --topic "$topic"
    calls get --topic "$topic"
    calls history --topic "$topic"
done
"$busbar" sub settings --current

http --data record "$api/topics/events/records#[1-20000]"
# A header can't have a range. Each `next` ends a request, so the first needs one before it.
for key in $(seq 5000); do
    printf '%s\n' next fail 'data = record' "header = \"Idempotency-Key: $key\"" "url = $api/topics/events/records"
done | http "$api/whoami" --config -
http --data-binary "@$work/json" --header 'Content-Type: application/x-ndjson' "$api/topics/events/records#[1-100]"
http "$api/topics/jobs/records"
http "$api/topics/jobs/batch?limit=100&from=[1-2000]"
http "$api/topics/accounts/keys/key-[1-5000]"
http --request PUT --data record --header 'If-None-Match: *' "$api/topics/accounts/keys/new-[1-5000]"

# Recovery, and reads of what is no longer in memory.
down
up
"$bench" read --server "$server" --topic wide
down

rm -r "$work/cluster"
up --secure
# shellcheck source=/dev/null
. "$work/cluster/admin.env"
certs="$work/cluster/certs"
kafka_load -readers 2 -tls-ca "$certs/ca.pem" -tls-cert "$certs/clients/admin.pem" -tls-key "$certs/clients/admin.key"
native_load --topic bulk
"$bench" read --server "$server" --topic bulk
native_load --topic paced --rate 1000
