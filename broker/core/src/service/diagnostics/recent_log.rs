//! The newest lines of the process's log, kept in memory for `busbar debug bundle`. A node can't read them back
//! otherwise, because it logs to stderr.

use std::{collections::VecDeque, io};

use parking_lot::Mutex;

/// The most text that is kept.
const BYTES_MAX: usize = 1 << 20;
/// A longer line is cut, so that a few lines can't push out all others.
const LINE_BYTES_MAX: usize = 4 << 10;

/// A bounded buffer of log lines. Each write is one line.
#[derive(Default)]
pub struct RecentLog(Mutex<Lines>);

#[derive(Default)]
struct Lines {
    kept: VecDeque<String>,
    bytes: usize,
    dropped: u64,
}

impl RecentLog {
    /// The lines, oldest first, and the number of earlier ones that were dropped.
    pub(super) fn read(&self) -> (String, u64) {
        let lines = self.0.lock();
        (lines.kept.iter().map(String::as_str).collect(), lines.dropped)
    }

    fn push(&self, line: String) {
        let mut lines = self.0.lock();
        lines.bytes += line.len();
        lines.kept.push_back(line);

        while lines.bytes > BYTES_MAX {
            let Some(oldest) = lines.kept.pop_front() else { break };
            lines.bytes -= oldest.len();
            lines.dropped += 1;
        }
    }
}

impl io::Write for &RecentLog {
    fn write(&mut self, line: &[u8]) -> io::Result<usize> {
        let mut text = String::from_utf8_lossy(&line[..line.len().min(LINE_BYTES_MAX)]).into_owned();
        if line.len() > LINE_BYTES_MAX {
            text.push_str(" [cut]\n");
        }
        self.push(text);
        Ok(line.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use std::io::Write as _;

    use super::*;

    #[test]
    fn the_oldest_lines_are_dropped_and_a_long_one_is_cut() {
        let log = RecentLog::default();
        let long = "é".repeat(BYTES_MAX);
        for line in [["first\n"].as_slice(), &[long.as_str(); 300], &["last\n"]].concat() {
            (&log).write_all(line.as_bytes()).unwrap();
        }

        let (text, dropped) = log.read();
        assert!(text.len() <= BYTES_MAX);
        assert!(!text.contains("first"));
        assert!(text.ends_with("é [cut]\nlast\n"));
        assert_eq!(text.lines().count() as u64 + dropped, 302);
    }
}
