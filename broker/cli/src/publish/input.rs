//! The lines that `pub` takes from its arguments, a file or stdin. A thread reads ahead by a few chunks and then
//! blocks, so a program that writes to `pub` waits whenever `pub` does.

use std::{
    collections::VecDeque,
    fs::File,
    io::{self, Read},
    os::fd::AsFd,
    path::Path,
    time::Duration,
};

use anyhow::Context;
use tokio::sync::mpsc;

use super::{
    lines::{Line, Splitter},
    not_lines::NotLines,
};

const READ_BYTES: usize = 64 << 10;
const CHUNKS_AHEAD: usize = 2;
/// A pipe or terminal that delivers nothing for this long is idle.
const IDLE_AFTER: Duration = Duration::from_millis(100);

/// The lines that one read completed.
struct Chunk {
    lines: Vec<Line>,
    /// The bytes read since the start of the input.
    bytes_read: u64,
    /// Whether a part of a further line has arrived without its end.
    has_open_line: bool,
}

/// An open file or stdin, from which nothing has been read.
pub(super) struct Source {
    file: File,
    name: String,
    is_stdin: bool,
}

impl Source {
    /// Opens `path`, or stdin without one.
    pub(super) fn open(path: Option<&Path>) -> anyhow::Result<Self> {
        let (name, file) = match path {
            Some(path) => (path.display().to_string(), File::open(path)),
            None => ("stdin".to_owned(), io::stdin().as_fd().try_clone_to_owned().map(File::from)),
        };
        Ok(Self { file: file.with_context(|| format!("can't read {name}"))?, name, is_stdin: path.is_none() })
    }

    /// Reads until the end, an error, or until the receiver is dropped.
    fn read(
        mut self,
        mut splitter: Splitter,
        mut not_lines: Option<NotLines>,
        chunks: &mpsc::Sender<anyhow::Result<Chunk>>,
    ) -> anyhow::Result<()> {
        let mut buffer = vec![0; READ_BYTES];
        let mut bytes_read = 0;
        loop {
            let count = match self.file.read(&mut buffer) {
                Err(error) if error.kind() == io::ErrorKind::Interrupted => continue,
                read => read.with_context(|| format!("can't read {}", self.name))?,
            };
            bytes_read += count as u64;

            let mut lines = Vec::new();
            let fed = splitter.feed(&buffer[..count], &mut lines);
            if let Some(not_lines) = &mut not_lines {
                not_lines.check(&lines).with_context(|| self.name.clone())?;
            }
            // The lines before an invalid one are still published, so the chunk is sent before `fed` is checked.
            let sent = chunks.blocking_send(Ok(Chunk { lines, bytes_read, has_open_line: splitter.has_open_line() }));
            fed.with_context(|| format!("{}, line {}", self.name, splitter.next_number()))?;
            if count == 0 || sent.is_err() {
                return Ok(());
            }
        }
    }
}

/// A queue of lines. A line stays in it until it is handed to the producer.
pub(super) struct Input {
    /// What messages call the input: a path, "stdin" or "the arguments".
    pub(super) name: String,
    /// The size of a regular file.
    pub(super) file_bytes: Option<u64>,
    pub(super) bytes_read: u64,
    /// A pipe or terminal on stdin, which may never end.
    is_stream: bool,
    lines: VecDeque<Line>,
    has_open_line: bool,
    chunks: Option<mpsc::Receiver<anyhow::Result<Chunk>>>,
}

impl Input {
    /// Each message is a line, whatever it contains.
    pub(super) fn of_messages(messages: &[String]) -> Self {
        let lines = messages.iter().zip(1..).map(|(message, number)| Line { number, bytes: message.clone().into() });
        Self::of_lines(lines.collect())
    }

    /// Arguments that are split already.
    pub(super) fn of_lines(lines: Vec<Line>) -> Self {
        Self {
            name: "the arguments".to_owned(),
            file_bytes: None,
            bytes_read: 0,
            is_stream: false,
            lines: lines.into(),
            has_open_line: false,
            chunks: None,
        }
    }

    /// Starts reading, on a separate thread because a read can't be cancelled.
    pub(super) fn read(source: Source, splitter: Splitter, not_lines: Option<NotLines>) -> Self {
        let (sender, receiver) = mpsc::channel(CHUNKS_AHEAD);
        let file_bytes = source.file.metadata().ok().filter(|metadata| metadata.is_file()).map(|file| file.len());
        let name = source.name.clone();
        let is_stream = source.is_stdin && file_bytes.is_none();

        tokio::task::spawn_blocking(move || {
            if let Err(error) = source.read(splitter, not_lines, &sender) {
                // Without a receiver, the command is ending for another reason.
                let _ = sender.blocking_send(Err(error));
            }
        });
        Self { name, file_bytes, is_stream, chunks: Some(receiver), ..Self::of_messages(&[]) }
    }

    /// Waits for the first line in the queue; `None` at the end of the input. Cancel safe.
    pub(super) async fn peek(&mut self) -> anyhow::Result<Option<Line>> {
        while self.lines.is_empty() {
            let Some(chunks) = &mut self.chunks else { break };
            let Some(chunk) = chunks.recv().await.transpose()? else { break };
            self.lines = chunk.lines.into();
            self.bytes_read = chunk.bytes_read;
            self.has_open_line = chunk.has_open_line;
        }
        Ok(self.lines.front().cloned())
    }

    /// Removes the line that [`Self::peek`] returned.
    pub(super) fn advance(&mut self) {
        self.lines.pop_front();
    }

    /// Whether stopping now leaves input unpublished. It does not if the input has ended, or is an idle stream.
    pub(super) async fn has_more(&mut self) -> bool {
        match tokio::time::timeout(IDLE_AFTER, self.peek()).await {
            Ok(Ok(next_line)) => next_line.is_some(),
            Ok(Err(_unreadable)) => true,
            // A file that delivers nothing is only slow. A stream is idle, unless it has stopped within a line.
            Err(_timed_out) => !self.is_stream || self.has_open_line,
        }
    }
}
