#!/bin/sh
# mixed-cluster.sh OLD NEW LEVEL: upgrades three nodes from one busbar binary to the other, and administers the cluster
# through both. LEVEL is the old binary's feature level. While an old node is a member, even a stopped one, features of
# higher levels are refused and that node keeps working. Afterwards they work, and no node of a lower level joins.
set -eu

old=$1
new=$2
old_level=$3
dir=$(mktemp -d)
trap 'kill $(cat "$dir"/pid*) 2>/dev/null; wait; rm -rf "$dir"' EXIT

address() { echo "127.0.0.1:$((27820 + $1))"; }
peer() { echo "127.0.0.1:$((27830 + $1))"; }
initial="1=$(address 1)/$(peer 1),2=$(address 2)/$(peer 2),3=$(address 3)/$(peer 3)"
BUSBAR_SERVER="$(address 1),$(address 2),$(address 3)"
export BUSBAR_SERVER

fail() {
    echo "mixed cluster: $*" >&2
    tail -n 5 "$dir"/log* >&2
    exit 1
}

eventually() {
    for _ in $(seq 150); do
        "$@" >"$dir/said" 2>&1 && return
        sleep 0.2
    done
    fail "$* keeps failing: $(cat "$dir/said")"
}

# serve BINARY N [FLAG..] replaces the shell, so call it in a subshell.
serve() {
    binary=$1 n=$2
    shift 2
    exec "$binary" serve --node.data_dir "$dir/n$n" --listen.address "$(address "$n")" \
        --listen.peer_address "$(peer "$n")" --log.journal_file_bytes 16MiB "$@"
}

start() {
    : >"$dir/out$2"
    serve "$@" --node.id "$2" --cluster.initial_nodes "$initial" >>"$dir/out$2" 2>>"$dir/log$2" &
    echo $! >"$dir/pid$2"
    eventually grep -q '^ready' "$dir/out$2"
}

stop() {
    kill "$(cat "$dir/pid$1")"
    wait "$(cat "$dir/pid$1")" || fail "node $1 did not stop cleanly"
}

# refused LEVEL ARGUMENT..: for a command that needs this level.
refused() {
    [ "$old_level" -lt "$1" ] || return 0
    shift
    ! "$new" "$@" >"$dir/said" 2>&1 || fail "busbar $* was accepted"
    # The client may ask the old node, which does not know the call.
    grep -qE 'feature level|upgrade all nodes' "$dir/said" || fail "busbar $* does not name the cause: $(cat "$dir/said")"
}

# highest KEY: the highest value of that key in the cluster's status.
highest() { "$new" cluster status -o json | grep -o "\"$1\": *[0-9]*" | tr -cd '0-9\n' | sort -n | tail -n 1; }

has_level() { [ "$(highest feature_level)" = "$1" ]; }

for n in 1 2 3; do start "$old" $n; done
eventually "$old" topic create t --partitions 2 --replicas 3
"$old" pub t --partition 0 before

for n in 1 2; do
    stop $n
    start "$new" $n --node.rack "rack$n"
done
refused 2 topic set t --partitions 3 --server "$(address 1)"
refused 2 cluster undrain 3 --server "$(address 1)"
refused 5 topic config t --set message.timestamp.type=LogAppendTime --server "$(address 1)"
refused 6 pub t --atomic --partition 1 early --server "$(address 1)"
stop 3
refused 2 topic set t --partitions 3 --server "$(address 1)"

# The old node replays all that the new ones have committed, and can still take over from one of them.
"$new" topic create mixed --replicas 1 --server "$(address 1)"
start "$old" 3
stop 1
eventually "$old" topic create later --replicas 1 --server "$(address 3)"
eventually "$old" topic describe mixed --server "$(address 3)"
"$old" pub t --partition 0 during
start "$new" 1 --node.rack rack1

# Old and new nodes call each other for a client. These groups are in several shards, so both versions lead some.
for n in 1 3; do
    for group in a b c d e f; do
        "$new" sub t --group $group --from earliest -n 1 >/dev/null
        for call in "describe $group" list "reset $group --to earliest" "delete $group"; do
            # shellcheck disable=SC2086
            "$new" group $call --server "$(address $n)" >"$dir/said" 2>&1 || fail "group $call: $(cat "$dir/said")"
        done
    done
done

[ "$old_level" -lt 6 ] || eventually "$old" pub t --atomic --partition 1 mixed --server "$(address 3)"
# Only the first release reports no level. A level never falls, so waiting can't hide one that is too high.
[ "$old_level" -eq 1 ] || eventually has_level "$old_level"
level=$(highest feature_level)
[ "${level:-0}" -le "$old_level" ] || fail "the feature level is $level, above the old node's"

stop 3
start "$new" 3 --node.rack rack3
eventually "$new" topic set t --partitions 3
eventually "$new" topic config t --set message.timestamp.type=LogAppendTime
eventually "$new" pub t --atomic --partition 0 after
[ "$("$old" sub t --partition 0 -n 3 | xargs)" = "before during after" ] || fail "the records are not whole"

# The commands above need no level beyond 6, so the last rise may be yet to come.
level=$(highest supported_level)
[ "$level" -ge "$old_level" ] || fail "the new nodes support the feature level '$level'"
eventually has_level "$level"
if [ "$level" -gt "$old_level" ]; then
    ! (serve "$old" 4 --join "$(peer 1)") >"$dir/said" 2>&1 || fail "an old node joined"
    grep -q 'feature level' "$dir/said" || fail "the old node is not told why it can't join: $(cat "$dir/said")"
fi
echo "both versions worked together, and the feature level went from $old_level to $level"
