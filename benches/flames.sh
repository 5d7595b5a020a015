#!/bin/sh
# Records flame graphs of a leader, a follower and the client (producer and consumer) at full load on a new local
# cluster of three nodes. Writes flames-{leader,follower,client}.svg and prints the most expensive functions of each.
#   benches/flames.sh [--out DIR] [--seconds N] [busbar-bench options]
# Needs busbar and busbar-bench in the target directory, perf, and inferno (cargo install inferno).
set -eu

out=.
seconds=4
while [ $# -gt 0 ]; do
    case $1 in
        --out) out=$2; shift 2 ;;
        --seconds) seconds=$2; shift 2 ;;
        --help) sed -n '2,5s/^# //p' "$0"; exit 0 ;;
        *) break ;;
    esac
done
bin="${CARGO_TARGET_DIR:-target}/release"
busbar="${BUSBAR:-$bin/busbar}"
bench="${BUSBAR_BENCH:-$bin/busbar-bench}"
port=${BASE_PORT:-17700}
server=127.0.0.1:$port
dir=$(mktemp -d)
load=""
finish() {
    [ -z "$load" ] || kill "$load" 2>/dev/null || true
    "$busbar" dev down --dir "$dir/cluster" >/dev/null 2>&1 || true
    rm -rf "$dir"
}
trap finish EXIT
trap 'exit 1' INT TERM
# The process id of a node.
node() { sed -n "s/^$1 .* \([0-9][0-9]*\) *\/.*$/\1/p" "$dir/up.out"; }
for tool in perf inferno-collapse-perf inferno-flamegraph; do
    command -v "$tool" >/dev/null || { echo "flames: no $tool on PATH" >&2; exit 2; }
done

"$busbar" dev up --detach --owner $$ --dir "$dir/cluster" --base-port "$port" >"$dir/up.out"
"$busbar" topic create flames --partitions 1 --replicas 3 --server "$server" >"$dir/create.out"
"$bench" --server "$server" --topic flames --partitions 1 --replicas 3 --warmup 1s --duration "$((seconds + 14))s" \
    "$@" >"$dir/load.out" 2>&1 &
load=$!
sleep 3 # wait for full speed; the load runs longer than needed because perf may write slowly
leader=$("$busbar" topic describe flames --server "$server" -o json | sed 's/.*"leader":\([0-9]*\).*/\1/')

# Use DWARF unwinding, because frame pointers are not compiled in. Record one at a time, because perf needs a core.
for who in leader follower client; do
    case $who in
        leader) pid=$(node "$leader") ;;
        follower) pid=$(node $((leader % 3 + 1))) ;;
        client) pid=$load ;;
    esac
    perf record -q -F 199 --call-graph dwarf,8192 -p "$pid" -o "$dir/$who.data" -- sleep "$(awk "BEGIN {print $seconds / 3}")" \
        2>"$dir/perf.err" || { cat "$dir/perf.err" >&2; exit 1; }
done
wait "$load" || { cat "$dir/load.out" >&2; exit 1; }
load=""
grep -E '^publish|^ack |^checks' "$dir/load.out"

mkdir -p "$out"
for who in leader follower client; do
    # Strip the hashes from function names, and omit frames that are too narrow to see.
    perf script --no-inline -i "$dir/$who.data" 2>"$dir/perf.err" | inferno-collapse-perf 2>>"$dir/perf.err" |
        sed -E 's/::h[0-9a-f]{16}//g' >"$dir/$who.folded"
    inferno-flamegraph --title "Busbar, $who" --subtitle "$(sed -n 's/^publish *//p' "$dir/load.out" | head -n 1)" \
        --minwidth 0.5 --deterministic <"$dir/$who.folded" |
        sed '/^ *\/\/ /d' >"$out/flames-$who.svg" # without the comments in the viewer's script
    echo "== $who: functions by self time"
    awk '{
        count = $NF
        sub(/ [0-9]+$/, "")
        n = split($0, frames, ";")
        own[frames[n]] += count
        all += count
    } END { for (name in own) printf "%5.1f %% %s\n", 100 * own[name] / all, substr(name, 1, 110) }' "$dir/$who.folded" |
        sort -rn | head -n 15
done
