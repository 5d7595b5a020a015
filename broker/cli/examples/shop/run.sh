#!/bin/sh
# A shop with services in Rust, Python and Node.js, on which one policy acts. `make shop` runs it.
# Usage: run.sh BUSBAR STOCK_SERVICE. PYTHON and NODE name the interpreters, and BASE_PORT the broker's first port.
set -eu
busbar=$1 stock=$2 python=${PYTHON:-python3} node=${NODE:-node} port=${BASE_PORT:-17400}
for program in "$busbar" "$stock" "$python" "$node"; do
    command -v "$program" >/dev/null || { echo "the shop needs $program" >&2; exit 1; }
done
here=$(dirname "$0") dir=$(mktemp -d) pids=
unset BUSBAR_TOKEN BUSBAR_TLS_CA BUSBAR_TLS_CERT BUSBAR_TLS_KEY BUSBAR_LOG
export BUSBAR_SERVER="127.0.0.1:$port"

finish() {
    for pid in $pids; do kill "$pid" 2>/dev/null || true; done
    wait
    "$busbar" dev down --dir "$dir/cluster" >/dev/null 2>&1 || true
    rm -rf "$dir"
}
trap finish EXIT
trap 'exit 1' INT TERM HUP

# start SERVICE COMMAND...
start() {
    name=$1
    shift
    "$@" >>"$dir/$name.out" 2>>"$dir/$name.log" &
    pids="$! $pids"
}

# await FILE PATTERN: waits up to a minute for such a line.
await() {
    for _ in $(seq 600); do
        if grep -qs "$2" "$dir/$1"; then return; fi
        sleep 0.1
    done
    echo "no '$2' in $1" >&2
    tail "$dir"/*.log >&2
    exit 1
}

await_all() {
    for service in stock billing shipping; do await "$service.$1" "$2"; done
}

# order ID LAST_WORD: publishes an order, and shows what each service has printed about it.
order() {
    "$busbar" pub orders --key alice "{\"id\": $1}" >>"$dir/pub.log" 2>&1
    await_all out "order $1 .*${2:-}"
    grep -h "order $1 " "$dir"/*.out
}

echo "Starting a broker and three services. Those in Python and Node.js are plain HTTP servers behind busbar push."
"$busbar" dev up -n 1 --dir "$dir/cluster" --base-port "$port" --detach --owner $$ >/dev/null
"$busbar" topic create orders --replicas 1 >/dev/null
start stock "$stock" "$BUSBAR_SERVER"
start billing "$python" "$here/billing.py"
start shipping "$node" "$here/shipping.mjs"
for service in billing shipping; do
    await "$service.log" '^http://'
    start "$service" "$busbar" push orders --group "$service" --to "$(grep '^http://' "$dir/$service.log")"
done
order 1

printf '\nOne policy makes every order arrive late and twice. No service is changed or restarted.\n'
sed 's/^/    /' "$here/drill.yaml"
"$busbar" policy apply -f "$here/drill.yaml" >/dev/null
await_all log 'injected faults'
order 2 duplicate

printf '\nDeleting the policy ends the drill.\n'
"$busbar" policy delete drill >/dev/null
await_all log 'no policy applies'
order 3

if [ -t 0 ]; then
    printf '\nThe console is at http://127.0.0.1:%s/. Press Enter to stop the shop.\n' $((port + 64))
    read -r _
fi
