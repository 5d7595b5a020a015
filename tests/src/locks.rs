//! Keeps tests apart that need a fixed port or the whole machine.
//!
//! These are file locks, so they work between the threads of `cargo test` and between the processes of nextest. A lock
//! blocks its thread without a deadline: every holder is a test with deadlines of its own.

use std::{cell::OnceCell, fs::File, io};

/// The test program. This path also opens after a rebuild has replaced the file.
const OWN_FILE: &str = "/proc/self/exe";

thread_local! {
    /// A test has a thread of its own, so the lock ends with the test. The locked file is the test program.
    static MACHINE: OnceCell<File> = const { OnceCell::new() };
}

/// Waits while another test has the whole machine, and keeps such tests waiting until this one ends.
pub(crate) fn share_machine() {
    MACHINE.with(|lock| {
        lock.get_or_init(|| open_shared().unwrap_or_else(|error| panic!("can't lock our own program file: {error}")));
    });
}

fn open_shared() -> io::Result<File> {
    let file = File::open(OWN_FILE)?;
    file.lock_shared()?;
    Ok(file)
}

/// Waits until no other test runs a program, and keeps the others waiting until the result is dropped. Meanwhile only
/// this thread may start programs.
///
/// # Errors
/// The test program can't be locked.
pub fn whole_machine() -> io::Result<WholeMachine> {
    share_machine();
    let file = MACHINE.with(|lock| lock.get().map(File::try_clone)).ok_or(io::ErrorKind::NotFound)??;

    // Two tests that kept their shared locks would wait for each other.
    file.unlock()?;
    file.lock()?;
    Ok(WholeMachine(file))
}

/// The lock of [`whole_machine`].
#[derive(Debug)]
#[must_use]
pub struct WholeMachine(File);

impl Drop for WholeMachine {
    fn drop(&mut self) {
        // With one test thread, the thread goes on to the next test.
        drop(self.0.lock_shared());
    }
}

/// Waits until no other test on this machine has this port, and keeps it until the result is dropped. A test with
/// several fixed ports locks the first.
///
/// # Errors
/// The lock file can't be created or locked.
pub fn fixed_port(port: u16) -> io::Result<File> {
    // A test that had a port and waited for the machine could deadlock with one that takes them in the other order.
    share_machine();

    let path = std::env::temp_dir().join(format!("busbar-test-port-{port}.lock"));
    // Another user's file can be opened, but not created again.
    let file = File::open(&path).or_else(|_| File::create(&path))?;
    file.lock()?;
    Ok(file)
}

#[cfg(test)]
mod tests {
    use std::thread;

    use super::*;
    use crate::ports::free_base_port;

    #[test]
    fn the_whole_machine_excludes_other_tests_until_it_is_dropped() -> anyhow::Result<()> {
        let can_share = || File::open(OWN_FILE).map(|file| file.try_lock_shared().is_ok());

        let machine = whole_machine()?;
        assert!(!can_share()?);

        drop(machine);
        assert!(can_share()?);
        thread::spawn(share_machine).join().expect("another test gets its lock");
        Ok(())
    }

    #[test]
    fn a_fixed_port_has_one_holder() -> anyhow::Result<()> {
        let port = free_base_port()?;
        let path = std::env::temp_dir().join(format!("busbar-test-port-{port}.lock"));

        let held = fixed_port(port)?;
        assert!(File::open(&path)?.try_lock().is_err());

        drop(held);
        File::open(&path)?.try_lock()?;
        Ok(std::fs::remove_file(path)?)
    }
}
