#!/bin/sh
# Builds shipped/busbar in the target directory, with profile-guided optimisation. `make shipped` calls it.
set -eu

host=$(rustc --print host-tuple)
out="$CARGO_TARGET_DIR/shipped"
instrumented="$out/instrumented/$host/shipped/busbar"
profile="$out/busbar.profdata"

# build DIRECTORY FLAG [LINKER OPTIONS]: the two builds may compile differently only by the flag, or their functions'
# names would not match. `--target` keeps the flag from build scripts and macros.
build() {
    directory=$1
    flag=$2
    shift 2
    RUSTFLAGS="${RUSTFLAGS:-} $flag" cargo rustc --locked --profile shipped --target "$host" \
        --target-dir "$out/$directory" -p busbar --bin busbar -- "$@"
}

echo "[1/3] compiling a program that counts its branches"
build instrumented -Cprofile-generate

if [ -z "$(find "$profile" -newer "$instrumented" 2>/dev/null)" ]; then
    echo "[2/3] running it under load"
    # Cargo must not reuse what it compiled with an older profile.
    rm -rf "$out/counts" "$out/optimised/$host"
    # With %m, all processes add to one file.
    LLVM_PROFILE_FILE="$out/counts/%m.profraw" broker/cli/dist/train.sh "$instrumented"
    # Without the nodes' counts, the whole broker would be compiled as cold code.
    if ! llvm-profdata show --counts --function=kafka7produce "$out"/counts/*.profraw | grep -q 'Block counts:.*[1-9]'; then
        echo "optimise: the nodes have written no counts" >&2
        exit 1
    fi
    llvm-profdata merge --output="$profile" "$out/counts"
fi

echo "[3/3] compiling with those counts"
# A compiler that is newer than the distribution has a libstdc++ that other hosts lack, so the program contains it.
# RocksDB's bindings ask for the shared one, but the linker takes an archive if it is alone in an earlier directory.
mkdir -p "$out/static"
ln -sf "$("${CXX:-c++}" -print-file-name=libstdc++.a)" "$out/static/"
build optimised "-Cprofile-use=$profile" -L "native=$out/static"
install "$out/optimised/$host/shipped/busbar" "$out/busbar"
echo "$out/busbar"
