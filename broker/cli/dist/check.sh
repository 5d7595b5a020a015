#!/bin/sh
# Tries each way to get Busbar, outside the checkout and without changing the system. `make installcheck` calls it.
# `cargo package` and `cargo install --git` see the last commit, so commit first.
set -eu

checkout=$PWD
work=$(mktemp -d)
trap 'rm -rf "$work"' EXIT
cp rust-toolchain.toml "$work"
cd "$work"

echo "== the tarball"
mkdir tarball
tar -C tarball --strip-components 1 -xzf "$CARGO_TARGET_DIR"/dist/*.tar.gz
grep -q /rocksdb/LICENSE tarball/THIRD-PARTY-NOTICES
tarball/busbar check-config --config tarball/node.toml >/dev/null
tarball/busbar demo

echo "== the Debian package"
dpkg-deb --extract "$CARGO_TARGET_DIR"/dist/*.deb deb
grep -q /rocksdb/LICENSE deb/usr/share/doc/busbar/copyright
deb/usr/bin/busbar demo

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
