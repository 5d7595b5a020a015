#!/bin/sh
# Runs each fuzz target for SECONDS (60), or only those that are named: tests/fuzz/run.sh 600 recovery batch
# Runs one target per core, or JOBS at once. Prints a line for each, and exits with 1 if any target fails.
# Failing inputs go to artifacts/TARGET, beside TARGET.log. The corpus is in corpus/TARGET, seeded from seeds/TARGET.
set -eu

seconds="${1:-60}"
[ $# -gt 0 ] && shift
cd "$(dirname "$0")/../.."
. ./.ci/env
cd tests/fuzz

if ! cargo fuzz --version >/dev/null 2>&1; then
    echo "fuzz: building cargo-fuzz (a minute or two, once)"
    env -u CARGO_TARGET_DIR cargo install --locked --quiet --root "$busbar_tools" cargo-fuzz
fi

# No sanitizer: there is no unsafe code, so the project's stable compiler is enough.
cargo fuzz build --fuzz-dir . --sanitizer none --features libfuzzer
programs="$CARGO_TARGET_DIR/$(rustc --print host-tuple)/release"
export seconds programs

[ $# -gt 0 ] || set -- $(cargo fuzz list --fuzz-dir .)
# shellcheck disable=SC2016 # for the inner shell
printf '%s\n' "$@" | xargs -n 1 -P "${JOBS:-$(nproc)}" sh -c '
    mkdir -p "corpus/$0" "seeds/$0" "artifacts/$0"
    log="artifacts/$0.log"
    if "$programs/$0" "corpus/$0" "seeds/$0" -artifact_prefix="artifacts/$0/" \
        -max_total_time="$seconds" -timeout=20 -rss_limit_mb=2048 -max_len=4096 -len_control=10 >"$log" 2>&1; then
        times >>"$log"
        tried=$(sed -n "s/^#\([0-9]*\).DONE *cov: \([0-9]*\).*/\1 inputs, \2 edges/p" "$log")
        echo "$0: clean after $seconds s, $tried; user and system time $(tail -n 1 "$log")"
    else
        tail -n 40 "$log"
        echo "$0: FAILED"
        exit 1
    fi' || exit 1
