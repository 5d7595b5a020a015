#!/bin/sh
# busbar-bench against a fresh local three-node cluster, which is removed afterwards. `make bench` calls it.
#   benches/local.sh [--secure | --policy] [busbar-bench options]
# With --secure, all ports use TLS, and the load comes from a user whose ACL rules allow only topics named bench*.
# With --policy, a policy splits off 20 % of the records and sets a limit that is not reached. Add `--consumers 0`,
# because consumers would miss those records.
set -eu

bin="${CARGO_TARGET_DIR:-target}/release"
port=17600
secure="" policy=""
case "${1:-}" in
    --secure) secure=$1 && shift ;;
    --policy) policy=$1 && shift ;;
esac
unset BUSBAR_TOKEN BUSBAR_TLS_CA BUSBAR_TLS_CERT BUSBAR_TLS_KEY

dir=$(mktemp -d)
trap '"$bin/busbar" dev down --dir "$dir/cluster" >/dev/null 2>&1 || true; rm -rf "$dir"' EXIT
trap 'exit 1' INT TERM
"$bin/busbar" dev up --detach --owner $$ --dir "$dir/cluster" --base-port "$port" ${secure:+"$secure"} -o json >/dev/null

if [ -n "$secure" ]; then
    # shellcheck source=/dev/null
    . "$dir/cluster/admin.env"
    "$bin/busbar" acl allow bench --manage 'bench*' --publish 'bench*' --subscribe 'bench*' --monitor >/dev/null
    user=$("$bin/busbar" user create bench -o json)
    BUSBAR_TOKEN=$(echo "$user" | sed 's/.*"token":"\([^"]*\)".*/\1/')
fi
if [ -n "$policy" ]; then
    "$bin/busbar" topic create bench.split --partitions 1 --server "127.0.0.1:$port" >/dev/null
    "$bin/busbar" policy apply -f - --server "127.0.0.1:$port" >/dev/null <<'POLICY'
name: bench
topics: ["bench*"]
split: [{topic: bench.split, percent: 20}]
rate_limit: {publish_records_per_second: 100000000}
POLICY
fi
"$bin/busbar-bench" --server "127.0.0.1:$port" "$@"
