//! Takes the files that are modelled from where they ship, without their own tests, which need the rest of their crates.

use std::{env, error::Error, fs, path::Path};

const SHIPPED: [&str; 12] = [
    "broker/src/util/channel.rs",
    "broker/storage/src/cache.rs",
    "broker/storage/src/error.rs",
    "broker/storage/src/frame.rs",
    "broker/storage/src/frame/correct.rs",
    "broker/storage/src/group.rs",
    "broker/storage/src/group/damage.rs",
    "broker/storage/src/hard.rs",
    "broker/storage/src/replica_tombstone.rs",
    "broker/storage/src/queue.rs",
    "broker/storage/src/types.rs",
    "client/src/producer/buffer_pool.rs",
];

fn main() -> Result<(), Box<dyn Error>> {
    let out = env::var("OUT_DIR")?;
    for file in SHIPPED {
        let path = Path::new("../..").join(file);
        println!("cargo::rerun-if-changed={}", path.display());
        let text = fs::read_to_string(&path)?;
        let shipped = text.split("#[cfg(test)]").next().unwrap_or_default();
        // What an include begins with can't document the module around it.
        let name = path.file_name().ok_or("a file has a name")?;
        fs::write(Path::new(&out).join(name), shipped.replace("//!", "//"))?;
    }
    Ok(())
}
