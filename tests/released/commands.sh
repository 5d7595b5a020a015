#!/bin/sh
# commands.sh BUSBAR ADDRESS [PREFIX]: uses a running cluster through each kind of client in that program, and checks
# the results. The names of its topics, groups and other objects begin with PREFIX.
set -eu

program=$1
export BUSBAR_SERVER="$2"
topic=${3:-commands}
dir=$(mktemp -d)
responder=
trap 'kill $responder 2>/dev/null || true; wait; rm -rf "$dir"' EXIT
count=0

fail() {
    echo "commands: $*" >&2
    cat "$dir/out" "$dir/errors" >&2
    exit 1
}

run() {
    count=$((count + 1))
    timeout 120 "$program" "$@" >"$dir/out" 2>"$dir/errors" || fail "busbar $* has failed"
}

# prints WORDS ARGUMENT..: the output is exactly these words.
prints() {
    wanted=$1
    shift
    run "$@"
    [ "$(xargs <"$dir/out")" = "$wanted" ] || fail "busbar $* does not print '$wanted'"
}

# shows PATTERN ARGUMENT..
shows() {
    wanted=$1
    shift
    run "$@"
    grep -qE "$wanted" "$dir/out" || fail "busbar $* does not show '$wanted'"
}

topics() {
    run topic create "$topic" --partitions 1 --replicas 3
    run pub "$topic" --header region=eu --compression zstd one
    run pub "$topic" --producer-name "$topic" two
    run pub "$topic" --atomic three
    prints "one two three" sub "$topic" --until end
    prints one sub "$topic" --until end --filter "region = 'eu'"
    prints three sub "$topic" --last 1
    run topic config "$topic" --set message.timestamp.type=LogAppendTime
    shows LogAppendTime topic config "$topic"
    shows "$topic" topic list
}

groups() {
    group=$topic-group
    # shellcheck disable=SC2016
    run sub "$topic" --group "$group" --count 2 --reject-exit-code 3 --exec '[ "$(cat)" != two ] || exit 3'
    prints two sub "$topic.dlq" --count 1
    shows "$group" why "$topic/0/1"
    run dlq replay "$topic.dlq"
    prints two sub "$topic" --group "$group" --count 1
    shows "$topic" group describe "$group"
    run group pause "$group"
    run group resume "$group"
    run group reset "$group" --to earliest
    prints one sub "$topic" --group "$group" --count 1
    shows "$group" group list
    run group delete "$group"
}

queues() {
    run topic create "$topic-jobs" --partitions 1
    run group set "$topic-queue" --window 500
    run pub "$topic-jobs" job
    prints job sub "$topic-jobs" --group "$topic-queue" --queue --count 1
    shows "$topic-jobs" group describe "$topic-queue"
}

requests() {
    run topic create "$topic-prices" --partitions 1
    "$program" reply "$topic-prices" --from earliest --exec 'tr a-z A-Z' 2>/dev/null &
    responder=$!
    prints ACME request "$topic-prices" acme --timeout 60s
}

administration() {
    printf 'name: %s\ntopics: [%s]\ntimeouts: {delivery: 1m}\n' "$topic" "$topic" >"$dir/policy.yaml"
    run policy apply -f "$dir/policy.yaml"
    shows 'timeouts.delivery +1m' policy explain --topic "$topic"
    run user create "$topic"
    run acl allow "$topic" --publish "$topic"
    shows "$topic" acl list
    run topic set "$topic" --partitions 2
    run export
    cp "$dir/out" "$dir/settings.yaml"
    run apply --dry-run -f "$dir/settings.yaml"
    run clients
    run policy delete "$topic"
    run topic delete "$topic" "$topic-jobs"
}

topics
groups
queues
requests
administration
echo "$count commands passed"
