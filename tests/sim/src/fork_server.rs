//! A fork server: an initialized but idle process that forks once per seed. Loading the executable for every seed would
//! take a tenth of a campaign's time.
//!
//! ```text
//!   campaign ── a line of arguments ─▶ server ── fork ─▶ run ── summary or panic message ─▶ campaign
//! ```
//! Invariant: a forked run behaves like one that is started alone. The server has one thread and has run no seed.

use std::{
    io::{self, BufRead as _, BufReader, Write as _},
    path::Path,
    process::{Child, ChildStdout, Command, Stdio},
};

use rustix::{
    process::{WaitOptions, waitpid},
    stdio::dup2_stderr,
};

use crate::{os, summary::Summary};

/// Terminates the output of a run.
const END: u8 = 0;

/// A handle to a fork server, which exits when the handle is dropped.
pub struct ForkServer {
    process: Child,
    output: BufReader<ChildStdout>,
}

impl ForkServer {
    /// Starts a server. `program` is `busbar-sim`.
    ///
    /// # Errors
    /// The program cannot be started.
    pub fn start(program: &Path) -> io::Result<Self> {
        let mut command = Command::new(program);
        let mut process = command.arg("--nursery").stdin(Stdio::piped()).stdout(Stdio::piped()).spawn()?;
        let output = process.stdout.take().ok_or(io::ErrorKind::BrokenPipe)?;
        Ok(Self { process, output: BufReader::new(output) })
    }

    /// Runs a seed in its own process. A run that exits without a summary has panicked, which is an anomaly.
    ///
    /// # Errors
    /// The server has exited.
    pub fn run(&mut self, seed: u64, arguments: &[String]) -> io::Result<Summary> {
        let own = [format!("--seed={seed}"), "--json".to_owned()];
        let mut request = serde_json::to_vec(&own.iter().chain(arguments).collect::<Vec<_>>())?;
        request.push(b'\n');
        self.process.stdin.as_mut().ok_or(io::ErrorKind::BrokenPipe)?.write_all(&request)?;
        let mut output = Vec::new();
        self.output.read_until(END, &mut output)?;
        if output.pop() != Some(END) {
            return Err(io::ErrorKind::UnexpectedEof.into());
        }
        let story = String::from_utf8_lossy(&output);
        let summary = story.lines().last().and_then(|last| serde_json::from_str(last).ok());
        Ok(summary.unwrap_or_else(|| Summary {
            seed,
            exit_code: 1,
            anomalies: [("panic".to_owned(), 1)].into(),
            story: story.clone().into_owned(),
            ..Summary::default()
        }))
    }
}

impl Drop for ForkServer {
    fn drop(&mut self) {
        // `wait` closes the server's stdin, which makes it exit.
        let _ = self.process.wait();
    }
}

/// Runs the server loop. Returns a run's arguments in each forked child, and `None` in the server at end of input.
///
/// # Errors
/// The campaign has closed the pipe, or the fork fails.
pub fn serve() -> io::Result<Option<Vec<String>>> {
    dup2_stderr(io::stdout())?;
    let mut requests = io::stdin().lock();
    let mut request = String::new();
    while requests.read_line(&mut request)? > 0 {
        let Some(run) = os::fork()? else { return Ok(Some(serde_json::from_str(&request)?)) };
        waitpid(Some(run), WaitOptions::empty())?;
        io::stdout().write_all(&[END])?;
        io::stdout().flush()?;
        request.clear();
    }
    Ok(None)
}
