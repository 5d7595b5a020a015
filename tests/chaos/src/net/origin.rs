//! Finds the process at the other end of a local connection. `/proc/net/tcp` gives the socket's inode, and
//! `/proc/PID/fd` gives its owner. This works only on Linux and for processes of the same user, which the nodes are.

use std::{
    fs,
    path::{Path, PathBuf},
};

/// The node that connected from port `theirs` to port `ours`, identified by the directory in its command line. Returns
/// `None` if the process has exited or closed the connection.
pub(super) fn find(theirs: u16, ours: u16, nodes: &[(u64, PathBuf)]) -> Option<u64> {
    let table = fs::read_to_string("/proc/net/tcp").ok()?;
    let socket = format!("socket:[{}]", inode(&table, theirs, ours)?);
    for process in fs::read_dir("/proc").ok()?.flatten() {
        // Entries of `/proc` that are not processes have no command line.
        let Ok(command) = fs::read(process.path().join("cmdline")) else { continue };
        let command = String::from_utf8_lossy(&command);
        let node = nodes.iter().find(|(_, dir)| names(&command, dir));
        if let Some((id, _)) = node.filter(|_| has_open(&process.path(), &socket)) {
            return Some(*id);
        }
    }
    None
}

/// Whether an argument of the command is a path inside the directory.
fn names(command: &str, dir: &Path) -> bool {
    command.split('\0').any(|argument| Path::new(argument).starts_with(dir))
}

fn has_open(process: &Path, socket: &str) -> bool {
    let files = fs::read_dir(process.join("fd")).into_iter().flatten().flatten();
    files.into_iter().any(|file| fs::read_link(file.path()).is_ok_and(|target| target.as_os_str() == socket))
}

/// Looks up a socket in the kernel's table. Its columns are `sl local_address rem_address st tx:rx tr:when retrnsmt uid
/// timeout inode ..`, with ports in hexadecimal.
fn inode(table: &str, local: u16, remote: u16) -> Option<&str> {
    let port = |address: &str| u16::from_str_radix(address.split(':').nth(1)?, 16).ok();
    table.lines().find_map(|line| {
        let fields: Vec<&str> = line.split_whitespace().collect();
        let is_it = port(fields.get(1)?) == Some(local) && port(fields.get(2)?) == Some(remote);
        fields.get(9).filter(|_| is_it).copied()
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_connection_is_found_in_the_kernels_table() {
        let table = "  sl  local_address rem_address   st tx_queue rx_queue tr tm->when retrnsmt   uid  timeout inode\n\
            0: 0100007F:1F90 00000000:0000 0A 00000000:00000000 00:00000000 00000000     0        0 11 1 0\n\
            1: 0100007F:1F90 0100007F:8000 01 00000000:00000000 00:00000000 00000000     0        0 22 1 0\n\
            2: 0100007F:8000 0100007F:1F90 01 00000000:00000000 00:00000000 00000000     0        0 33 1 0\n";
        assert_eq!(inode(table, 0x8000, 0x1f90), Some("33"));
        assert_eq!(inode(table, 0x1f90, 0x8000), Some("22"));
        assert_eq!(inode(table, 0x8001, 0x1f90), None);
        assert_eq!(inode("", 1, 1), None);
    }

    #[test]
    fn a_process_is_identified_by_its_directory() {
        let dir = Path::new("/tmp/x/node-1");
        assert!(names("busbar\0serve\0--config\0/tmp/x/node-1/node.toml\0", dir));
        assert!(!names("busbar\0serve\0--config\0/tmp/x/node-11/node.toml\0", dir));
    }
}
