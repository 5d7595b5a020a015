# shellcheck shell=sh
# Sourced by the scripts that write a fixture with one node that enforces rights and has a bucket. The script sets
# `level` and `port` first, and has the program as its first argument. It then runs in a temporary directory.

busbar=$(realpath "$1")
here=$(cd "$(dirname "$0")" && pwd)
dir=$(mktemp -d)
node=
member=
trap 'kill $node $member 2>/dev/null || true; wait; rm -rf "$dir"' EXIT
cd "$dir"
# The catalog stores the URL of a restore, which must not name a directory of this machine.
buckets=file:///proc/self/cwd

# Only a cluster that enforces rights records owners of producer names, manual companions and roles.
"$busbar" cert init >/dev/null
"$busbar" cert node node --host 127.0.0.1 >/dev/null
export BUSBAR_SERVER="127.0.0.1:$port" BUSBAR_TLS_CA=certs/ca.pem

admin() { "$busbar" "$@" --tls-cert certs/clients/admin.pem --tls-key certs/clients/admin.key; }

# start BUCKET FLAG..
start() {
    bucket=$1
    shift
    mkdir -p "$bucket"
    : >out
    certs=certs/nodes/node
    "$busbar" serve --node.id 1 --node.data_dir node-1 --cluster.name released --listen.address "$BUSBAR_SERVER" \
        --listen.peer_address "127.0.0.1:$((port + 100))" --listen.kafka_address "127.0.0.1:$((port + 200))" \
        --groups.shards 1 --log.journal_file_bytes 16MiB --log.journal_files_max 4 \
        --retention.check_interval_ms 100 --remote.url "$buckets/$bucket" \
        --security.mode enforced --security.admins admin \
        --tls.cert_file $certs/server.pem --tls.key_file $certs/server.key --tls.client_ca_file certs/ca.pem \
        --tls.peer_cert_file $certs/peer.pem --tls.peer_key_file $certs/peer.key --tls.peer_ca_file certs/peer-ca.pem \
        "$@" >out 2>log &
    node=$!
    until grep -q '^ready' out; do
        kill -0 "$node" || { cat log >&2 && exit 1; }
        sleep 0.2
    done
    until admin cluster status -o json | grep -q "\"feature_level\": *$level"; do sleep 0.2; done
}

# stop SIGNAL
stop() {
    admin cluster upload
    kill "-$1" "$node"
    wait "$node" || [ "$1" = KILL ]
}

# pack DIRECTORY..
pack() {
    tar --exclude 'LOG*' --owner 0 --group 0 -cJf "$here/level-$level.tar.xz" "$@"
}
