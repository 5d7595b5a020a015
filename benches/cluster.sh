# Sourced by the other scripts. Runs three brokers in a temporary directory, and removes them when the script exits.
# BUSBAR and BUSBAR_BENCH name other programs than those of the target directory, and BASE_PORT another first port.
# shellcheck shell=sh

bin="${CARGO_TARGET_DIR:-target}/release"
busbar="${BUSBAR:-$bin/busbar}"
bench="${BUSBAR_BENCH:-$bin/busbar-bench}"
dir=$(mktemp -d)
port=${BASE_PORT:-17700} # and 100 above for the peers
server=127.0.0.1:$port

# Replaces the running cluster, if any, with a new one.
cluster_up() {
    cluster_down
    cluster_start
}
# Starts the cluster with the data that it has.
cluster_start() {
    set -- dev up --dir "$dir/cluster" --base-port "$port"
    if "$busbar" dev up --help | grep -q -e --detach; then
        "$busbar" "$@" --detach --owner $$ >"$dir/up.out" 2>"$dir/errors" || fail
    else # release 0.2.0 and earlier
        { "$busbar" "$@" 2>"$dir/errors" & } | sed '/^ready$/q' >"$dir/up.out"
        grep -q '^ready$' "$dir/up.out" || fail
    fi
}
cluster_stop() {
    "$busbar" dev down --dir "$dir/cluster" >/dev/null 2>&1 || true
    wait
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
began=$(now_ms)
since() { echo "$(($(now_ms) - began)) ms"; }

# The original process ids of one node, and of all nodes.
node() { sed -n "s/^$1 .* \([0-9][0-9]*\) *\/.*$/\1/p" "$dir/up.out"; }
nodes() { node '[0-9]'; }

# The peak resident memory of each node, in MiB.
memory() { for pid in $(nodes); do awk '/VmHWM/ {printf "%d ", $2 / 1024}' "/proc/$pid/status" 2>/dev/null || true; done; }
# Averages over the nodes.
resident_kib() { for pid in $(nodes); do cat "/proc/$pid/status"; done | awk '/VmRSS/ {sum += $2} END {print int(sum / 3)}'; }
cpu_ms() {
    for pid in $(nodes); do cat "/proc/$pid/stat"; done |
        awk -v hz="$(getconf CLK_TCK)" '{sum += $14 + $15} END {print int(sum * 1000 / hz / 3)}'
}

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
