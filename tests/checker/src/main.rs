//! `busbar-checker FILE`: checks a history that was written as JSON lines.

use std::{
    fs::File,
    io::{self, BufReader, Read},
    path::{Path, PathBuf},
    process::ExitCode,
};

use busbar_checker::{HashedReport, Verdict, check_lines, queue};
use clap::Parser;

/// Bytes read at a time.
const BUFFER_BYTES: usize = 1 << 20;

/// Checks a recorded history of sends and polls for lost, duplicated, reordered and aborted records.
#[derive(Parser)]
#[command(
    name = "busbar-checker",
    version,
    after_help = "Exit codes: 0 clean; 1 anomalies found; 2 void: the history proves nothing, or can't be read.\n\
    The history format and the anomalies are described in docs/internals/RELIABILITY.md"
)]
struct Cli {
    /// History files in JSON lines, or `-` for standard input; each is checked separately and the results are summed
    #[arg(required = true)]
    files: Vec<PathBuf>,
    /// Print the report as JSON
    #[arg(long)]
    json: bool,
    /// Each file is the history of a queue, as one JSON object
    #[arg(long, conflicts_with = "json")]
    queue: bool,
}

fn main() -> ExitCode {
    let Cli { files, json, queue } = Cli::parse();
    let checked = if queue { check_queues(&files) } else { check_files(&files, json) };
    match checked {
        Ok((text, verdict)) => {
            println!("{}", text.trim_end());
            ExitCode::from(verdict.exit_code())
        }
        Err(error) => {
            eprintln!("busbar-checker: {error}");
            ExitCode::from(Verdict::Void.exit_code())
        }
    }
}

fn check_files(files: &[PathBuf], json: bool) -> io::Result<(String, Verdict)> {
    let mut checked: Option<HashedReport> = None;
    for file in files {
        let next = read(file).map_err(|error| io::Error::new(error.kind(), format!("{}: {error}", file.display())))?;
        checked = Some(match checked {
            None => next,
            Some(before) => before.join(next),
        });
    }
    let checked = checked.ok_or(io::ErrorKind::InvalidInput)?;
    let text = if json { serde_json::to_string(&checked)? } else { checked.to_string() };
    Ok((text, checked.report.verdict))
}

fn check_queues(files: &[PathBuf]) -> io::Result<(String, Verdict)> {
    let mut lines = Vec::new();
    let mut has_deliveries = true;
    for file in files {
        let history: queue::History = serde_json::from_reader(open(file)?)?;
        has_deliveries &= !history.deliveries.is_empty();
        lines.extend(queue::check(&history).iter().map(ToString::to_string));
    }
    Ok(match lines.len() {
        0 if has_deliveries => ("clean".to_owned(), Verdict::Clean),
        0 => ("void: there is no delivery".to_owned(), Verdict::Void),
        count => (format!("{}\n{count} anomalies", lines.join("\n")), Verdict::Anomalies),
    })
}

fn read(file: &Path) -> io::Result<HashedReport> {
    check_lines(open(file)?)
}

fn open(file: &Path) -> io::Result<BufReader<Box<dyn Read>>> {
    let input: Box<dyn Read> = if file == Path::new("-") { Box::new(io::stdin()) } else { Box::new(File::open(file)?) };
    Ok(BufReader::with_capacity(BUFFER_BYTES, input))
}
