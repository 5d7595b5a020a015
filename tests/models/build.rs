//! Copies the modelled source files out of their crates, without their unit tests, which need the rest of those crates.

use std::{env, error::Error, fs, path::Path};

/// The name of each module in this crate, and the file that ships.
const SHIPPED: [(&str, &str); 13] = [
    ("channel", "broker/env/src/util/channel.rs"),
    ("cache", "broker/storage/src/cache.rs"),
    ("error", "broker/storage/src/error.rs"),
    ("frame", "broker/storage/src/frame/mod.rs"),
    ("correct", "broker/storage/src/frame/correct.rs"),
    ("slots", "broker/storage/src/group/slots.rs"),
    ("state", "broker/storage/src/group/state/mod.rs"),
    ("hard_state", "broker/storage/src/hard_state.rs"),
    ("queue", "broker/storage/src/journal/queue.rs"),
    ("replica_tombstone", "broker/storage/src/replica_tombstone.rs"),
    ("types", "broker/storage/src/types.rs"),
    ("buffer_pool", "client/src/producer/buffer_pool.rs"),
    ("partition_table", "client/src/partition_table.rs"),
];

fn main() -> Result<(), Box<dyn Error>> {
    let out = env::var("OUT_DIR")?;
    for (module, file) in SHIPPED {
        let path = Path::new("../..").join(file);
        println!("cargo::rerun-if-changed={}", path.display());
        let text = fs::read_to_string(&path)?;
        let shipped = text.split("#[cfg(test)]").next().unwrap_or_default();
        // An included file cannot contain inner doc comments.
        fs::write(Path::new(&out).join(format!("{module}.rs")), shipped.replace("//!", "//"))?;
    }
    Ok(())
}
