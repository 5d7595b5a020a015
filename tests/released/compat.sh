#!/bin/sh
# Checks this checkout against the last release, which it builds from git. `make compat` calls it.
set -eu

release=31ea918
here="$PWD/tests/released"
new="$CARGO_TARGET_DIR/release"
dir="$CARGO_TARGET_DIR/released-$release"
old="$dir/target/release"

echo "== building release $release"
if [ ! -d "$dir/src" ]; then
    git cat-file -e "$release^{commit}"
    mkdir -p "$dir/unpacked"
    git archive "$release" | tar -C "$dir/unpacked" -x
    mv "$dir/unpacked" "$dir/src"
fi
(cd "$dir/src" && cargo build --release --locked --target-dir "$dir/target" -p busbar -p busbar-bench)

echo "== the public API"
# With equal versions, only `--release-type minor` says that additions are fine and removals are not.
cargo semver-checks -p busbar-proto -p busbar-client --all-features --release-type minor --baseline-root "$dir/src"

echo "== the released client against new brokers"
"$here/program.sh" "$dir/src/client" "$dir/src/proto" "$dir/old-program"
"$here/with-cluster.sh" "$new/busbar" "$dir/old-program"
"$here/with-cluster.sh" "$new/busbar" "$old/busbar-bench" --duration 3 --server

echo "== the released consumer on thinned batches"
"$here/thinned.sh" "$old/busbar" "$new/busbar"

echo "== the new client against released brokers"
"$here/program.sh" "$PWD/client" "$PWD/proto" "$dir/new-program"
"$here/with-cluster.sh" "$old/busbar" "$dir/new-program"
"$here/with-cluster.sh" "$old/busbar" "$new/busbar-bench" --duration 3 --server

echo "== a rolling upgrade under load"
"$new/busbar-chaos" --upgrade-from "$old/busbar"

echo "== the feature level in a mixed cluster"
"$here/feature-level.sh" "$old/busbar" "$new/busbar"

echo "compatible with release $release"
