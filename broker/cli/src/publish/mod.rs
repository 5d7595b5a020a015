//! `busbar pub`: publishes the arguments, a file or stdin, and prints a summary.
//!
//! | module | job |
//! |---|---|
//! | `args` | the flags |
//! | `input` | reading, with backpressure |
//! | `encoding`, `lines`, `json_items`, `format`, `json` | from bytes to text, lines and records |
//! | `pace`, `positions` | `--rate`; `--positions` |
//! | `not_lines`, `mistakes` | refusing input that has no lines; warnings about likely mistakes |
//! | `tombstone` | repeating a tombstone in the other partitions that hold its key |
//! | `publisher` | sending, and stopping early |
//! | `atomic`, `conditional` | sending in one transaction; in one conditional publish |
//! | `outage`, `tally` | reporting outages; counting and reporting outcomes |
//!
//! Invariants: memory is bounded for any input (the producer's buffer, the records in flight, a few chunks of input); a
//! record counts as published only when it is acknowledged; the command fails if any of its input was not published,
//! and says which.

mod args;
mod atomic;
mod conditional;
mod encoding;
mod format;
mod input;
mod json;
mod json_items;
mod lines;
mod mistakes;
mod not_lines;
mod outage;
mod pace;
mod positions;
mod publisher;
mod tally;
#[cfg(test)]
mod tests;
mod tombstone;

use std::{cell::RefCell, process::ExitCode, time::Instant};

use futures::FutureExt as _;

pub(crate) use self::{
    args::{Args, header, time_ms, version},
    conditional::Summary as WriteSummary,
    format::unescape,
};
use self::{
    input::{Input, Source},
    outage::OutageWatch,
    publisher::Publisher,
    tally::Tally,
    tombstone::Spreader,
};
use crate::{
    batching,
    output::{self, Format},
    signals::ShutdownSignals,
};

pub(crate) async fn run(args: Args) -> anyhow::Result<ExitCode> {
    let started = Instant::now();
    args.check()?;
    let parser = args.parser()?;
    output::report_data_loss();

    let has_source = args.messages.is_empty() && !args.tombstone;
    let source = has_source.then(|| Source::open(args.file.as_deref())).transpose()?;
    let client = args.server.connect().await?;
    let producer = args.producer(&client).build().await?;
    producer.check_schedule(&args.template()).await?;
    if args.tombstone {
        tombstone::check(&client.admin(), args.topic.as_str(), &producer).await;
    }
    let spreader = Spreader::new(&client, &producer, args.tombstone);
    mistakes::check_arguments(&args);
    mistakes::check_ttl(&args, &producer);
    let mut signals = ShutdownSignals::listen()?;

    // Reading starts only now, so that a failed start takes nothing from a pipe.
    let mut input = match source {
        Some(source) => Input::read(source, args.splitter(), args.not_lines()),
        None if args.tombstone => Input::of_messages(&[String::new()]),
        None => args.message_input()?,
    };

    // A transaction opens its own producer. The one above has only served to check the topic and count its partitions.
    if args.atomic {
        return atomic::run(&client, &args, (input, parser, producer.partitions()), spreader, signals).await;
    }

    if args.if_absent || args.if_version.is_some() {
        return conditional::run(&client, &args, (input, parser, &producer), signals).await;
    }

    let tally = RefCell::new(Tally::new(args.skip));
    let publisher =
        Publisher { producer, input: &mut input, parser, spreader, pace: args.pace(), skip: args.skip, tally: &tally };
    let mut positions = args.positions();
    let sending = publisher.run(OutageWatch::new(&client, &args.topic, args.timeout), &mut positions, &mut signals);
    let (sent, written) = batching::run_to_end(sending.boxed_local()).await;

    let is_topic_gone = tally.borrow().is_topic_deleted;
    let code = finish(tally.into_inner(), sent, started, &input.name, args.output.format)?;
    if is_topic_gone && let Some(cause) = why_gone(&client.admin(), args.topic.as_str()).await {
        output::diagnose(format_args!("note: {cause}"));
    }
    if code == ExitCode::SUCCESS {
        positions.finish(written)?;
    }
    Ok(code)
}

/// What has become of a topic, such as its new name. A producer or a consumer knows only that the topic is gone.
pub(crate) async fn why_gone(admin: &busbar_client::Admin, topic: &str) -> Option<anyhow::Error> {
    /// The run has failed already, and a note is not worth a longer wait.
    const TIMEOUT: std::time::Duration = std::time::Duration::from_secs(3);

    let error = tokio::time::timeout(TIMEOUT, admin.describe_topic(topic)).await.ok()?.err()?;
    let is_gone = error.reason() == Some(busbar_proto::Reason::UnknownTopic);
    is_gone.then(|| anyhow::Error::from(error))
}

/// Prints the summary, and how to resume if lines were not published. `sent` has the reason if the run stopped early.
fn finish(
    mut tally: Tally,
    sent: anyhow::Result<()>,
    started: Instant,
    input_name: &str,
    format: Format,
) -> anyhow::Result<ExitCode> {
    tally.report();
    tally.summary.seconds = started.elapsed().as_secs_f64();
    let is_complete = sent.is_ok() && tally.summary.failed == 0;
    tally.summary.resume_after = (!is_complete).then_some(tally.resume_after());

    let printed = match format {
        Format::Text => {
            output::diagnose(tally.summary.text());
            Ok(())
        }
        Format::Json => output::json(&tally.summary),
    };

    if is_complete {
        // A closed stdout makes the command exit with 0, so a failed run must not return this error.
        printed?;
        return Ok(ExitCode::SUCCESS);
    }

    if let Err(error) = sent {
        output::diagnose(format_args!("error: {}", output::explain(&error)));
    }
    output::diagnose(tally.progress_text(input_name));
    Ok(ExitCode::FAILURE)
}
