#!/bin/sh
# Tries each way to get Busbar, outside the checkout and without changing the system. `make installcheck` calls it.
# `cargo package` and `cargo install --git` see the last commit, so commit first.
set -eu

checkout=$PWD
work=$(mktemp -d)
trap 'rm -rf "$work"' EXIT
cp rust-toolchain.toml "$work"
cd "$work"

# check_bench DIRECTORY: the load tool loads a running cluster, then starts a cluster with the busbar in that directory.
check_bench() {
    "$checkout/tests/released/with-cluster.sh" "$1/busbar" \
        "$1/busbar-bench" --topic load --rate 1000 --warmup 0 --duration 2 --server
    "$1/busbar-bench" chaos members --rounds 2 --rate 1000 --base-port 27800
}

echo "== the tarball"
mkdir tarball
tar -C tarball --strip-components 1 -xzf "$CARGO_TARGET_DIR"/dist/*.tar.gz
grep -q /rocksdb/LICENSE tarball/THIRD-PARTY-NOTICES
grep -q '^==== hdrhistogram-' tarball/THIRD-PARTY-NOTICES
if ldd tarball/busbar | grep libstdc++; then
    echo "installcheck: busbar needs the libstdc++ of this machine's compiler" >&2
    exit 1
fi
tarball/busbar check-config --config tarball/node.toml >/dev/null
tarball/busbar demo
check_bench tarball

echo "== the Debian package"
dpkg-deb --extract "$CARGO_TARGET_DIR"/dist/*.deb deb
grep -q /rocksdb/LICENSE deb/usr/share/doc/busbar/copyright
deb/usr/bin/busbar demo
check_bench deb/usr/bin

echo "== the packaged crates"
cargo package --quiet --locked --manifest-path "$checkout/Cargo.toml" -p busbar-proto -p busbar-delivery -p busbar-client \
    --no-verify
for crate in busbar-proto busbar-delivery busbar-client; do
    mkdir "$crate"
    version=$(cargo pkgid --manifest-path "$checkout/Cargo.toml" "$crate" | sed 's/.*[@#]//')
    tar -C "$crate" --strip-components 1 -xzf "$CARGO_TARGET_DIR/package/$crate-$version.crate"
done
"$checkout/tests/released/program.sh" "$work/busbar-client" "$work/busbar-proto" "$work/program" "$work/busbar-delivery"
"$checkout/tests/released/with-cluster.sh" tarball/busbar "$work/program"

# This links the RocksDB that is compiled already; compiling it file by file takes half an hour on two cores.
# In the checkout's target directory, cargo would take the checkout's crates for the clone's, and compile nothing.
echo "== cargo install"
CARGO_INCREMENTAL=0 cargo install --quiet --locked --debug --target-dir target --root installed \
    --git "file://$checkout" busbar
installed/bin/busbar demo
