#!/bin/sh
# rolling-upgrade.sh OLD NEW LEVEL: takes three nodes from one busbar program to the other, as UPGRADING.md describes.
# LEVEL is the old program's feature level. The cluster begins below it, and each step restarts one node at a time:
#
#   raise to LEVEL on OLD > upgrade, held at LEVEL > roll back > upgrade without the hold, which raises the level
#
# All that time, the old program's producer, reader, group members and queue worker run without a restart.
set -eu

old=$1
new=$2
old_level=$3
here=$(dirname "$0")
dir=$(mktemp -d)
trap 'touch "$dir/enough"; kill $(cat "$dir"/*.pid) 2>/dev/null || true; wait; rm -rf "$dir"' EXIT
trap 'exit 1' INT TERM
hold=--cluster.keep_feature_level=true
restarts=0

address() { echo "127.0.0.1:$((27820 + $1))"; }
peer() { echo "127.0.0.1:$((27830 + $1))"; }
initial="1=$(address 1)/$(peer 1),2=$(address 2)/$(peer 2),3=$(address 3)/$(peer 3)"
BUSBAR_SERVER="$(address 1),$(address 2),$(address 3)"
export BUSBAR_SERVER LC_ALL=C

fail() {
    echo "rolling upgrade: $*" >&2
    tail -n 8 "$dir"/*.log >&2
    exit 1
}

eventually() {
    deadline=$(($(date +%s) + 180))
    until "$@" >"$dir/said" 2>&1; do
        [ "$(date +%s)" -lt "$deadline" ] || fail "$* keeps failing: $(cat "$dir/said")"
        sleep 0.5
    done
}

# spawn NAME COMMAND..: its output goes to the file NAME.
spawn() {
    name=$1
    shift
    "$@" >"$dir/$name" 2>>"$dir/$name.log" &
    echo $! >"$dir/$name.pid"
}

# finish NAME [SIGNAL]: waits for the process, and returns its exit code.
finish() {
    pid=$(cat "$dir/$1.pid")
    rm "$dir/$1.pid"
    [ $# -eq 1 ] || kill "-$2" "$pid"
    wait "$pid"
}

# as_node N COMMAND..: replaces the shell with the command, and gives it that node's flags.
as_node() {
    n=$1
    shift
    exec "$@" --node.data_dir "$dir/data$n" --listen.address "$(address "$n")" --listen.peer_address "$(peer "$n")" \
        --log.journal_file_bytes 16MiB
}

# start N PROGRAM [FLAG..]
start() {
    id=$1 program=$2
    shift 2
    spawn "node$id" as_node "$id" "$program" serve --node.id "$id" --cluster.initial_nodes "$initial" "$@"
}

# numbers KEY ARGUMENT..: the distinct values of a key in a command's JSON output.
numbers() {
    key=$1
    shift
    "$old" "$@" -o json | grep -o "\"$key\": *[0-9][0-9]*" | tr -cd '0-9\n' | sort -un | xargs
}

has_level() { [ "$(numbers feature_level cluster status)" = "$1" ]; }

each_node_leads() { [ "$(numbers leader topic describe orders)" = "1 2 3" ]; }

# Prints lines of KEY:NUMBER until the file `enough` exists.
generate() {
    sent=0
    until [ -e "$dir/enough" ]; do
        for key in a b c d e f g h i j k l m n o p q r s t; do
            sent=$((sent + 1))
            echo "$key:$sent"
        done
        sleep 0.5
    done | tee "$dir/sent"
}

produce() { generate | "$old" pub orders --key-separator :; }

# have_received FILE: the reader, the group and the queue each have every line of the file.
have_received() {
    for client in reader member worker; do
        missing=$(cat "$dir/$client"[0-9] | sort -u | comm -13 - "$1" | wc -l)
        [ "$missing" -eq 0 ] || { echo "$client lacks $missing records" && return 1; }
    done
}

# works: the cluster becomes healthy, and new records reach all clients while each node leads a partition.
works() {
    "$old" cluster wait --timeout 3m >"$dir/said" 2>&1 || fail "the cluster is not healthy: $(cat "$dir/said")"
    eventually each_node_leads
    sleep 2
    # The last line may be incomplete.
    sed '$d' "$dir/sent" | sort >"$dir/wanted"
    eventually have_received "$dir/wanted"
}

# replace N PROGRAM [FLAG..]: node 2 is killed, and the others are stopped.
replace() {
    if [ "$1" = 2 ]; then
        finish node2 KILL 2>/dev/null || true
    else
        finish "node$1" TERM || fail "node $1 did not stop cleanly"
    fi
    start "$@"
    eventually grep -q '^ready' "$dir/node$1"
    restarts=$((restarts + 1))
    works
}

# expect LEVEL STATE: a level never falls, so waiting can't hide one that is too high.
expect() {
    eventually has_level "$1"
    echo "$2: level $1, $(wc -l <"$dir/wanted") records delivered"
}

# refused PATTERN N COMMAND..: the command exits with an error for that node, and says why.
refused() {
    pattern=$1 id=$2
    shift 2
    ! (as_node "$id" timeout 60 "$@") >"$dir/said" 2>&1 || fail "$* was accepted"
    grep -q "$pattern" "$dir/said" || fail "$* does not name the cause: $(cat "$dir/said")"
}

for node in 1 2 3; do start $node "$old" --cluster.feature_level_max $((old_level - 1)); done
eventually "$old" topic create orders --partitions 6 --replicas 3
: >"$dir/sent"
spawn producer produce
spawn reader1 "$old" sub orders --format '{key}:{value}'
spawn member1 "$old" sub orders --format '{key}:{value}' --group billing
spawn member2 "$old" sub orders --format '{key}:{value}' --group billing
spawn worker1 "$old" sub orders --format '{key}:{value}' --group mail --queue
works
expect $((old_level - 1)) "the old program, held lower"
refused 'the running cluster is at feature level' 1 "$new" check-config

for node in 1 2 3; do replace $node "$old"; done
expect "$old_level" "raised on the old program"
(as_node 1 "$new" check-config) >"$dir/said" 2>&1 || fail "check-config refuses the upgrade: $(cat "$dir/said")"

for node in 1 2; do replace $node "$new" $hold; done
# Old and new nodes call each other for a client.
"$here/commands.sh" "$old" "$(address 1)" through-new || fail "a command has failed in the mixed cluster"
"$here/commands.sh" "$old" "$(address 3)" through-old || fail "a command has failed in the mixed cluster"
replace 3 "$new" $hold
"$here/commands.sh" "$old" "$BUSBAR_SERVER" held || fail "a command has failed in the upgraded cluster"
expect "$old_level" "upgraded and held"

# The old nodes replay all that the new ones have committed.
for node in 3 2 1; do replace $node "$old" $hold; done
expect "$old_level" "rolled back"

for node in 1 2; do replace $node "$new"; done
expect "$old_level" "no hold, and one old node"
replace 3 "$new"
level=$(numbers supported_level cluster status)
[ "$level" -ge "$old_level" ] || fail "the new nodes support the feature level '$level'"
eventually has_level "$level"
works
expect "$level" "upgraded"
[ "$level" -eq "$old_level" ] || refused 'feature level' 4 "$old" serve --join "$(peer 1)"

touch "$dir/enough"
finish producer || fail "not every record was acknowledged"
sort "$dir/sent" >"$dir/wanted"
eventually have_received "$dir/wanted"

# A stable sort by key keeps each key's order.
sort -s -t : -k 1,1 "$dir/sent" >"$dir/ordered"
"$new" sub orders --format '{key}:{value}' --until end >"$dir/stored"
for file in reader1 stored; do
    sort -s -t : -k 1,1 "$dir/$file" | cmp -s - "$dir/ordered" || fail "$file has lost, repeated or reordered records"
done
! grep 'panicked at' "$dir"/*.log || fail "a process has panicked"

sent=$(wc -l <"$dir/sent")
echo "$restarts restarts: all $sent records were acknowledged, and were stored and read once and in order"
echo "the group repeated $(($(cat "$dir"/member[0-9] | wc -l) - sent)), and the queue $(($(wc -l <"$dir/worker1") - sent))"
