//! `busbar-checker FILE`: checks a history that was written as JSON lines.

use std::{
    fs::File,
    io::{self, BufReader, Read},
    path::{Path, PathBuf},
    process::ExitCode,
};

use busbar_checker::{HashedReport, Verdict, check_lines};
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
}

fn main() -> ExitCode {
    let Cli { files, json } = Cli::parse();
    match check_files(&files, json) {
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

fn read(file: &Path) -> io::Result<HashedReport> {
    let input: Box<dyn Read> = if file == Path::new("-") { Box::new(io::stdin()) } else { Box::new(File::open(file)?) };
    check_lines(BufReader::with_capacity(BUFFER_BYTES, input))
}
