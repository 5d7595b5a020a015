# Sourced by the scripts beside it: three brokers in a temporary folder, which go when the script ends.
# shellcheck shell=sh

bin="${CARGO_TARGET_DIR:-target}/release"
dir=$(mktemp -d)
port=17700 # and 17800 for the peers
server=127.0.0.1:$port
up=""

# A new cluster, in the place of the one that runs.
cluster_up() {
    cluster_down
    : >"$dir/up.out" # or the one before would say that it is ready
    "$bin/busbar" dev up -n 3 --dir "$dir/cluster" --base-port "$port" >"$dir/up.out" 2>&1 &
    up=$!
    until grep -q '^ready$' "$dir/up.out"; do
        kill -0 "$up" 2>/dev/null || { cat "$dir/up.out" >&2; exit 1; }
        sleep 0.2
    done
}
cluster_down() {
    [ -z "$up" ] || kill "$up" 2>/dev/null || true
    wait
    up=""
    rm -rf "$dir/cluster"
}
finish() {
    cluster_down
    rm -rf "$dir"
}
trap finish EXIT
trap 'exit 1' INT TERM

now_ms() { date +%s%3N; }

# Process ids, as they were when the cluster began: of one node, of all.
node() { sed -n "s/^$1 .* \([0-9][0-9]*\) *\/.*$/\1/p" "$dir/up.out"; }
nodes() { node '[0-9]'; }

# The most that each has had resident, in MiB.
memory() { for pid in $(nodes); do awk '/VmHWM/ {printf "%d ", $2 / 1024}' "/proc/$pid/status" 2>/dev/null || true; done; }

# Deleted files are given back to some disks block by block, long after: no run may share that.
discards() { awk '{sum += $15} END {print sum + 0}' /proc/diskstats 2>/dev/null || echo 0; }
wait_for_discards() {
    sync -f "$dir"
    before=none
    until [ "$before" = "$(discards)" ]; do
        before=$(discards)
        sleep 3
    done
}
