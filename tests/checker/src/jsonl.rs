//! Reads a history of JSON lines in one pass. A hash of the lines identifies the history in the report.

use std::{
    fmt,
    io::{self, BufRead},
};

use serde::Serialize;
use twox_hash::XxHash3_128;

use crate::{checker::Checker, event::Event, report::Report};

/// A report and the hash of its history.
#[derive(Clone, Debug, Serialize)]
pub struct HashedReport {
    /// The checker's report.
    #[serde(flatten)]
    pub report: Report,
    /// The hash of all lines of the history.
    pub history: String,
}

impl HashedReport {
    /// The void report of a run that produced no usable history.
    pub fn void(reason: String) -> Self {
        Self { report: Report::void(reason), history: "none".to_owned() }
    }

    /// Combines two reports and lists both hashes.
    #[must_use]
    pub fn join(self, other: Self) -> Self {
        Self { report: self.report.join(other.report), history: format!("{} {}", self.history, other.history) }
    }
}

impl fmt::Display for HashedReport {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}history      {}", self.report, self.history)
    }
}

/// Checks a history of JSON lines.
///
/// # Errors
/// Reading fails, or a line is not an event.
pub fn check_lines(mut input: impl BufRead) -> io::Result<HashedReport> {
    let mut checker = Checker::default();
    let mut hash = 0;
    let mut line = Vec::new();
    for number in 1.. {
        line.clear();
        if input.read_until(b'\n', &mut line)? == 0 {
            break;
        }
        // Each line's hash is the seed for the next line's.
        hash = XxHash3_128::oneshot_with_seed(hash as u64, &line);
        let event: Event = serde_json::from_slice(&line)
            .map_err(|error| io::Error::new(io::ErrorKind::InvalidData, format!("line {number}: {error}")))?;
        checker.observe(&event);
    }
    Ok(HashedReport { report: checker.finish(), history: format!("{hash:032x}") })
}
