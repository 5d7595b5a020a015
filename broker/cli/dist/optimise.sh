#!/bin/sh
# Builds shipped/busbar in the target directory, with profile-guided optimisation. `make shipped` calls it.
set -eu

host=$(rustc --print host-tuple)
out="$CARGO_TARGET_DIR/shipped"
instrumented="$out/instrumented/$host/shipped/busbar"
profile="$out/busbar.profdata"

# build DIRECTORY FLAG: the two builds may differ only in the flag, or their functions' names would not match.
# `--target` keeps the flag from build scripts and macros.
build() {
    RUSTFLAGS="${RUSTFLAGS:-} $2" cargo build --locked --profile shipped --target "$host" --target-dir "$out/$1" \
        -p busbar --bin busbar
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
build optimised "-Cprofile-use=$profile"
install "$out/optimised/$host/shipped/busbar" "$out/busbar"
echo "$out/busbar"
