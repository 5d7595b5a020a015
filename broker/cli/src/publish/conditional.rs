//! `pub --if-absent` and `--if-version`: publishes the whole input in one conditional write.
//!
//! Invariant: nothing is sent before the input has ended, so all records are stored or none.

use std::{collections::BTreeSet, process::ExitCode, time::Duration};

use anyhow::{Context as _, anyhow, bail, ensure};
use busbar_client::{Client, Condition, KeyError, Producer, Record, Version};
use busbar_views::keys::mismatch_text;
use serde::Serialize;
use tokio::time::timeout;

use super::{Args, format::RecordParser, input::Input};
use crate::{
    key::EXIT_MISMATCH,
    output::{self, Format},
    signals::ShutdownSignals,
    units::size_text,
};

/// The least that a record takes in a batch beside its key, value and headers.
const RECORD_OVERHEAD_BYTES: usize = 7;

/// The result of a conditional publish, and of a write by `busbar key`.
#[derive(Default, Serialize)]
pub(crate) struct Summary {
    records: usize,
    /// `stored`, `mismatch` with exit code 4, or with exit code 1 `not_stored` or `unknown`. The cancel
    /// of an absent key gives `not_stored` with exit code 0.
    outcome: Outcome,
    /// The new version of the last record's key. Null unless that record is stored and is no tombstone.
    version: Option<String>,
    /// After a mismatch, the key's version. Null if the key is absent.
    current_version: Option<String>,
}

/// The outcome if the run stopped now.
#[derive(Clone, Copy, Default, PartialEq, Eq, Serialize)]
#[serde(rename_all = "snake_case")]
enum Outcome {
    #[default]
    NotStored,
    Unknown,
    Mismatch,
    Stored,
}

impl Summary {
    pub(crate) fn of_one_record() -> Self {
        Self { records: 1, ..Self::default() }
    }

    /// Notes the result of a write, and returns its error.
    pub(crate) fn note(&mut self, written: Result<Version, KeyError>, ends_absent: bool) -> anyhow::Result<()> {
        match written {
            Ok(version) => {
                self.outcome = Outcome::Stored;
                self.version = (!ends_absent).then(|| version.to_string());
                Ok(())
            }
            Err(KeyError::Mismatch { key, current }) => {
                self.outcome = Outcome::Mismatch;
                self.current_version = current.map(|version| version.to_string());
                Err(anyhow!(mismatch_text(&key, current)))
            }
            Err(error) => {
                self.outcome = if error.has_no_side_effects() { Outcome::NotStored } else { Outcome::Unknown };
                Err(error.into())
            }
        }
    }

    /// Prints the summary and the error. After a failure, it also prints one of the two sentences.
    pub(crate) fn report(
        &self,
        published: anyhow::Result<()>,
        format: Format,
        if_unknown: &str,
        if_not_stored: &str,
    ) -> anyhow::Result<ExitCode> {
        let printed = match (format, &self.version) {
            (Format::Json, _) => output::json(self),
            (Format::Text, Some(version)) => output::line(version),
            (Format::Text, None) => Ok(()),
        };
        // A closed stdout must not turn a failure into a quiet success, so `printed` counts only after a success.
        let Err(error) = published else {
            printed.context("the records are stored, but their version can't be printed")?;
            return Ok(ExitCode::SUCCESS);
        };

        output::diagnose(format_args!("error: {}", output::explain(&error)));
        match self.outcome {
            Outcome::Mismatch => return Ok(ExitCode::from(EXIT_MISMATCH)),
            Outcome::Unknown => output::diagnose(if_unknown),
            Outcome::NotStored | Outcome::Stored => output::diagnose(if_not_stored),
        }
        Ok(ExitCode::FAILURE)
    }
}

pub(super) async fn run(
    client: &Client,
    args: &Args,
    (mut input, parser, producer): (Input, RecordParser, &Producer),
    mut signals: ShutdownSignals,
) -> anyhow::Result<ExitCode> {
    let mut summary = Summary::default();
    let published = tokio::select! {
        biased;
        () = signals.next() => Err(anyhow!("interrupted by a signal")),
        published = async {
            let records = read_all(&mut input, parser, producer).await?;
            publish(client, args, records, &mut summary).await
        } => published,
    };

    let name = input.name;
    let if_unknown = format!("either all of {name} was published or none of it; `busbar key history` shows which");
    summary.report(published, args.output.format, &if_unknown, &format!("no line of {name} was published"))
}

/// The input's records. Reading stops as soon as they can't fit into one batch.
async fn read_all(input: &mut Input, mut parser: RecordParser, producer: &Producer) -> anyhow::Result<Vec<Record>> {
    let limit = producer.batch_bytes_max();
    let mut records = Vec::new();
    let mut bytes = 0;
    while let Some(line) = input.peek().await? {
        let place = || format!("{}, line {}", input.name, line.number);
        if let Some(record) = parser.parse(&line, || producer.partitions()).with_context(place)? {
            let Some(key) = &record.key else { bail!("{}: a condition needs a key, such as that of --key", place()) };
            let header_bytes: usize = record.headers.iter().map(|(name, value)| name.len() + value.len()).sum();
            bytes += RECORD_OVERHEAD_BYTES + key.len() + record.value.len() + header_bytes;
            ensure!(bytes <= limit, "{}: the records must fit into one batch of {}", place(), size_text(limit as u64));
            records.push(record);
        }
        input.advance();
    }
    Ok(records)
}

/// One condition for each key of the records: that it has `version`, or without one that it is absent.
fn conditions(records: &[Record], version: Option<Version>) -> anyhow::Result<Vec<Condition>> {
    let keys: BTreeSet<_> = records.iter().filter_map(|record| record.key.clone()).collect();
    ensure!(!keys.is_empty(), "the input has no record, so the condition can't be checked");
    ensure!(version.is_none() || keys.len() == 1, "--if-version is for one key, but the input has {}", keys.len());
    Ok(keys.into_iter().map(|key| Condition::at(key, version)).collect())
}

async fn publish(client: &Client, args: &Args, records: Vec<Record>, summary: &mut Summary) -> anyhow::Result<()> {
    summary.records = records.len();
    let conditions = conditions(&records, args.if_version)?;
    let ends_absent = records.last().is_some_and(|record| record.tombstone);

    // A signal or the timeout can cancel the call while it may still succeed.
    summary.outcome = Outcome::Unknown;
    let keys = client.keys(args.topic.as_str());
    let published = timeout(args.timeout.unwrap_or(Duration::MAX), keys.publish_if(records, conditions)).await;
    summary.note(published.map_err(|_| anyhow!("not acknowledged within --timeout"))?, ends_absent)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_key_gets_one_condition_and_a_version_is_for_one_key() {
        let records = ["a", "b", "a"].map(|key| Record::new("v").key(key));
        let version = Some(Version::new(1, 2));
        assert_eq!(conditions(&records, None).unwrap().len(), 2);
        assert_eq!(conditions(&records[..1], version).unwrap().len(), 1);
        assert!(conditions(&records, version).is_err());
        assert!(conditions(&[], None).is_err());
    }
}
