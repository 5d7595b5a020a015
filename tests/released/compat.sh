#!/bin/sh
# compat.sh [VERSION]: checks this checkout against each release, or against that one. It builds the releases from git.
# `make compat` calls it.
set -eu

wanted=${1:-}
here="$PWD/tests/released"
new="$CARGO_TARGET_DIR/quick"
work="$CARGO_TARGET_DIR/released"
table=docs/operating/UPGRADING.md

# Prints "VERSION COMMIT FEATURE-LEVEL" for each release in the manual's table, oldest first.
releases() {
    tr -d '`' <"$table" | sed -n 's/^| \([0-9.]*\) | \([0-9a-f]\{7,\}\) | \([0-9]*\) |$/\1 \2 \3/p' | tac
}

commit_of() { releases | awk -v version="$1" '$1 == version { print $2 }'; }

# extract_features COMMIT: gives the release's dependencies the features that `busbar-features` names, so that cargo
# reuses the checkout's `dev` build. A release from before that package takes 0.3.0's, which pins the same openraft.
extract_features() {
    features_commit=$1
    git cat-file -e "$1:tests/features" 2>/dev/null || features_commit=$(commit_of 0.3.0)

    rm -rf "$work/features"
    mkdir -p "$work/features"
    git archive "$features_commit" Cargo.toml Cargo.lock tests/features | tar -C "$work/features" -x
    sed -i -e 's/^name = .*/name = "common-features"/' -e 's/^\[dev-/[/' -e '/^tikv-jemallocator/d' -e '/^busbar-/d' \
        -e '/^criterion/d' -e '/^libfuzzer-sys/d' -e '/^rusqlite/d' -e '/^shuttle/d' -e '/^tokio-postgres/d' \
        "$work/features/tests/features/Cargo.toml"
}

# adapt SOURCES: changes how a release is built, and not what it does.
adapt() {
    # An earlier release's lock file lacks some of these dependencies, and cargo would take their newest versions.
    [ -d "$1/tests/features" ] || cp "$work/features/Cargo.lock" "$1/"
    # The RocksDB that .ci/rocksdb compiles needs LZ4.
    sed -i '/^rocksdb = /s/"bindgen-runtime"\]/"bindgen-runtime", "lz4"]/' "$1/Cargo.toml"
    # This script records where a shared RocksDB is.
    [ -e "$1/broker/rocks/build.rs" ] || cp broker/rocks/build.rs "$1/broker/cli/"
    # jemalloc takes minutes to compile.
    sed -i '/^tikv-jemallocator.workspace/d' "$1/broker/cli/Cargo.toml" "$1/benches/Cargo.toml"
    sed -i 's/tikv_jemallocator::Jemalloc/std::alloc::System/g' "$1/broker/cli/src/main.rs" "$1/benches/src/main.rs"
    printf '\n[dependencies.common-features]\npath = "%s"\n' "$work/features/tests/features" >>"$1/broker/cli/Cargo.toml"
}

# build COMMIT DIRECTORY: leaves the release's sources and programs in the directory, once.
build() {
    git cat-file -e "$1^{commit}"
    rm -rf "$2"
    mkdir -p "$2/src"
    git archive "$1" | tar -C "$2/src" -xm
    # The first two releases have one version number, so cargo takes their crates for the same, and looks for changes
    # in the sources that it compiled last. With the present as their time of modification, it compiles them again.
    find "$work"/[0-9]*/src -name '*.rs' -exec touch {} +
    extract_features "$1"
    adapt "$2/src"
    # The checkout's `dev` profile, whatever the release's manifest says. Only the hot loops are optimised.
    cat >"$work/profile.toml" <<END
[build]
build-dir = "$CARGO_TARGET_DIR"

[profile.dev]
debug = false
incremental = false

$(sed -n '/^\[profile.dev.package\]/,/^$/p' Cargo.toml)
END
    (cd "$2/src" && cargo build --config "$work/profile.toml" --target-dir "$work/target" \
        -p busbar -p busbar-bench --no-default-features --bin busbar --bin busbar-bench)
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
    # All versions of a crate write one JSON file. If cargo skipped one as fresh, another would be compared in its place.
    rm -f "$CARGO_TARGET_DIR"/debug/.fingerprint/busbar-*/doc-*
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

selected=$(releases | awk -v version="$wanted" 'version == "" || $1 == version')
if [ -z "$selected" ]; then
    echo "compat: no release '$wanted' in the table of $table" >&2
    exit 2
fi
mkdir -p "$work"
"$here/program.sh" "$PWD/client" "$PWD/proto" "$work/program"
# The list has its own descriptor, because the checks may read stdin.
while read -r version commit level <&3; do
    check "$version" "$commit" "$level"
done 3<<END
$selected
END
