#!/bin/sh
# Checks the format, the lints and the types of the console. With --fix, formats it instead.
set -eu
cd "$(dirname "$0")/../.."
. ./.ci/env

tools="$busbar_tools/console/node_modules/.bin"
sources="broker/gateway/console tests/console"
format() {
    # shellcheck disable=SC2086
    busbar-node "$tools/prettier" --no-config --print-width 120 --log-level warn "$1" $sources
}

if [ "${1:-}" = --fix ]; then
    format --write
    exit
fi
format --check
# shellcheck disable=SC2086
busbar-node "$tools/eslint" --config tests/console/eslint.config.cjs --max-warnings 0 $sources
busbar-node "$tools/tsc" --project tests/console
