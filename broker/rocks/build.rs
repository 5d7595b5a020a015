//! Records where a shared RocksDB is, so that the program starts without `LD_LIBRARY_PATH`. A link argument reaches
//! only its own package, so `busbar` runs this script too.

use std::{env, path::PathBuf};

fn main() {
    println!("cargo::rerun-if-env-changed=ROCKSDB_LIB_DIR");
    println!("cargo::rerun-if-env-changed=ROCKSDB_STATIC");
    if let Some(directory) = shared_library_directory() {
        println!("cargo::rustc-link-arg=-Wl,-rpath,{}", directory.display());
    }
}

fn shared_library_directory() -> Option<PathBuf> {
    if env::var_os("ROCKSDB_STATIC").is_some() {
        return None;
    }
    let link = PathBuf::from(env::var_os("ROCKSDB_LIB_DIR")?).join("librocksdb.so");
    // The libraries that RocksDB needs are beside the file, and not beside a link to it.
    let library = link.canonicalize().ok()?;
    library.parent().map(PathBuf::from)
}
