//! Finds and kills the descendants of this process.
//!
//! On Linux, a process that [adopts orphans](adopt_orphans) stays an ancestor of all that it has started, whatever groups
//! and sessions those create. Other systems show no descendants, so only a known process group is reached there.

use std::{collections::BTreeMap, fs, time::Duration};

use rustix::process::{Pid, Signal, getpgrp, getpid, kill_process, kill_process_group};

/// The pause before killed processes are looked for again.
const KILL_INTERVAL: Duration = Duration::from_millis(5);

/// A process that has not exited.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Process {
    pub(super) id: Pid,
    pub(super) parent: Pid,
    pub(super) group: Pid,
    pub(super) session: Pid,
}

impl Process {
    /// Parses `/proc/PID/stat`. The name in parentheses may hold any bytes, so the fields are counted from its end.
    fn parse(id: Pid, stat: &[u8]) -> Option<Self> {
        let after_name = std::str::from_utf8(stat.rsplit(|byte| *byte == b')').next()?).ok()?;
        let fields = Vec::from_iter(after_name.split_ascii_whitespace());
        let [state, parent, group, session, ..] = fields[..] else { return None };
        let threads = *fields.get(17)?;
        // A process whose first thread has ended shows as a zombie, although its other threads work.
        if matches!(state, "Z" | "X") && matches!(threads, "0" | "1") {
            return None;
        }
        Some(Self { id, parent: pid(parent)?, group: pid(group)?, session: pid(session)? })
    }
}

fn pid(text: &str) -> Option<Pid> {
    text.parse::<i32>().ok().filter(|id| *id > 0).and_then(Pid::from_raw)
}

/// Makes this process, in place of init, the parent of each descendant whose own parent exits.
pub(super) fn adopt_orphans() -> anyhow::Result<()> {
    #[cfg(target_os = "linux")]
    anyhow::Context::context(rustix::process::set_child_subreaper(Some(getpid())), "can't adopt orphaned processes")?;
    Ok(())
}

/// The children of this process that pass `is_wanted`, with all their descendants.
pub(super) fn descendants(is_wanted: impl Fn(&Process) -> bool) -> Vec<Process> {
    let found = scan(&is_wanted);
    // A scan is not atomic, and can miss a process whose parent exits meanwhile.
    if found.is_empty() { scan(&is_wanted) } else { found }
}

fn scan(is_wanted: &impl Fn(&Process) -> bool) -> Vec<Process> {
    let mut by_parent: BTreeMap<i32, Vec<Process>> = BTreeMap::new();
    for entry in fs::read_dir("/proc").into_iter().flatten().flatten() {
        let Some(id) = entry.file_name().to_str().and_then(pid) else { continue };
        let Ok(stat) = fs::read(entry.path().join("stat")) else { continue };
        if let Some(process) = Process::parse(id, &stat) {
            by_parent.entry(process.parent.as_raw_pid()).or_default().push(process);
        }
    }

    let mut unvisited = by_parent.remove(&getpid().as_raw_pid()).unwrap_or_default();
    unvisited.retain(is_wanted);
    let mut found = Vec::new();
    while let Some(process) = unvisited.pop() {
        unvisited.extend(by_parent.remove(&process.id.as_raw_pid()).unwrap_or_default());
        found.push(process);
    }
    found
}

/// Kills the [`descendants`], and waits until they are gone. Returns the number of those that this user may not kill.
pub(super) async fn kill(is_wanted: impl Fn(&Process) -> bool) -> usize {
    loop {
        let found = descendants(&is_wanted);
        let mut refused = 0;
        for process in &found {
            refused += usize::from(kill_process(process.id, Signal::KILL) == Err(rustix::io::Errno::PERM));
            // A signal to the group also reaches the children that the process has started since the scan.
            if process.group != getpgrp() {
                let _ = kill_process_group(process.group, Signal::KILL);
            }
        }
        if refused == found.len() {
            return refused;
        }
        tokio::time::sleep(KILL_INTERVAL).await;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_name_does_not_shift_the_fields_and_only_a_zombie_without_threads_is_gone() {
        let [id, parent, group, session] = ["9", "2", "3", "4"].map(|text| pid(text).unwrap());
        for (state, threads, is_alive) in [("S", 1, true), ("T", 1, true), ("Z", 2, true), ("Z", 1, false)] {
            let fields = format!(") {state} 2 3 4 0 -1 0 0 0 0 0 0 0 0 0 20 0 {threads} 0 77\n");
            let stat = [b"9 (a) Z 7 7 7\n\xff".as_slice(), fields.as_bytes()].concat();
            let want = is_alive.then_some(Process { id, parent, group, session });
            assert_eq!(Process::parse(id, &stat), want, "{state} with {threads} threads");
        }
    }
}
