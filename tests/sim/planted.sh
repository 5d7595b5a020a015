#!/bin/sh
# Plants each bug in turn and prints, as a Markdown table, how many seeds it took to find it: from three first seeds,
# and their median. Ends with 1 when one was not found within SEEDS (300).
#   tests/sim/planted.sh [SEEDS]
set -eu

# A build of its own, so that no other program gets the switches.
cargo build --quiet --release --locked -p busbar-sim --features planted
sim=$(mktemp)
trap 'rm -f "$sim"' EXIT
install "${CARGO_TARGET_DIR:-target}/release/busbar-sim" "$sim"
bugs=$("$sim" --list-planted)
code=0

printf '| bug | seeds until it was found | median |\n|---|---|---|\n'
for bug in $(echo "$bugs" | cut -d ' ' -f 1); do
    counts=""
    # Few seeds check availability unless they are told to.
    case $bug in
    no-relay) fault=cut ;;
    trap-kafka-clients) fault=isolate ;;
    *) fault= ;;
    esac
    for from in 1 1001 2001; do
        seed=$("$sim" --planted "$bug" --seeds "${1:-300}" --seconds 20 --from "$from" --no-shrink \
            ${fault:+--availability "$fault"} 2>/dev/null |
            sed -n 's/^replay *busbar-sim --seed \([0-9]*\) .*/\1/p')
        if [ -n "$seed" ]; then
            counts="$counts $((seed - from + 1))"
        else
            counts="$counts never"
            code=1
        fi
    done
    # shellcheck disable=SC2086 # several words on purpose
    echo "| \`$bug\` | $(echo $counts | sed 's/ /, /g') | $(printf '%s\n' $counts | sort -V | sed -n 2p) |"
done
exit "$code"
