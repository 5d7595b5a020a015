//! Finds the cluster that `busbar dev up` runs.

use std::path::Path;

use crate::cluster::address::DEFAULT_PORT;

/// The default directory of a local cluster.
pub const LOCAL_DIR: &str = ".busbar-dev";

/// The default client addresses of a local cluster in any directory. The first is also the default of `busbar serve`.
pub fn default_servers() -> String {
    [0, 1, 2].map(|node| format!("127.0.0.1:{}", DEFAULT_PORT + node)).join(",")
}

/// Whether the current directory or one above it has a local cluster, running or not.
pub(super) fn is_near() -> bool {
    std::env::current_dir().is_ok_and(|dir| dir.ancestors().any(|dir| dir.join(LOCAL_DIR).exists()))
}

/// The addresses of the running nodes of the local cluster in the current directory, if there are any.
#[cfg(feature = "contexts")]
pub(super) fn servers(has_argument: fn(u32, &str) -> bool) -> Option<String> {
    let dir = std::path::absolute(LOCAL_DIR).ok()?;
    let file: serde_json::Value = serde_json::from_slice(&super::read_file(&dir.join("cluster.json")).ok()?).ok()?;

    // Process ids are reused, so a node runs only if its process has the node's configuration as an argument.
    let running = file["nodes"].as_array()?.iter().filter_map(|node| {
        let config = dir.join(format!("node-{}/node.toml", node["id"].as_u64()?));
        let pid = u32::try_from(node["pid"].as_u64()?).ok()?;
        node["address"].as_str().filter(|_| has_argument(pid, &config.display().to_string()))
    });
    Some(running.collect::<Vec<_>>().join(",")).filter(|servers| !servers.is_empty())
}

/// A local cluster usually has the default addresses, so a warning is enough.
#[cfg(not(feature = "contexts"))]
pub(super) fn servers(_: fn(u32, &str) -> bool) -> Option<String> {
    if Path::new(LOCAL_DIR).exists() {
        tracing::warn!("the addresses in {LOCAL_DIR} are not read without the feature `contexts` of busbar-client");
    }
    None
}

/// Whether the process `pid` runs with this argument. A system without `/proc` can't tell, so the process is trusted.
pub(crate) fn has_argument(pid: u32, argument: &str) -> bool {
    let line = std::fs::read(format!("/proc/{pid}/cmdline")).unwrap_or_default();
    line.split(|&byte| byte == 0).any(|part| part == argument.as_bytes()) || !Path::new("/proc/self").exists()
}
