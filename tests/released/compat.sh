#!/bin/sh
# Checks this checkout's brokers against the latest release, which build.sh has built. `make compat` calls both.
# TEST_PROGRAMS names another directory with the new `busbar`.
set -eu

here=tests/released
# shellcheck source=tests/released/latest.sh
. $here/latest.sh
old="$CARGO_TARGET_DIR/released/$release_version"
new="${TEST_PROGRAMS:-$CARGO_TARGET_DIR/quick}"

echo "== the clients of $release_version on a new cluster"
$here/with-cluster.sh "$new/busbar" $here/commands.sh "$old/busbar"
$here/with-cluster.sh "$new/busbar" "$old/busbar-bench" --partitions 3 --rate 1000 --duration 3 --drain 60 --server

echo "== a rolling upgrade from $release_version, under the load of its clients"
$here/rolling-upgrade.sh "$old/busbar" "$new/busbar" "$release_level"

echo "compatible with release $release_version"
