#!/bin/sh
# program.sh CLIENT PROTO OUT [DELIVERY]: compiles program.rs as an application would, against the busbar-client,
# busbar-proto and busbar-delivery in those directories, with the client's default features.
set -eu

here=$(cd "$(dirname "$0")" && pwd)
crate=$(mktemp -d)
trap 'rm -rf "$crate"' EXIT
cat >"$crate/Cargo.toml" <<END
[package]
name = "application"
edition = "2024"

[[bin]]
name = "application"
path = "$here/program.rs"

[dependencies]
anyhow = "1"
busbar-client = { path = "$1" }
tokio = { version = "1", features = ["full"] }

[patch.crates-io]
busbar-proto = { path = "$2" }
${4:+busbar-delivery.path = '$4'}

[profile.dev]
debug = false
END
cp "$here/../../Cargo.lock" "$crate"
cargo build --quiet --manifest-path "$crate/Cargo.toml" --target-dir "$CARGO_TARGET_DIR/application"
cp "$CARGO_TARGET_DIR/application/debug/application" "$3"
