#!/bin/sh
# with-cluster.sh BUSBAR COMMAND..: starts three nodes of that binary and runs the command, with the address of one
# node as its last argument.
set -eu

busbar=$1
shift
port=27800
out=$(mktemp)
"$busbar" dev up -n 3 --ephemeral --base-port "$port" >"$out" &
up=$!
trap 'kill "$up" 2>/dev/null; wait "$up" || true; rm -f "$out"' EXIT

until grep -q '^ready$' "$out"; do
    kill -0 "$up" 2>/dev/null || exit 1
    sleep 0.2
done
"$@" "127.0.0.1:$port"
