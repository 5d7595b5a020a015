//! Turns a stored value into the one that `sub` searches and prints, as `--proto` or `--decode` says.

use std::time::Duration;

use anyhow::{Context as _, bail};
use busbar_client::ConsumedRecord;
use bytes::Bytes;

use super::Args;
use crate::{exec::Exec, output::UsageError, protobuf::Schema, record::place_of};

/// How long the command of `--decode` may take for one record.
const COMMAND_TIMEOUT: Duration = Duration::from_secs(30);

pub(super) enum Decoder {
    Unchanged,
    Protobuf(Schema),
    Command(Exec),
}

impl Decoder {
    pub(super) fn new(args: &Args) -> Result<Self, UsageError> {
        Ok(match (args.protobuf.schema()?, &args.decode) {
            (Some(schema), _) => Self::Protobuf(schema),
            (None, Some(command)) => Self::Command(Exec::with_result(command.clone(), COMMAND_TIMEOUT)),
            (None, None) => Self::Unchanged,
        })
    }

    /// The record's decoded value. The error is a [`UsageError`] if no record can be decoded.
    pub(super) async fn value(&self, record: &ConsumedRecord) -> anyhow::Result<Bytes> {
        let decoded = match self {
            Self::Protobuf(schema) if !record.is_null() => schema.decode(record.value()),
            // Boxed, so that a run without a command does not pay for the size of the future.
            Self::Command(exec) if !record.is_null() => Box::pin(run(exec, record)).await,
            _ => return Ok(record.value().clone()),
        };
        decoded.with_context(|| format!("can't decode {}", place_of(record)))
    }
}

/// The command's output, without its last newline.
async fn run(exec: &Exec, record: &ConsumedRecord) -> anyhow::Result<Bytes> {
    let exited = exec.run(record, None).await?;
    match exited.status.code() {
        Some(0) => Ok(exited.stdout.slice(..exited.stdout.len() - usize::from(exited.stdout.ends_with(b"\n")))),
        // The shell's codes for a program that is missing or not executable.
        Some(126 | 127) => Err(UsageError::new("the command of --decode can't be run").into()),
        _ => bail!("the command ended with {}", exited.status),
    }
}
