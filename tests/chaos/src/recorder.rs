//! Records the history of a run. One lock gives the events their order and their timestamps.
//!
//! Invariant: a client records the invocation before it calls the broker, and the outcome after the call returns. So an
//! operation that the history shows as complete really was complete.

use std::{
    collections::BTreeSet,
    fs::File,
    io::{self, BufWriter, Write as _},
    path::Path,
    sync::{
        Mutex, MutexGuard, PoisonError,
        atomic::{AtomicU32, AtomicU64, Ordering},
    },
    time::Instant,
};

use busbar_checker::{Event, Kind, Op};

use crate::monitor::Monitor;

/// Timestamps events and passes them to a file or to a [`Monitor`].
#[derive(Debug)]
pub(crate) struct Recorder {
    started: Instant,
    sink: Mutex<Sink>,
    processes: AtomicU32,
    values: AtomicU64,
    acknowledged: AtomicU64,
}

#[derive(Debug)]
enum Sink {
    /// `error` is the first failed write, after which the file is incomplete.
    File {
        out: BufWriter<File>,
        error: Option<io::Error>,
        /// The values whose sends have no outcome yet.
        open: BTreeSet<u64>,
    },
    Monitor(Box<Monitor>),
}

impl Recorder {
    /// A recorder that writes JSON lines to `file`.
    pub(crate) fn create(file: &Path) -> io::Result<Self> {
        Ok(Self::new(Sink::File { out: BufWriter::new(File::create(file)?), error: None, open: BTreeSet::new() }))
    }

    /// A recorder that passes the events to a [`Monitor`] and does not store them.
    pub(crate) fn with_monitor() -> Self {
        Self::new(Sink::Monitor(Box::default()))
    }

    fn new(sink: Sink) -> Self {
        Self {
            started: Instant::now(),
            sink: Mutex::new(sink),
            processes: AtomicU32::new(1),
            values: AtomicU64::new(0),
            acknowledged: AtomicU64::new(0),
        }
    }

    /// Allocates a process id for a new client.
    pub(crate) fn process(&self) -> u32 {
        self.processes.fetch_add(1, Ordering::Relaxed)
    }

    /// Allocates a value that has not been sent yet. Values count up from 0.
    pub(crate) fn value(&self) -> u64 {
        self.values.fetch_add(1, Ordering::Relaxed)
    }

    /// The number of records acknowledged so far.
    pub(crate) fn acknowledged(&self) -> u64 {
        self.acknowledged.load(Ordering::Relaxed)
    }

    /// The values whose sends have no outcome yet. A recorder with a monitor does not track them.
    pub(crate) fn open_sends(&self) -> BTreeSet<u64> {
        match &*self.sink() {
            Sink::File { open, .. } => open.clone(),
            Sink::Monitor(_) => BTreeSet::new(),
        }
    }

    pub(crate) fn record(&self, process: u32, kind: Kind, op: Op) {
        if matches!((&op, kind), (Op::Send { .. }, Kind::Ok)) {
            self.acknowledged.fetch_add(1, Ordering::Relaxed);
        }
        let mut sink = self.sink();
        let event = Event { time: self.now(), process, kind, op };
        match &mut *sink {
            Sink::File { out, error, open } => {
                match event.op {
                    Op::Send { value, .. } if kind == Kind::Invoke => _ = open.insert(value),
                    Op::Send { value, .. } => _ = open.remove(&value),
                    _ => {}
                }
                let written = serde_json::to_writer(&mut *out, &event).map_err(io::Error::from);
                if let Err(failure) = written.and_then(|()| out.write_all(b"\n")) {
                    error.get_or_insert(failure);
                }
            }
            Sink::Monitor(monitor) => monitor.observe(&event),
        }
    }

    /// Calls `access` with the monitor and the current time of the history.
    ///
    /// # Panics
    /// The recorder was not created by [`Self::with_monitor`].
    pub(crate) fn monitor<T>(&self, access: impl FnOnce(&mut Monitor, u64) -> T) -> T {
        let Sink::Monitor(monitor) = &mut *self.sink() else { panic!("the recorder has no monitor") };
        access(monitor, self.now())
    }

    /// Flushes the history file.
    ///
    /// # Errors
    /// This write or an earlier one failed.
    pub(crate) fn finish(&self) -> io::Result<()> {
        let Sink::File { out, error, .. } = &mut *self.sink() else { return Ok(()) };
        out.flush()?;
        error.take().map_or(Ok(()), Err)
    }

    /// Nanoseconds since the start. Call it with the sink locked, so that times never go back.
    fn now(&self) -> u64 {
        u64::try_from(self.started.elapsed().as_nanos()).unwrap_or(u64::MAX)
    }

    fn sink(&self) -> MutexGuard<'_, Sink> {
        // A task that panicked while writing left at most a partial line, which the checker reports.
        self.sink.lock().unwrap_or_else(PoisonError::into_inner)
    }
}
