#!/bin/sh
# Checks this checkout against each release, which it builds from git. `make compat` calls it.
set -eu

here="$PWD/tests/released"
new="$CARGO_TARGET_DIR/quick"
work="$CARGO_TARGET_DIR/released"

# build COMMIT DIRECTORY: leaves the release's sources and programs in the directory, once.
build() {
    git cat-file -e "$1^{commit}"
    rm -rf "$2"
    mkdir -p "$2/src"
    # The releases share a target directory, in which cargo takes their crates for the same. With the present as their
    # time of modification, it compiles them again and keeps the dependencies.
    git archive "$1" | tar -C "$2/src" -xm
    # The RocksDB that .ci/rocksdb compiles needs LZ4. That adds one edge to the release's lock file.
    sed -i '/^rocksdb = /s/"bindgen-runtime"/&, "lz4"/' "$2/src/Cargo.toml"
    # The same settings for all releases, whatever their manifests say. Only the hot loops are optimised.
    cat >"$work/profile.toml" <<END
[profile.dev]
debug = false
incremental = false

[profile.dev.package]
busbar-storage.opt-level = 1
bytes.opt-level = 2
crc32c.opt-level = 2
crc32fast.opt-level = 2
lz4_flex.opt-level = 2
ring.opt-level = 2
twox-hash.opt-level = 2
zstd-sys.opt-level = 1
END
    (cd "$2/src" &&
        cargo build --config "$work/profile.toml" --target-dir "$work/target" -p busbar -p busbar-bench)
    cp "$work/target/debug/busbar" "$work/target/debug/busbar-bench" "$2/"
    "$here/program.sh" "$2/src/client" "$2/src/proto" "$2/program"
    touch "$2/complete"
}

# check VERSION COMMIT FEATURE-LEVEL
check() {
    old="$work/$1"
    if [ ! -e "$old/complete" ]; then
        echo "== $1: building the release"
        build "$2" "$old"
    fi

    echo "== $1: the public API"
    # Whatever the version numbers say, `--release-type minor` allows additions and no removals.
    cargo semver-checks -p busbar-proto -p busbar-client --all-features --release-type minor --baseline-root "$old/src"

    echo "== $1: the released client against new brokers"
    "$here/with-cluster.sh" "$new/busbar" "$old/program"
    "$here/with-cluster.sh" "$new/busbar" "$old/busbar-bench" --duration 3 --server

    echo "== $1: the released consumer on thinned batches"
    "$here/thinned.sh" "$old/busbar" "$new/busbar"

    echo "== $1: the released consumer on a log with aborted transactions"
    "$here/aborted.sh" "$old/busbar" "$new/busbar"

    echo "== $1: the new client against released brokers"
    "$here/with-cluster.sh" "$old/busbar" "$work/program"
    "$here/with-cluster.sh" "$old/busbar" "$new/busbar-bench" --duration 3 --server

    echo "== $1: a rolling upgrade under load"
    "$new/busbar-chaos" --upgrade-from "$old/busbar"

    echo "== $1: administration in a mixed cluster"
    "$here/mixed-cluster.sh" "$old/busbar" "$new/busbar" "$3"

    echo "compatible with release $1"
}

mkdir -p "$work"
"$here/program.sh" "$PWD/client" "$PWD/proto" "$work/program"
check 0.1.0 31ea918 1
check 0.2.0 e319f32 4
