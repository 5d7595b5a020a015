//! Allocates loopback ports to test processes that run at the same time.
//!
//! The port range is divided into blocks. A process claims a block by binding its first port (the guard) until the
//! process exits, and hands out the other ports once each. So no other test takes the port of a stopped node.

use std::{
    net::TcpListener,
    ops::Range,
    sync::{Mutex, MutexGuard, PoisonError},
};

use anyhow::bail;

/// Below the ephemeral ports, so that an outgoing connection can't take a stopped node's port. Also below the fixed
/// ports of the released fixtures.
const PORTS: Range<u16> = 15_000..27_000;
/// Large enough for a cluster of `busbar dev up`, whose peer ports are 100 above its client ports.
const BLOCK_PORTS: u16 = 120;

static ALLOCATOR: Mutex<Allocator> = Mutex::new(Allocator::new());

struct Allocator {
    guards: Vec<TcpListener>,
    /// The ports of the current block that have not been handed out.
    unused: Range<u16>,
}

impl Allocator {
    const fn new() -> Self {
        Self { guards: Vec::new(), unused: 0..0 }
    }

    /// Claims a block and returns its ports after the guard.
    fn claim_block(&mut self) -> anyhow::Result<Range<u16>> {
        let blocks = (PORTS.end - PORTS.start) / BLOCK_PORTS;
        // A random start avoids reusing the ports of the test that has just finished.
        let first = rand::random_range(0..blocks);
        for block in first..first + blocks {
            let start = PORTS.start + block % blocks * BLOCK_PORTS;
            if let Some(guard) = bind(start) {
                self.guards.push(guard);
                return Ok(start + 1..start + BLOCK_PORTS);
            }
        }
        bail!("no free port between {} and {}", PORTS.start, PORTS.end)
    }

    fn next_port(&mut self) -> anyhow::Result<u16> {
        loop {
            // An unrelated program may be using a port of the block.
            match self.unused.find(|port| bind(*port).is_some()) {
                Some(port) => return Ok(port),
                None => self.unused = self.claim_block()?,
            }
        }
    }
}

fn bind(port: u16) -> Option<TcpListener> {
    TcpListener::bind(("127.0.0.1", port)).ok()
}

fn allocator() -> MutexGuard<'static, Allocator> {
    ALLOCATOR.lock().unwrap_or_else(PoisonError::into_inner)
}

/// Hands out these ports before any others. The caller keeps other tests away from them.
pub fn prefer_ports(ports: Range<u16>) {
    allocator().unused = ports;
}

/// A free address on 127.0.0.1 that is reserved for this process and has not been returned before.
///
/// # Errors
/// No port is free.
pub fn free_address() -> anyhow::Result<String> {
    Ok(format!("127.0.0.1:{}", allocator().next_port()?))
}

/// Two addresses from [`free_address`]: one for clients and one for peers.
///
/// # Errors
/// No port is free.
pub fn free_addresses() -> anyhow::Result<[String; 2]> {
    Ok([free_address()?, free_address()?])
}

/// The first of 119 consecutive free ports that are reserved for this process, for a `--base-port` option.
///
/// # Errors
/// No block of ports is free.
pub fn free_base_port() -> anyhow::Result<u16> {
    let mut allocator = allocator();
    loop {
        let block = allocator.claim_block()?;
        if block.clone().all(|port| bind(port).is_some()) {
            return Ok(block.start);
        }
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use super::*;

    #[test]
    fn allocators_never_share_a_port() -> anyhow::Result<()> {
        // Allocators share no memory, like those of separate processes.
        let mut allocators = [Allocator::new(), Allocator::new()];
        let mut seen = BTreeSet::new();
        for _ in 0..2 * BLOCK_PORTS {
            for allocator in &mut allocators {
                let port = allocator.next_port()?;
                assert!(PORTS.contains(&port), "port {port}");
                assert!(seen.insert(port), "port {port}");
            }
        }
        Ok(())
    }
}
