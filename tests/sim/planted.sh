#!/bin/sh
# Plants each bug in turn and prints, as a Markdown table, how many seeds it took to find it: from each first seed, and
# their median. Ends with 1 when one was not found within SEEDS (300).
#   tests/sim/planted.sh [--profile PROFILE | --program PATH] [--from 'SEED...'] [SEEDS]
# The defaults are `release` and '1 1001 2001'. PATH is a busbar-sim that was built with `--features planted`.
set -eu

usage() {
    sed -n 's/^#   /usage: /p' "$0" >&2
    exit 2
}

profile=release program='' firsts='1 1001 2001'
while [ $# -gt 1 ]; do
    case $1 in
    --profile) profile=$2 ;;
    --program) program=$2 ;;
    --from) firsts=$2 ;;
    *) usage ;;
    esac
    shift 2
done
case "$firsts ${1:-}" in ' '* | *[!0-9\ ]*) usage ;; esac

if [ -z "$program" ]; then
    # A build of its own, so that no other program gets the switches.
    cargo build --quiet --profile "$profile" --locked -p busbar-sim --features planted
    [ "$profile" != dev ] || profile=debug
    program=${CARGO_TARGET_DIR:-target}/$profile/busbar-sim
fi
sim=$(mktemp)
trap 'rm -f "$sim"' EXIT
install "$program" "$sim"
bugs=$("$sim" --list-planted)
# A program without the switches would seem to find no bug.
if "$sim" --planted "${bugs%% *}" --seeds 0 2>&1 | grep 'no planted bugs' >&2; then
    exit 2
fi
middle=$(($(echo "$firsts" | wc -w) / 2 + 1))
light_load='--pause-ms 1500 --policies false --kafka false --transactions=false --compaction=false'
code=0

printf '| bug | seeds until it was found | median |\n|---|---|---|\n'
for bug in $(echo "$bugs" | cut -d ' ' -f 1); do
    counts=""
    # Few seeds check availability, or have transactions, a queue or a bucket, unless they are told to.
    case $bug in
    no-relay) option=--availability=cut ;;
    trap-kafka-clients) option=--availability=isolate ;;
    three-voters | count-on-failed-voters | stop-with-catalog) option=--availability=overlap ;;
    forget-old-aborts | complete-without-marker | accept-late-end | ignore-pending-offsets) option=--transactions ;;
    stage-after-marker | trim-open-transaction | trim-at-outcome) option=--transactions ;;
    lose-dead-letter | forget-leases | idle-queue-stays-closed | backoff-blocks-queue) option=--queues ;;
    stale-queue-commit | confirm-before-commit) option="--queues $light_load" ;;
    keys-ignore-in-flight | condition-before-duplicate | unconfirmed-mismatch) option="--keys $light_load" ;;
    compact-past-key-index | expire-renewed-key) option="--keys $light_load" ;;
    trust-partial-due-index) option="--scheduled $light_load" ;;
    trim-before-upload | trust-failed-upload | sweep-new-objects) option=--remote ;;
    trim-unseen-copy | overlook-lost-objects) option=--drill=loss ;;
    overlook-lost-manifest) option=--drill=damaged-manifest ;;
    ignore-other-history) option=--drill=fork ;;
    restore-unchecked) option=--drill=damaged-source ;;
    restore-skips-work | restore-trusts-manifests) option=--drill=disaster ;;
    upload-before-sync) option=--drill=power ;;
    status-hides-full-disks) option=--placement ;;
    undelete-forgets-progress) option=--operator=undelete ;;
    skip-erasure) option=--erasure ;;
    healing-*) option=--healing ;;
    upload-aborted) option='--remote --transactions' ;;
    isolate-after-one-crash) option=--speed=member-killed ;;
    keep-first-window) option=--speed=idle-crowd-after-bursts ;;
    *) option= ;;
    esac
    for from in $firsts; do
        # shellcheck disable=SC2086 # several words on purpose
        case $option in
        # A check of speed must find its bug with any seed.
        --speed=*) seed=$("$sim" --planted "$bug" --seed "$from" $option | sed -n "s/.* MISSED .*/$from/p" | uniq) ;;
        *)
            seed=$("$sim" --planted "$bug" --seeds "${1:-300}" --seconds 20 --from "$from" --no-shrink $option 2>/dev/null |
                sed -n 's/^replay *busbar-sim --seed \([0-9]*\) .*/\1/p')
            ;;
        esac
        if [ -n "$seed" ]; then
            counts="$counts $((seed - from + 1))"
        else
            counts="$counts never"
            code=1
        fi
    done
    # shellcheck disable=SC2086 # several words on purpose
    echo "| \`$bug\` | $(echo $counts | sed 's/ /, /g') | $(printf '%s\n' $counts | sort -V | sed -n "${middle}p") |"
done
exit "$code"
