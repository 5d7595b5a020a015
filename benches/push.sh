#!/bin/sh
# Measures `busbar push` in about 90 s, and exits with 1 if it misses a target. Needs Node.js, curl and wrk.
#
#   benches/push.sh [shed] [queue] [instant]
#
# shed, queue  A service with WORKERS (32) workers of 20 ms, halved midway, that responds to the excess with 429 or
#              queues it. Target: 85 % of its capacity in each half of HALF_SECONDS (10).
# instant      A service that responds at once, in three turns with wrk, for RECORDS (600000) records of 256 bytes.
#              Target: half of wrk's rate, in under 100 MiB.
set -eu
if [ "${1:-}" = --help ]; then sed -n '2,/^set/s/^# \{0,1\}//p' "$0"; exit; fi
[ $# -gt 0 ] || set -- shed queue instant
for program in node curl wrk; do
    command -v $program >/dev/null || { echo "install $program" >&2; exit 1; }
done
. "$(dirname "$0")/cluster.sh"
workers=${WORKERS:-32} half=${HALF_SECONDS:-10} records=${RECORDS:-600000} connections=128
url=http://127.0.0.1:$((port + 90)) value=$(printf '{"text":"%0245d"}' 0) service='' sidecar='' missed=0
trap 'kill $sidecar $service 2>/dev/null || true; finish' EXIT

control() { curl -sSf --noproxy '*' --max-time 60 --retry 3 --retry-connrefused "$url/$1" 2>"$dir/errors" || fail; }
start_sidecar() {
    "$busbar" push orders --group "$1" --to "$url/events" --max-concurrency $connections --server "$server" 2>"$dir/push.log" &
    sidecar=$!
}
stop_sidecar() {
    mib=$(awk '/VmHWM/ {printf "%d", $2 / 1024}' "/proc/$sidecar/status")
    kill "$sidecar"
    wait "$sidecar" || { cat "$dir/push.log" >&2; exit 1; }
    sidecar=
}

limited() {
    control "set?mode=$1&workers=$workers"
    start_sidecar "$1"
    for count in "$workers" $((workers / 2)); do
        control "set?mode=$1&workers=$count"
        rate=$(control "rate?seconds=$half")
        capacity=$((count * 50))
        echo "$1: $rate of $capacity records/s, $((100 * rate / capacity)) %"
        [ $((100 * rate)) -ge $((85 * capacity)) ] || missed=1
    done
    stop_sidecar
}

instant() {
    control "set?mode=instant"
    printf "wrk.method = 'POST'\nwrk.body = '%s'\nwrk.headers['Content-Type'] = 'application/json'\n" "$value" >"$dir/post.lua"
    plain=0 pushed=0 peak=0
    for turn in 1 2 3; do
        rate=$(wrk -t 1 -c $connections -d 5s -s "$dir/post.lua" "$url/events" | awk '/^Requests\/sec/ {printf "%d", $2}')
        plain=$((plain + rate))
        sleep 0.2 # for wrk's last requests
        start_sidecar "instant-$turn"
        rate=$(control "rate?seconds=5")
        stop_sidecar
        pushed=$((pushed + rate)) peak=$((mib > peak ? mib : peak))
    done
    echo "instant: $((pushed / 3)) records/s against wrk's $((plain / 3)), $((100 * pushed / plain)) %, in $peak MiB"
    [ $((2 * pushed)) -ge $plain ] && [ $peak -lt 100 ] || missed=1
}

cluster_up
node_js=$(unset -f node; command -v node)
"$node_js" "$(dirname "$0")/push-service.mjs" $((port + 90)) &
service=$!
"$busbar" topic create orders --partitions 4 --server "$server" >/dev/null
seq "$records" | awk -v value="$value" '{print $1 % 10000 "=" value}' |
    "$busbar" pub orders --key-separator = --server "$server" >/dev/null 2>"$dir/errors" || fail
for part; do
    case $part in
    shed | queue) limited "$part" ;;
    instant) instant ;;
    *) echo "no part $part: see --help" >&2; exit 2 ;;
    esac
done
exit $missed
