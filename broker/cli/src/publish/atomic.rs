//! `pub --atomic`: publishes the input in one transaction.
//!
//! Invariant: the transaction commits only at the end of the input. Any failure or signal before that aborts it.

use std::{
    process::ExitCode,
    time::{Duration, Instant},
};

use anyhow::{Context, anyhow, ensure};
use busbar_client::{Client, Delivery, Transaction, TransactionOutcome, TransactionalProducer};
use futures::FutureExt as _;
use serde::Serialize;
use tokio::time::timeout;

use super::{
    Args, format::RecordParser, input::Input, outage::refusal_text, tally::PolicySummary, tombstone::Spreader,
};
use crate::{
    availability::outage_text,
    batching,
    output::{self, Format, count},
    signals::ShutdownSignals,
    units::duration_text,
};

const TIMEOUT_DEFAULT: Duration = Duration::from_secs(60);
/// How long the command waits for its abort. The transaction's timeout aborts it otherwise.
const CLOSE_TIMEOUT: Duration = Duration::from_secs(5);
/// The most records whose positions are held until the commit.
const POSITIONS_MAX: usize = 1_000_000;

#[derive(Default, Serialize)]
struct Summary {
    records: u64,
    /// `committed`, or with exit code 1 `aborted` or `unknown`.
    outcome: Outcome,
    seconds: f64,
    #[serde(skip_serializing_if = "Vec::is_empty")]
    policies: Vec<PolicySummary>,
}

/// The transaction's outcome if the run stopped now.
#[derive(Clone, Copy, Default, Serialize)]
#[serde(rename_all = "snake_case")]
enum Outcome {
    #[default]
    Aborted,
    Unknown,
    Committed,
}

struct Run<'a> {
    args: &'a Args,
    input: Input,
    parser: RecordParser,
    spreader: Spreader,
    partitions: u32,
    /// With `--positions`: each line's number and its record.
    deliveries: Vec<(u64, Delivery)>,
    summary: Summary,
}

pub(super) async fn run(
    client: &Client,
    args: &Args,
    (input, parser, partitions): (Input, RecordParser, u32),
    spreader: Spreader,
    mut signals: ShutdownSignals,
) -> anyhow::Result<ExitCode> {
    let started = Instant::now();
    let mut producer = None;
    let mut run =
        Run { args, input, parser, spreader, partitions, deliveries: Vec::new(), summary: Summary::default() };
    let published = tokio::select! {
        biased;
        () = signals.next() => Err(anyhow!("interrupted by a signal")),
        published = run.publish(client, &mut producer) => published,
    };

    let last_refusal = producer.as_ref().and_then(TransactionalProducer::last_refusal);
    if let Some(producer) = producer {
        run.summary.policies = producer.policy_effects().into_iter().map(PolicySummary::from).collect();
        let _ = timeout(CLOSE_TIMEOUT, producer.close()).await;
    }
    if let Err(error) = &published {
        output::diagnose(format_args!("error: {}", outage_text(&output::explain(error))));
        if let Some(refusal) = last_refusal {
            output::diagnose(refusal_text(&refusal));
        }
    }

    // The records of an aborted transaction have positions too, but no reader sees them.
    let mut positions = args.positions();
    let deliveries = if published.is_ok() { run.deliveries } else { Vec::new() };
    let printing = async {
        for (line, delivery) in deliveries {
            positions.print(line, &delivery.await?);
        }
        anyhow::Ok(())
    };
    let (delivered, written) = batching::run_to_end(printing.boxed_local()).await;
    delivered?;

    let summary = Summary { seconds: started.elapsed().as_secs_f64(), ..run.summary };
    let records = count(summary.records, "record");
    let name = run.input.name;
    match (args.output.format, summary.outcome) {
        (Format::Json, Outcome::Committed) => output::json(&summary)?,
        // A closed stdout must not turn a failure into a quiet success.
        (Format::Json, _) => drop(output::json(&summary)),
        (_, Outcome::Committed) => {
            output::diagnose(format_args!("{records} committed, in {:.3} s", summary.seconds));
            summary.policies.iter().for_each(output::diagnose);
        }
        (_, Outcome::Aborted) => output::diagnose(format_args!("no line of {name} was published")),
        (_, Outcome::Unknown) => output::diagnose(format_args!(
            "either all of {name} was published or none of it; read the topic before you publish it again"
        )),
    }
    positions.finish(written)?;
    Ok(if published.is_ok() { ExitCode::SUCCESS } else { ExitCode::FAILURE })
}

impl Run<'_> {
    /// Sends the input in one transaction and commits it. Leaves the producer in `opened`, so that the caller can close
    /// the producer after a cancellation.
    async fn publish(&mut self, client: &Client, opened: &mut Option<TransactionalProducer>) -> anyhow::Result<()> {
        // The time counts from the first line, which a pipe may take long to deliver.
        if self.input.peek().await?.is_some() {
            let limit = self.args.timeout.unwrap_or(TIMEOUT_DEFAULT);
            let producer = opened.insert(self.args.transactional_producer(client).timeout(limit).build().await?);
            let mut transaction = producer.begin().await?;
            let late = |_| anyhow!("the input was not sent within {}; --timeout allows longer", duration_text(limit));
            timeout(limit, self.send_all(&mut transaction)).await.map_err(late)??;

            // A signal can cancel this future during the commit, which may still succeed. Reporting an abort would make
            // the user publish the records twice, so the outcome is unknown until the cluster tells it.
            self.summary.outcome = Outcome::Unknown;
            let mut outcome = transaction.commit().await;
            if let TransactionOutcome::Unknown { token, .. } = outcome {
                // `resolve` asks the coordinator, which aborts the transaction if it is still open.
                outcome = producer.resolve(token).await?;
            }
            match outcome {
                TransactionOutcome::Committed => {}
                TransactionOutcome::Unknown { cause, .. } => return Err(cause.into()),
                TransactionOutcome::Aborted(cause) => {
                    self.summary.outcome = Outcome::Aborted;
                    return Err(cause.into());
                }
            }
        }

        self.summary.outcome = Outcome::Committed;
        Ok(())
    }

    async fn send_all(&mut self, transaction: &mut Transaction<'_>) -> anyhow::Result<()> {
        let mut pace = self.args.pace();
        while let Some(line) = self.input.peek().await? {
            let place = || format!("{}, line {}", self.input.name, line.number);
            if let Some(record) = self.parser.parse(&line, || self.partitions).with_context(place)? {
                pace.wait().await;
                let copies = self.spreader.copies(&record).await;
                self.spreader.has_open_transaction = true;
                for record in copies.into_iter().chain([record]) {
                    // The commit waits for the delivery.
                    let delivery = transaction.send(self.args.topic.as_str(), record).await.with_context(place)?;
                    if self.args.positions {
                        ensure!(
                            self.deliveries.len() < POSITIONS_MAX,
                            "--positions takes {POSITIONS_MAX} records with --atomic"
                        );
                        self.deliveries.push((line.number, delivery));
                    }
                    self.summary.records += 1;
                }
            }
            self.input.advance();
        }
        Ok(())
    }
}
