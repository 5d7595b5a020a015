//! Writes to stderr on a thread of its own, so that a reader which hangs can't stop the work.
//!
//! Invariants: lines keep their order. A caller waits briefly for its line, so with a working reader a line is out
//! before its request is answered, and a kill loses none. A line that does not fit into the queue, or can't be written,
//! is counted, and the count is reported once lines get through again.

use std::{
    collections::VecDeque,
    io::{self, Write},
    sync::{Arc, LazyLock, OnceLock},
    thread,
    time::{Duration, Instant},
};

use busbar_broker::service::diagnostics::DroppedLines;
use parking_lot::{Condvar, Mutex};

/// The most text that waits when a diagnostic is added.
const DIAGNOSTIC_BYTES_MAX: usize = 1 << 20;
/// The same for an audit record. It is higher, so that a flood of diagnostics leaves room for them.
const AUDIT_BYTES_MAX: usize = 8 << 20;
/// How long a caller waits for its line to be written.
const WAIT_MAX: Duration = Duration::from_millis(50);
/// How long callers don't wait after one has waited in vain. That bounds what a slow reader costs.
const WAIT_PAUSE: Duration = Duration::from_secs(1);
/// How long a process that a supervisor restarts waits for its last lines.
pub(crate) const EXIT_WAIT: Duration = Duration::from_secs(2);

static STDERR: LazyLock<Arc<Queue>> = LazyLock::new(|| Queue::start(io::stderr(), report));
static REPORTER: OnceLock<fn(DroppedLines)> = OnceLock::new();

/// A writer for stderr. Each write is one line, with its line end.
#[derive(Clone, Copy, Debug)]
pub(crate) enum Stderr {
    Diagnostic,
    Audit,
}

impl Stderr {
    pub(crate) fn print(self, line: Vec<u8>) {
        STDERR.push(self, line);
    }

    fn count_in(self, dropped: &mut DroppedLines) {
        match self {
            Self::Diagnostic => dropped.diagnostics += 1,
            Self::Audit => dropped.audit_records += 1,
        }
    }
}

impl Write for Stderr {
    fn write(&mut self, line: &[u8]) -> io::Result<usize> {
        self.print(line.to_vec());
        Ok(line.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

/// Waits until all lines are written, or for at most `limit`.
pub(crate) fn flush(limit: Duration) {
    if let Some(queue) = LazyLock::get(&STDERR) {
        queue.flush(limit);
    }
}

/// The lines that this process has dropped.
pub(crate) fn dropped() -> DroppedLines {
    LazyLock::get(&STDERR).map(|queue| queue.state.lock().dropped).unwrap_or_default()
}

/// Lets a log report dropped lines in its own format.
pub(crate) fn report_drops_with(reporter: fn(DroppedLines)) {
    REPORTER.get_or_init(|| reporter);
}

fn report(dropped: DroppedLines) {
    if let Some(reporter) = REPORTER.get() {
        return reporter(dropped);
    }
    let line = format!("warning: stderr took no text for a time; messages dropped: {}\n", dropped.diagnostics);
    Stderr::Diagnostic.print(line.into_bytes());
}

#[derive(Default)]
struct Queue {
    state: Mutex<State>,
    added: Condvar,
    written: Condvar,
}

#[derive(Default)]
struct State {
    lines: VecDeque<(Stderr, Vec<u8>)>,
    /// The text of the lines that are not finished, including the one that is being written.
    bytes: usize,
    /// How many lines have been queued, and how many of those are finished.
    added: u64,
    finished: u64,
    /// Until this time, callers don't wait.
    paused_until: Option<Instant>,
    dropped: DroppedLines,
    unreported: DroppedLines,
}

impl State {
    fn count_drop(&mut self, kind: Stderr) {
        kind.count_in(&mut self.dropped);
        kind.count_in(&mut self.unreported);
    }
}

impl Queue {
    fn start(output: impl Write + Send + 'static, report: impl Fn(DroppedLines) + Send + 'static) -> Arc<Self> {
        let queue = Arc::new(Self::default());
        let writing = queue.clone();
        thread::spawn(move || writing.write_all(output, report));
        queue
    }

    fn push(&self, kind: Stderr, line: Vec<u8>) {
        let bytes_max = match kind {
            Stderr::Diagnostic => DIAGNOSTIC_BYTES_MAX,
            Stderr::Audit => AUDIT_BYTES_MAX,
        };
        let mut state = self.state.lock();
        if state.bytes >= bytes_max {
            return state.count_drop(kind);
        }
        state.bytes += line.len();
        state.lines.push_back((kind, line));
        state.added += 1;
        self.added.notify_one();

        if state.paused_until.is_some_and(|until| Instant::now() < until) {
            return;
        }
        let number = state.added;
        if self.written.wait_while_for(&mut state, |state| state.finished < number, WAIT_MAX).timed_out() {
            state.paused_until = Some(Instant::now() + WAIT_PAUSE);
        }
    }

    fn flush(&self, limit: Duration) {
        self.written.wait_while_for(&mut self.state.lock(), |state| state.finished < state.added, limit);
    }

    fn write_all(&self, mut output: impl Write, report: impl Fn(DroppedLines)) {
        loop {
            let (kind, line) = self.next_line();
            // A line is one write, so that a pipe does not mix it with the lines of another process.
            let is_written = output.write_all(&line).is_ok();

            let mut state = self.state.lock();
            state.bytes -= line.len();
            if !is_written {
                state.count_drop(kind);
            } else if state.lines.is_empty() && state.unreported != DroppedLines::default() {
                let unreported = std::mem::take(&mut state.unreported);
                // The report comes back through the queue, and this thread must not wait for itself.
                state.paused_until = Some(Instant::now() + WAIT_PAUSE);
                parking_lot::MutexGuard::unlocked(&mut state, || report(unreported));
            }
            state.finished += 1;
            self.written.notify_all();
        }
    }

    fn next_line(&self) -> (Stderr, Vec<u8>) {
        let mut state = self.state.lock();
        loop {
            if let Some(line) = state.lines.pop_front() {
                return line;
            }
            self.added.wait(&mut state);
        }
    }
}

#[cfg(test)]
mod tests {
    use std::{io::Read as _, sync::mpsc};

    use super::*;

    const LINE_BYTES: usize = 1 << 10;

    #[test]
    fn a_reader_that_hangs_costs_diagnostics_first_and_is_told_how_many() {
        let (mut reader, writer) = io::pipe().unwrap();
        let (reports, reported) = mpsc::channel();
        let queue = Queue::start(writer, move |dropped| reports.send(dropped).unwrap());

        let diagnostics = 4 * DIAGNOSTIC_BYTES_MAX / LINE_BYTES;
        (0..diagnostics).for_each(|_| queue.push(Stderr::Diagnostic, vec![b'd'; LINE_BYTES]));
        queue.push(Stderr::Audit, vec![b'a'; LINE_BYTES]);
        assert_eq!(queue.state.lock().dropped.audit_records, 0);
        let audit_records = 2 * AUDIT_BYTES_MAX / LINE_BYTES;
        (1..audit_records).for_each(|_| queue.push(Stderr::Audit, vec![b'a'; LINE_BYTES]));

        let dropped = queue.state.lock().dropped;
        assert!(dropped.diagnostics > 0);
        assert!(dropped.audit_records > 0);
        let kept = [(b'd', diagnostics, dropped.diagnostics), (b'a', audit_records, dropped.audit_records)];
        for (letter, lines, lost) in kept {
            let mut text = vec![0; (lines - lost as usize) * LINE_BYTES];
            reader.read_exact(&mut text).unwrap();
            assert!(text.iter().all(|byte| *byte == letter));
        }
        assert_eq!(reported.recv().unwrap(), dropped);
    }

    #[test]
    fn a_line_that_fails_is_counted() {
        let (reader, writer) = io::pipe().unwrap();
        drop(reader);
        let queue = Queue::start(writer, |_| {});
        queue.push(Stderr::Audit, b"change\n".to_vec());
        queue.flush(Duration::MAX);
        assert_eq!(queue.state.lock().dropped, DroppedLines { diagnostics: 0, audit_records: 1 });
    }
}
