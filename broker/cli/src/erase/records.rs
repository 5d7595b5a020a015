//! The flags that name the records to erase, and the file of keys. No error quotes a key.

use std::{
    fs::File,
    io::{self, Read},
    ops::Range,
    path::{Path, PathBuf},
};

use anyhow::{Context as _, bail, ensure};
use base64::{Engine as _, engine::general_purpose::STANDARD};
use busbar_client::{Admin, Erase};
use busbar_proto::{Reason, text};

use crate::output::{UsageError, count};

/// Enough for the most keys of a request, in base64 and UTF-16.
const FILE_BYTES_MAX: u64 = 4 << 20;
const OF_KEYS: [&str; 3] = ["key", "keys_from", "base64"];

#[derive(clap::Args)]
#[group(skip)]
pub(super) struct RecordArgs {
    /// Erase all records of this key, in every partition; may be repeated
    #[arg(short = 'k', long, value_name = "KEY")]
    key: Vec<String>,
    /// Erase the keys in this file, one on each line, or in stdin for -. This keeps them out of the shell's history
    #[arg(long, value_name = "FILE")]
    keys_from: Option<PathBuf>,
    /// The keys are written in base64
    #[arg(long)]
    base64: bool,
    /// The partition of the offsets; needed if the topic has several
    #[arg(long, value_name = "N", requires = "offset", conflicts_with_all = OF_KEYS)]
    partition: Option<u32>,
    /// Erase the records at these offsets, such as 812 or 5,20-29; may be repeated
    #[arg(long, value_name = "OFFSET,..", value_parser = parse_offsets, value_delimiter = ',')]
    #[arg(conflicts_with_all = OF_KEYS)]
    offset: Vec<Range<u64>>,
}

/// The records that the flags name.
pub(super) struct Named {
    pub(super) records: Erase,
    /// Such as `the records of 2 keys`.
    pub(super) description: String,
}

impl RecordArgs {
    pub(super) fn read(&self) -> anyhow::Result<Named> {
        if !self.offset.is_empty() {
            let partition = self.partition.unwrap_or(0);
            let records = Erase::ranges(self.offset.iter().map(|offsets| (partition, offsets.clone())));
            let shown: Vec<String> = self.offset.iter().map(offsets_text).collect();
            return Ok(Named { records, description: format!("offsets {} in partition {partition}", shown.join(",")) });
        }

        let mut keys = Vec::new();
        for (number, key) in (1_u64..).zip(&self.key) {
            keys.push(self.decode(key, &format!("--key number {number}"))?);
        }
        if let Some(path) = &self.keys_from {
            let read = read_file(path).and_then(|file| self.keys_in(&file));
            keys.extend(read.with_context(|| format!("can't read the keys in {}", path.display()))?);
        }
        keys.sort_unstable();
        keys.dedup();
        let description = format!("the records of {}", count(keys.len() as u64, "key"));
        Ok(Named { records: Erase::keys(keys), description })
    }

    /// Refuses offsets without a partition, unless the topic is known to have only one.
    pub(super) async fn check_partition(&self, admin: &Admin, topic: &str) -> anyhow::Result<()> {
        if self.offset.is_empty() || self.partition.is_some() {
            return Ok(());
        }
        let cause = match admin.describe_topic(topic).await {
            Ok(described) if described.partitions.len() == 1 => return Ok(()),
            Ok(described) => format!("has {}", count(described.partitions.len() as u64, "partition")),
            Err(error) if error.reason() == Some(Reason::UnknownTopic) => "is deleted, or named by its id".to_owned(),
            Err(error) => return Err(error.into()),
        };
        Err(UsageError::new(format!("{topic} {cause}, so --offset needs --partition")).into())
    }

    /// Blank lines are left out. A space at a line's end or start is refused: it may be a slip or part of the key, and
    /// a wrong guess would give a clean receipt for records that stay.
    fn keys_in(&self, file: &[u8]) -> anyhow::Result<Vec<Vec<u8>>> {
        let text = text::decode(file).context("keys that are no text need --base64")?;
        let lines: Vec<(u64, &str)> = (1..).zip(text.split('\n')).filter(|(_, line)| !line.trim().is_empty()).collect();
        ensure!(!lines.is_empty(), "it has no key");

        if let Some((number, _)) = lines.iter().find(|(_, line)| !self.base64 && line.trim() != *line) {
            bail!("line {number} begins or ends with a space: remove it, or give such a key with --key or --base64");
        }
        lines.into_iter().map(|(number, line)| self.decode(line, &format!("line {number}"))).collect()
    }

    fn decode(&self, key: &str, place: &str) -> anyhow::Result<Vec<u8>> {
        if !self.base64 {
            return Ok(key.as_bytes().to_vec());
        }
        STANDARD.decode(key.trim()).map_err(|_| UsageError::new(format!("{place} is not base64")).into())
    }
}

fn read_file(path: &Path) -> anyhow::Result<Vec<u8>> {
    let input: Box<dyn Read> = if path == Path::new("-") { Box::new(io::stdin()) } else { Box::new(File::open(path)?) };
    let mut file = Vec::new();
    input.take(FILE_BYTES_MAX + 1).read_to_end(&mut file)?;
    ensure!(file.len() as u64 <= FILE_BYTES_MAX, "it has more than {} MiB: split it", FILE_BYTES_MAX >> 20);
    Ok(file)
}

/// Parses `812`, or `20-29` with both ends.
fn parse_offsets(text: &str) -> Result<Range<u64>, &'static str> {
    const ADVICE: &str = "write an offset such as 812, or the first and the last one such as 20-29";
    let (first, last) = text.split_once('-').unwrap_or((text, text));
    let first: u64 = first.trim().parse().map_err(|_| ADVICE)?;
    let last: u64 = last.trim().parse().map_err(|_| ADVICE)?;
    last.checked_add(1).filter(|_| first <= last).map(|end| first..end).ok_or(ADVICE)
}

fn offsets_text(offsets: &Range<u64>) -> String {
    let last = offsets.end - 1;
    if last == offsets.start { last.to_string() } else { format!("{}-{last}", offsets.start) }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn keys_in(file: &[u8], base64: bool) -> anyhow::Result<Vec<Vec<u8>>> {
        RecordArgs { key: Vec::new(), keys_from: None, base64, partition: None, offset: Vec::new() }.keys_in(file)
    }

    #[test]
    fn a_file_of_keys_reads_alike_however_an_editor_saved_it() {
        let utf16: Vec<u8> = "\u{feff}alice\r\nb ö\r\n".encode_utf16().flat_map(u16::to_le_bytes).collect();
        let texts = [
            "alice\nb ö\n",
            "alice\nb ö",
            "alice\r\nb ö\r\n",
            "alice\r\nb ö\r",
            "\u{feff}alice\r\nb ö",
            "\u{feff}alice\n\u{feff}b ö\n",
            "\nalice\r\n\r\nb ö\n\n",
            "alice\n \t\nb ö\n",
        ];
        for file in texts.into_iter().map(str::as_bytes).chain([&utf16[..]]) {
            assert_eq!(keys_in(file, false).unwrap(), ["alice".as_bytes(), "b ö".as_bytes()], "{file:?}");
        }
        assert_eq!(keys_in("\u{feff}/wA=\r\nYQ==".as_bytes(), true).unwrap(), [&b"\xff\0"[..], &b"a"[..]]);
    }

    #[test]
    fn a_bad_file_is_refused_by_its_line_and_without_its_keys() {
        for (file, base64, cause) in [
            (&b"\xef\xbb\xbf\r\n"[..], false, "no key"),
            (&b"secret\nsecret\xff\n"[..], false, "line 2"),
            (&b"secret\nsecret \n"[..], false, "line 2 begins or ends with a space"),
            (&b"YQ==\n\nsecret!\n"[..], true, "line 3 is not base64"),
        ] {
            let message = crate::output::explain(&keys_in(file, base64).unwrap_err());
            assert!(message.contains(cause), "{message}");
            assert!(!message.contains("secret"), "{message}");
        }
    }

    #[test]
    fn a_range_includes_its_last_offset() {
        assert_eq!(parse_offsets("812"), Ok(812..813));
        assert_eq!(parse_offsets("20-29"), Ok(20..30));
        for text in ["", "-1", "5-", "9-8", "1-2-3", "18446744073709551615"] {
            assert!(parse_offsets(text).is_err(), "{text}");
        }
    }
}
