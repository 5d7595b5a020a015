//! The arguments of `busbar pub`, and what their combinations mean.

use std::{path::PathBuf, time::Duration};

use busbar_client::{
    Client, Compression, ProducerBuilder, Record, ScheduleTime, TransactionalProducerBuilder, Version,
};
use busbar_proto::{TopicName, limits};
use bytes::Bytes;

use super::{
    format::{Content, RecordParser, separator},
    input::Input,
    lines::{Split, Splitter},
    not_lines::NotLines,
    pace::{self, Pace},
    positions::Positions,
};
use crate::{
    output::{OutputArgs, UsageError},
    protobuf::{ProtoArgs, SchemaIds},
    server::ServerArgs,
    units,
};

/// The longest line allowed: a record must fit into a batch.
const LINE_BYTES_MAX: usize = limits::LARGE_BATCH_BYTES_MAX as usize;
/// Room for the longest value in Base64.
const JSON_LINE_BYTES_MAX: usize = 2 * LINE_BYTES_MAX;
/// The flags that a conditional publish has no use for.
const UNCONDITIONAL: [&str; 7] = ["atomic", "skip", "digest", "compression", "producer_name", "interval", "positions"];

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, clap::ValueEnum)]
enum InputFormat {
    #[default]
    Lines,
    Json,
    Raw,
}

/// Also takes the quoted form of an `ETag`.
pub(crate) fn version(text: &str) -> Result<Version, String> {
    let unquoted = text.strip_prefix('"').and_then(|rest| rest.strip_suffix('"'));
    unquoted.unwrap_or(text).parse::<Version>().map_err(|refusal| refusal.message)
}

#[derive(clap::Args)]
pub(crate) struct Args {
    /// The topic
    pub(super) topic: TopicName,
    /// One record each; without any, the records are read from stdin
    #[arg(value_name = "MESSAGE", conflicts_with = "file")]
    pub(super) messages: Vec<String>,
    /// Read the records from this file
    #[arg(long, short = 'f', value_name = "FILE")]
    pub(super) file: Option<PathBuf>,
    /// lines: a value per line; json: records as `sub -o json` prints them, or an array of them; raw: the whole input is
    /// one value [default: lines, unless the input starts as binary data or a document, which is refused]
    #[arg(long, value_enum, value_name = "FORMAT")]
    input: Option<InputFormat>,
    /// End each record at this text instead of a line end, and keep all other bytes as they are; such as '\n' or '\0'
    ///
    /// The text may contain `\n`, `\r`, `\t`, `\0`, `\\` and `\xHH`.
    #[arg(long, value_name = "TEXT", value_parser = separator, allow_hyphen_values = true, conflicts_with = "messages")]
    delimiter: Option<Bytes>,
    /// Split each line into a key and a value at the first occurrence of this text, such as : or '\t'
    ///
    /// A line without the separator is skipped if it is blank, and is otherwise an error.
    #[arg(long, value_name = "TEXT", value_parser = separator, allow_hyphen_values = true, conflicts_with = "key")]
    key_separator: Option<Bytes>,
    /// Leave out the first N lines, to resume a run that stopped early
    ///
    /// A JSON record has the number of its first line. In an array on one line, each record counts as a line.
    #[arg(long, default_value_t = 0, hide_default_value = true, value_name = "N")]
    pub(super) skip: u64,
    /// Publish all records or none, in one transaction. --timeout limits it (1m by default), and --producer-name is its
    /// transactional id
    #[arg(long, conflicts_with = "skip")]
    pub(super) atomic: bool,
    /// Publish all records together, only if their keys are absent, and print the new version; otherwise exit with 4
    ///
    /// The topic needs a key index. The records must fit into one batch, and have at most 16 keys, all of one partition.
    #[arg(long, conflicts_with_all = UNCONDITIONAL)]
    pub(super) if_absent: bool,
    /// Like --if-absent, only if the records' one key has this version, which `busbar key get` prints
    #[arg(long, value_name = "VERSION", value_parser = version)]
    #[arg(conflicts_with = "if_absent", conflicts_with_all = UNCONDITIONAL)]
    pub(super) if_version: Option<Version>,
    /// Key for every record; records with the same key go to one partition, in order
    #[arg(long, short = 'k', value_name = "KEY")]
    key: Option<String>,
    /// Publish a record without a value, which deletes its key in a compacted topic
    ///
    /// Without a key index or --partition, the command searches such a topic, and repeats the tombstone in each other
    /// partition that may hold the key.
    #[arg(long, requires = "key", conflicts_with_all = ["messages", "file", "delimiter", "key_separator"])]
    pub(super) tombstone: bool,
    /// Header for every record; may be repeated
    #[arg(short = 'H', long = "header", value_name = "NAME=VALUE", value_parser = header)]
    headers: Vec<(String, String)>,
    /// A header that subscribers filter on, so that brokers can skip batches without a match; may be repeated [default:
    /// ce_type, ce_source, ce_subject]
    #[arg(long, value_name = "NAME")]
    digest: Vec<String>,
    /// Partition for every record [default: by key; records without one are spread in whole batches]
    #[arg(long, value_name = "N")]
    partition: Option<u32>,
    /// With --input json: send each record to the partition that its line names, even if its key belongs to another
    #[arg(long, conflicts_with = "partition")]
    keep_partitions: bool,
    /// Give up a record that is not acknowledged after this long, such as 30s [default: wait as long as it takes]
    #[arg(long, value_name = "TIME", value_parser = timeout)]
    pub(super) timeout: Option<Duration>,
    /// Delay delivery to consumer groups by this long, such as 10s
    #[arg(long, value_name = "TIME", value_parser = units::duration)]
    deliver_after: Option<Duration>,
    /// Delay delivery to consumer groups until this time, such as 2026-11-20T13:00+01:00
    #[arg(long, value_name = "TIME", value_parser = time_ms, conflicts_with = "deliver_after")]
    pub(super) deliver_at: Option<i64>,
    /// Do not deliver the records to consumer groups after this long, such as 1m. Their keys stay
    #[arg(long, value_name = "TIME", value_parser = units::duration)]
    pub(super) ttl: Option<Duration>,
    /// Delete each record's key after this long, such as 30s, unless it is written again. The topic must be a store
    #[arg(long, value_name = "TIME", value_parser = busbar_views::keys::lifetime, conflicts_with = "tombstone")]
    key_expires_after: Option<Duration>,
    /// Compress batches: none, lz4 or zstd
    #[arg(long, default_value = "none", value_name = "CODEC")]
    compression: Compression,
    /// Publish under this producer name, which fences any earlier producer of that name
    #[arg(long, value_name = "NAME", value_parser = producer_name)]
    producer_name: Option<String>,
    /// Publish at most this many records per second, such as 100 or 0.5
    #[arg(long = "rate", value_name = "N", value_parser = pace::interval)]
    interval: Option<Duration>,
    /// Print TOPIC/PARTITION/OFFSET for each stored record, as `busbar why` takes it
    ///
    /// The positions are in the order of the input. With --atomic they are printed after the commit, for up to a
    /// million records.
    #[arg(long)]
    pub(super) positions: bool,
    #[command(flatten)]
    protobuf: ProtoArgs,
    /// Write Confluent's framing, with this id of the schema in the registry
    #[arg(long, value_name = "ID", requires = "proto")]
    schema_id: Option<u32>,
    /// Like --schema-id, for the keys
    #[arg(long, value_name = "ID", requires = "key_message")]
    key_schema_id: Option<u32>,
    #[command(flatten)]
    pub(super) server: ServerArgs,
    #[command(flatten)]
    pub(super) output: OutputArgs,
}

impl Args {
    /// Refuses flags that do not fit the input format, which clap can't express.
    pub(super) fn check(&self) -> Result<(), UsageError> {
        let is_lines = self.format() == InputFormat::Lines;
        let is_json = self.format() == InputFormat::Json;
        let rules = [
            (self.delimiter.is_some() && !is_lines, "--delimiter needs --input lines"),
            (self.key_separator.is_some() && !is_lines, "--key-separator needs --input lines"),
            (self.keep_partitions && !is_json, "--keep-partitions needs --input json"),
            (self.key.is_some() && is_json, "--key can't be used with --input json, where each line has its key"),
        ];

        for (is_broken, rule) in rules {
            if is_broken {
                return Err(UsageError::new(rule));
            }
        }
        Ok(())
    }

    fn format(&self) -> InputFormat {
        self.input.unwrap_or_default()
    }

    /// The check for input that has no lines, unless the user has said how to split it.
    pub(super) fn not_lines(&self) -> Option<NotLines> {
        let is_stated = self.input.is_some() || self.delimiter.is_some();
        (!is_stated).then(|| NotLines::new(self.key_separator.clone().unwrap_or_default()))
    }

    pub(super) fn splitter(&self) -> Splitter {
        match self.format() {
            InputFormat::Lines => {
                Splitter::new(self.delimiter.clone().map_or(Split::Text, Split::Delimiter), LINE_BYTES_MAX)
            }
            InputFormat::Json => Splitter::new(Split::Json, JSON_LINE_BYTES_MAX),
            InputFormat::Raw => Splitter::new(Split::Whole, LINE_BYTES_MAX),
        }
    }

    /// The input that the arguments hold. In JSON, one argument may have several records.
    pub(super) fn message_input(&self) -> anyhow::Result<Input> {
        if self.format() != InputFormat::Json {
            return Ok(Input::of_messages(&self.messages));
        }

        let mut splitter = self.splitter();
        let mut lines = Vec::new();
        for message in &self.messages {
            splitter.feed(format!("{message}\n").as_bytes(), &mut lines)?;
        }
        splitter.feed(&[], &mut lines)?;
        Ok(Input::of_lines(lines))
    }

    pub(super) fn pace(&self) -> Pace {
        Pace::new(self.interval)
    }

    pub(super) fn positions(&self) -> Positions {
        Positions::new(self.positions.then_some(self.output.format))
    }

    /// What the flags give every record.
    pub(super) fn template(&self) -> Record {
        Record {
            partition: self.partition,
            key: self.key.clone().map(Bytes::from),
            tombstone: self.tombstone,
            headers: self.headers.iter().map(|(name, value)| (name.clone(), Bytes::from(value.clone()))).collect(),
            deliver_at: self.deliver_after.map(ScheduleTime::In).or(self.deliver_at.map(ScheduleTime::AtMs)),
            expires_at: self.ttl.map(ScheduleTime::In),
            key_expires_at: self.key_expires_after.map(ScheduleTime::In),
            ..Record::default()
        }
    }

    pub(super) fn parser(&self) -> Result<RecordParser, UsageError> {
        let content = match self.format() {
            InputFormat::Json => Content::Json { keep_partitions: self.keep_partitions },
            _ => self.key_separator.clone().map_or(Content::Value, Content::KeyAndValue),
        };

        let mut parser = RecordParser::new(content, self.template());
        parser.schemas = self.protobuf.schemas()?;
        parser.schema_ids = SchemaIds { key: self.key_schema_id, value: self.schema_id };
        if self.schema_id.is_some() && parser.schemas.value.is_none() {
            return Err(UsageError::new("--schema-id needs --message; --key-schema-id is for the keys"));
        }
        // Between JSON documents, a blank line means nothing. An empty argument or file is a mistake.
        let has_lines = self.format() == InputFormat::Lines && self.messages.is_empty() && !self.tombstone;
        parser.skips_blank_lines = has_lines && parser.schemas.value.is_some();
        Ok(parser)
    }

    pub(super) fn producer(&self, client: &Client) -> ProducerBuilder {
        let apply_options = self.options();
        let builder = apply_options(client.producer(self.topic.as_str()));
        match &self.producer_name {
            // With `--atomic`, the name is the transactional id instead.
            Some(name) if !self.atomic => builder.name(name),
            _ => builder,
        }
    }

    pub(super) fn transactional_producer(&self, client: &Client) -> TransactionalProducerBuilder {
        let builder = client.transactional_producer().producers(self.options());
        match &self.producer_name {
            Some(name) => builder.id(name),
            None => builder,
        }
    }

    /// A function that applies the flags to a producer. A transactional producer keeps it for the producers it opens.
    fn options(&self) -> impl Fn(ProducerBuilder) -> ProducerBuilder + Send + Sync + use<> {
        let compression = self.compression;
        let digest = self.digest.clone();
        let timeout = self.timeout;
        move |builder: ProducerBuilder| {
            let builder = builder.compression(compression).delivery_timeout(timeout.unwrap_or(Duration::MAX));
            if digest.is_empty() { builder } else { builder.digest(digest.iter().cloned()) }
        }
    }
}

pub(crate) fn time_ms(text: &str) -> Result<i64, &'static str> {
    busbar_views::time::parse_ms(text)
        .ok_or("write a time such as 2026-11-20T12:00Z or 2026-11-20T13:00+01:00; --deliver-after takes a delay")
}

fn timeout(text: &str) -> Result<Duration, String> {
    match units::duration(text)? {
        Duration::ZERO => {
            Err("no record could be stored in time; to wait without a limit, leave the flag out".to_owned())
        }
        timeout => Ok(timeout),
    }
}

/// Validates a producer name by the rules for topic names.
fn producer_name(text: &str) -> Result<String, String> {
    match text.parse::<TopicName>() {
        Ok(_) => Ok(text.to_owned()),
        Err(_) => Err("a producer's name has 1 to 249 characters of a-z A-Z 0-9 . _ - and is not . or ..".to_owned()),
    }
}

/// Parses `NAME=VALUE`.
pub(crate) fn header(text: &str) -> Result<(String, String), String> {
    let (name, value) = text.split_once('=').ok_or("write NAME=VALUE")?;
    if name.is_empty() {
        return Err("a header needs a name: write NAME=VALUE".to_owned());
    }
    Ok((name.to_owned(), value.to_owned()))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn producer_names_are_validated() {
        assert_eq!(producer_name("relay-1"), Ok("relay-1".to_owned()));
        for wrong in ["", ".", "a b", &"x".repeat(250)] {
            assert!(producer_name(wrong).is_err(), "{wrong:?}");
        }
    }

    #[test]
    fn headers_are_name_equals_value() {
        assert_eq!(header("a=b=c"), Ok(("a".to_owned(), "b=c".to_owned())));
        assert!(header("a").is_err());
        assert!(header("=b").is_err());
    }
}
