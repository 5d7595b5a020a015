//! `busbar key put`, `delete`, `schedule` and `cancel`: each is one call of the client, and reports as a conditional
//! `pub` does.

use std::{
    convert::Infallible,
    ffi::OsString,
    fs::File,
    io::{self, Read},
    os::unix::ffi::OsStrExt as _,
    path::{Path, PathBuf},
    process::ExitCode,
    time::Duration,
};

use anyhow::{Context as _, ensure};
use busbar_client::{KeyError, KeyWrite, Keys, Record, ScheduleTime, Version};
use busbar_proto::{TopicName, limits::LARGE_BATCH_BYTES_MAX};
use busbar_views::{keys::lifetime, time};

use crate::{
    output::{self, OutputArgs},
    publish::{self, WriteSummary},
    server::ServerArgs,
    units,
};

const IF_UNKNOWN: &str = "the key may have been written; `busbar key get` shows its state";
const IF_NOT_STORED: &str = "the key is unchanged";

/// The key that is written, and the condition.
#[derive(clap::Args)]
struct TargetArgs {
    /// A topic with a key index
    topic: TopicName,
    /// The key
    key: OsString,
    /// Only if the key has this version, which `busbar key get` prints
    #[arg(long, value_name = "VERSION", value_parser = publish::version)]
    if_version: Option<Version>,
}

#[derive(clap::Args)]
struct ValueArgs {
    /// The value
    #[arg(required_unless_present = "file", allow_negative_numbers = true)]
    value: Option<OsString>,
    /// Take the whole of this file as the value; - is stdin
    #[arg(long, short = 'f', value_name = "FILE", conflicts_with = "value")]
    file: Option<PathBuf>,
    /// Only if the key is absent
    #[arg(long, conflicts_with = "if_version")]
    if_absent: bool,
    /// Delete the key after this long, such as 30s, unless it is written again. The topic must be a store
    #[arg(long, value_name = "TIME", value_parser = lifetime)]
    expires_after: Option<Duration>,
    /// Like --expires-after, at a time such as 2026-11-20T13:00+01:00
    #[arg(long, value_name = "TIME", value_parser = expiry_ms, conflicts_with = "expires_after")]
    expires_at: Option<i64>,
    /// A header of the record; may be repeated
    #[arg(short = 'H', long = "header", value_name = "NAME=VALUE", value_parser = publish::header)]
    headers: Vec<(String, String)>,
}

#[derive(clap::Args)]
struct CommonArgs {
    #[command(flatten)]
    server: ServerArgs,
    #[command(flatten)]
    output: OutputArgs,
}

#[derive(clap::Args)]
pub(super) struct PutArgs {
    #[command(flatten)]
    target: TargetArgs,
    #[command(flatten)]
    content: ValueArgs,
    #[arg(long = "ttl", hide = true, value_name = "TIME", value_parser = refuse_ttl)]
    _ttl: Option<Infallible>,
    #[command(flatten)]
    common: CommonArgs,
}

#[derive(clap::Args)]
pub(super) struct DeleteArgs {
    #[command(flatten)]
    target: TargetArgs,
    #[command(flatten)]
    common: CommonArgs,
}

#[derive(clap::Args)]
#[command(group = clap::ArgGroup::new("due").required(true).args(["deliver_after", "deliver_at"]))]
pub(super) struct ScheduleArgs {
    #[command(flatten)]
    target: TargetArgs,
    #[command(flatten)]
    content: ValueArgs,
    /// The timer is due after this long, such as 10m
    #[arg(long, value_name = "TIME", value_parser = units::duration)]
    deliver_after: Option<Duration>,
    /// The timer is due at this time, such as 2026-11-20T13:00+01:00
    #[arg(long, value_name = "TIME", value_parser = publish::time_ms)]
    deliver_at: Option<i64>,
    #[command(flatten)]
    common: CommonArgs,
}

fn refuse_ttl(_: &str) -> Result<Infallible, &'static str> {
    Err("a TTL ends a record's deliveries, and its key would stay; to expire the key, use --expires-after")
}

fn expiry_ms(text: &str) -> Result<i64, &'static str> {
    time::parse_ms(text).ok_or("write a time such as 2026-11-20T12:00Z; --expires-after takes a duration")
}

impl ValueArgs {
    fn record(&self) -> anyhow::Result<Record> {
        let value = match &self.file {
            Some(path) => read_value(path).with_context(|| format!("can't read {}", path.display()))?,
            None => self.value.as_deref().unwrap_or_default().as_bytes().to_vec(),
        };
        Ok(Record {
            headers: self.headers.iter().map(|(name, value)| (name.clone(), value.clone().into())).collect(),
            key_expires_at: self.expires_after.map(ScheduleTime::In).or(self.expires_at.map(ScheduleTime::AtMs)),
            ..Record::new(value)
        })
    }

    fn with_condition(&self, write: KeyWrite) -> KeyWrite {
        if self.if_absent { write.if_absent() } else { write }
    }
}

fn read_value(path: &Path) -> anyhow::Result<Vec<u8>> {
    let source: Box<dyn Read> =
        if path == Path::new("-") { Box::new(io::stdin()) } else { Box::new(File::open(path)?) };
    let limit = u64::from(LARGE_BATCH_BYTES_MAX);
    let mut value = Vec::new();
    let bytes = source.take(limit + 1).read_to_end(&mut value)?;
    ensure!(bytes as u64 <= limit, "a value has at most {}", units::size_text(limit));
    Ok(value)
}

pub(super) async fn put(args: &PutArgs) -> anyhow::Result<ExitCode> {
    let record = args.content.record()?;
    let call = |keys: &Keys, key: &[u8]| args.content.with_condition(keys.put(key, record));
    write(&args.target, &args.common, Leaves::Value, call).await
}

pub(super) async fn delete(args: &DeleteArgs) -> anyhow::Result<ExitCode> {
    write(&args.target, &args.common, Leaves::Nothing, |keys, key| keys.delete(key)).await
}

pub(super) async fn schedule(args: &ScheduleArgs) -> anyhow::Result<ExitCode> {
    let record = args.content.record()?;
    let due = args.deliver_at.map_or(ScheduleTime::In(args.deliver_after.unwrap_or_default()), ScheduleTime::AtMs);
    let call = |keys: &Keys, key: &[u8]| args.content.with_condition(keys.schedule(key, record, due));
    write(&args.target, &args.common, Leaves::Value, call).await
}

pub(super) async fn cancel(args: &DeleteArgs) -> anyhow::Result<ExitCode> {
    output::report_data_loss();
    let keys = args.common.server.connect().await?.keys(args.target.topic.as_str());
    let mut call = keys.cancel(args.target.key.as_bytes());
    if let Some(version) = args.target.if_version {
        call = call.if_version(version);
    }

    let Some(written) = call.await.transpose() else {
        output::diagnose("notice: the key is absent, so there is no timer to cancel");
        return WriteSummary::default().report(Ok(()), args.common.output.format, IF_UNKNOWN, IF_NOT_STORED);
    };
    report(written, &args.common, Leaves::Nothing)
}

/// What a key has after a write. Only a value has a version to print.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Leaves {
    Value,
    Nothing,
}

async fn write(
    target: &TargetArgs,
    common: &CommonArgs,
    leaves: Leaves,
    call: impl FnOnce(&Keys, &[u8]) -> KeyWrite,
) -> anyhow::Result<ExitCode> {
    output::report_data_loss();
    let keys = common.server.connect().await?.keys(target.topic.as_str());
    let mut write = call(&keys, target.key.as_bytes());
    if let Some(version) = target.if_version {
        write = write.if_version(version);
    }

    report(write.await, common, leaves)
}

fn report(written: Result<Version, KeyError>, common: &CommonArgs, leaves: Leaves) -> anyhow::Result<ExitCode> {
    let mut summary = WriteSummary::of_one_record();
    let written = summary.note(written, leaves == Leaves::Nothing);
    summary.report(written, common.output.format, IF_UNKNOWN, IF_NOT_STORED)
}
