# Sourced by the other scripts. Runs three brokers in a temporary directory, and removes them when the script exits.
# BUSBAR and BUSBAR_BENCH name other programs than those of the target directory, and BASE_PORT another first port.
# shellcheck shell=sh

bin="${CARGO_TARGET_DIR:-target}/release"
busbar="${BUSBAR:-$bin/busbar}"
bench="${BUSBAR_BENCH:-$bin/busbar-bench}"
dir=$(mktemp -d)
port=${BASE_PORT:-17700} # and 100 above for the peers
server=127.0.0.1:$port
up=""

# Replaces the running cluster, if any, with a new one.
cluster_up() {
    cluster_down
    cluster_start
}
# Starts the cluster with the data that it has.
cluster_start() {
    : >"$dir/up.out" # remove the previous cluster's ready line
    "$busbar" dev up -n 3 --dir "$dir/cluster" --base-port "$port" >"$dir/up.out" 2>&1 &
    up=$!
    until grep -q '^ready$' "$dir/up.out"; do
        kill -0 "$up" 2>/dev/null || { cat "$dir/up.out" >&2; exit 1; }
        sleep 0.2
    done
}
cluster_stop() {
    [ -z "$up" ] || kill "$up" 2>/dev/null || true
    wait
    up=""
}
cluster_down() {
    cluster_stop
    rm -rf "$dir/cluster"
}
finish() {
    cluster_down
    rm -rf "$dir"
}
trap finish EXIT
trap 'exit 1' INT TERM

# Ends the script after a command that wrote its errors to this file.
fail() { cat "$dir/errors" >&2; exit 1; }
now_ms() { date +%s%3N; }

# The original process ids of one node, and of all nodes.
node() { sed -n "s/^$1 .* \([0-9][0-9]*\) *\/.*$/\1/p" "$dir/up.out"; }
nodes() { node '[0-9]'; }

# The peak resident memory of each node, in MiB.
memory() { for pid in $(nodes); do awk '/VmHWM/ {printf "%d ", $2 / 1024}' "/proc/$pid/status" 2>/dev/null || true; done; }

# Some disks discard the blocks of deleted files long after the deletion. Wait for that, so that it affects no run.
discards() { awk '{sum += $15} END {print sum + 0}' /proc/diskstats 2>/dev/null || echo 0; }
wait_for_discards() {
    sync -f "$dir"
    before=none
    until [ "$before" = "$(discards)" ]; do
        before=$(discards)
        sleep 1
    done
}
