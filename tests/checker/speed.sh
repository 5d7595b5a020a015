#!/bin/sh
# Times busbar-checker (from the target directory) on a clean history of MILLIONS million sends, each read once.
#   tests/checker/speed.sh [MILLIONS]
set -eu

history=$(mktemp)
trap 'rm -f "$history"' EXIT

awk -v rounds="$((${1:-10} * 1000))" '
    function note(process, type, f, rest) {
        printf "{\"time\":%d,\"process\":%d,\"type\":\"%s\",\"f\":\"%s\",\"key\":\"t-%d\",%s}\n", ++time, process, type, f, key, rest
    }
    BEGIN {
        for (round = 0; round < rounds; round++) for (key = 0; key < 10; key++) {
            records = ""
            for (at = round * 100; at < (round + 1) * 100; at++) {
                note(at % 4, "invoke", "send", "\"value\":" at)
                note(at % 4, "ok", "send", "\"value\":" at ",\"offset\":" at)
                records = records ",[" at "," at "]"
            }
            note(9, "ok", "poll", "\"records\":[" substr(records, 2) "]")
        }
        for (key = 0; key < 10; key++) note(9, "ok", "final", "\"offset\":" at)
    }' >"$history"
began=$(date +%s%3N)
"${CARGO_TARGET_DIR:-target}/release/busbar-checker" "$history"
echo "took $(($(date +%s%3N) - began)) ms"
