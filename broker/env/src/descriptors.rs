//! The process's file descriptor limit and its allocation. Running out of descriptors in the middle of a write must not
//! happen, so each use gets its share at startup, and the resulting limits are reported.

use rustix::process::{Resource, getrlimit, setrlimit};

/// Listeners, peer links, pipes, the runtime's descriptors and briefly opened files.
const OTHERS: u64 = 160;
/// The range for the number of open segment files. A segment's index is also read while its log is opened.
const SEGMENTS_MIN: u64 = 16;
const SEGMENTS_MAX: u64 = 256;
const CONNECTIONS_MIN: u64 = 16;
/// The most pipes for sending records. Linux gives a user without privileges 64 MiB of pipes by default, and the user's
/// other programs need some.
const PIPES_MAX: u64 = 48;

/// Raises the process's soft limit to its hard limit. Returns the limit now in force, or `None` if it is unlimited.
pub fn raise_limit() -> Option<u64> {
    let mut limit = getrlimit(Resource::Nofile);
    if limit.current != limit.maximum {
        let before = limit.current;
        limit.current = limit.maximum;
        if let Err(error) = setrlimit(Resource::Nofile, limit) {
            tracing::warn!(%error, "can't raise the limit of open files to the hard limit");
            limit.current = before;
        }
    }
    limit.current
}

/// The descriptors allocated to each use.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Shares {
    /// Client connections.
    pub connections: usize,
    /// Segments kept open.
    pub segments: usize,
    /// Pipes for sending records, each with two descriptors.
    pub pipes: usize,
}

/// The descriptors of the HTTP port and its gateway.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct HttpShares {
    /// Connections of HTTP clients.
    pub connections: usize,
    /// The gateway's connections to other nodes.
    pub tunnels: usize,
}

/// The additional descriptors that HTTP gets when `limit` is high. HTTP's first 64 connections and 32 tunnels are
/// already counted in [`OTHERS`].
fn http_extra(limit: u64) -> u64 {
    (limit.saturating_sub(1024) / 4).min(4800)
}

/// Divides HTTP's part of `limit` into at most 1,024 connections and 3,872 tunnels. `None` means no limit.
pub fn http_shares(limit: Option<u64>) -> HttpShares {
    let extra = http_extra(limit.unwrap_or(u64::MAX)) as usize;
    // A fifth of the extra descriptors goes to connections, and the rest to tunnels.
    HttpShares { connections: 64 + extra / 5, tunnels: 32 + extra / 5 * 4 }
}

/// The most files that each RocksDB store keeps open.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct StoreShares {
    /// The state store.
    pub state: u16,
    /// The store of the key indexes.
    pub index: u16,
}

/// A store with more tables than open files reopens them for its reads. So the stores get up to 1,024 more files from a
/// `limit` that has room for all else. `None` means no limit.
pub fn store_shares(limit: Option<u64>) -> StoreShares {
    let extra = (limit.unwrap_or(u64::MAX).saturating_sub(16_384) / 8).min(1024) as u16;
    // The state is small, and each of its open tables has its block index in memory.
    let for_state = extra / 16;
    StoreShares { state: 32 + for_state, index: 48 + extra - for_state }
}

/// The limit is too low even for a node without clients.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("the limit of {limit} open files is too low, a node needs {needed}: raise the limit (ulimit -n, LimitNOFILE)")]
pub struct LimitTooLow {
    /// The process's limit.
    pub limit: u64,
    /// The minimum that a node needs.
    pub needed: u64,
}

/// Divides `limit` between a journal of `journal_files` files, the state store, segments, connections and pipes.
///
/// # Errors
/// [`LimitTooLow`].
pub fn allocate(limit: Option<u64>, journal_files: u64, connections_wanted: usize) -> Result<Shares, LimitTooLow> {
    // With direct I/O, each journal file is open twice.
    let stores = store_shares(limit);
    let fixed = 2 * (journal_files + 1) + u64::from(stores.state + stores.index) + OTHERS;
    let needed = fixed + SEGMENTS_MIN + CONNECTIONS_MIN;
    let limit = limit.unwrap_or(u64::MAX);
    if limit < needed {
        return Err(LimitTooLow { limit, needed });
    }

    // Segments get a quarter of what the fixed uses and HTTP leave, and connections get the remainder.
    let rest = (limit - fixed).saturating_sub(http_extra(limit)).max(SEGMENTS_MIN + CONNECTIONS_MIN);
    let segments = (rest / 4).clamp(SEGMENTS_MIN, SEGMENTS_MAX);
    let connections = connections_wanted.min(usize::try_from(rest - segments).unwrap_or(usize::MAX));
    // Pipes only save CPU, so they get what is left over.
    let pipes = ((rest - segments - connections as u64) / 2).min(PIPES_MAX);
    Ok(Shares { connections, segments: segments as usize, pipes: pipes as usize })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_use_gets_its_share() {
        let shares = |limit| allocate(limit, 8, 4096);
        assert_eq!(shares(None), Ok(Shares { connections: 4096, segments: 256, pipes: 48 }));
        assert_eq!(shares(Some(1 << 20)), Ok(Shares { connections: 4096, segments: 256, pipes: 48 }));
        let few = shares(Some(1024)).expect("enough to start");
        assert_eq!(few, Shares { connections: 575, segments: 191, pipes: 0 });
        assert!(2 * 9 + 32 + 48 + OTHERS + few.connections as u64 + few.segments as u64 <= 1024);
        assert_eq!(shares(Some(290)), Ok(Shares { connections: 16, segments: 16, pipes: 0 }));
        assert_eq!(shares(Some(289)), Err(LimitTooLow { limit: 289, needed: 290 }));
    }

    #[test]
    fn the_stores_get_more_files_only_from_a_limit_that_clients_do_not_need() {
        assert_eq!(store_shares(Some(1024)), StoreShares { state: 32, index: 48 });
        assert_eq!(store_shares(None), StoreShares { state: 96, index: 1008 });
        for limit in [16_384, 20_000, 24_576] {
            assert_eq!(allocate(Some(limit), 8, 4096), allocate(None, 8, 4096), "{limit}");
        }
    }
}
