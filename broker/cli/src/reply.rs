//! `busbar reply`: replies to a topic's requests with the output of a shell command, until `--count` is reached or a
//! signal arrives.
//!
//! Invariants: at most `--jobs` commands run at a time; a started request gets its reply even if a signal arrives; in a
//! group, a request is acknowledged once its reply is stored.

use std::{
    pin::pin,
    process::ExitCode,
    time::{Duration, Instant},
};

use busbar_client::{
    Client, ErrorCode, GroupConsumer, Reason, Record, Request, Responder, ResponderError, StartAt, internal,
};
use busbar_proto::{GroupName, NamePattern, TopicName};
use bytes::Bytes;
use futures::{StreamExt, stream::FuturesUnordered};

use crate::{
    availability,
    exec::{Exec, Exited},
    output,
    server::ServerArgs,
    signals::ShutdownSignals,
    subscribe::{self, ending},
    units,
};

/// Delay before a failed read is retried.
const READ_RETRY_DELAY: Duration = Duration::from_millis(500);

/// The time for storing the reply, on top of the command's timeout.
const REPLY_MARGIN: Duration = Duration::from_secs(30);

#[derive(clap::Args)]
pub(crate) struct Args {
    /// The topic
    topic: TopicName,
    /// Run this command (`sh -c CMD`) for each request, with the value on stdin and BUSBAR_KEY, BUSBAR_OFFSET,
    /// BUSBAR_HEADER_NAME and others set. Its stdout, without the last newline, is the reply; a non-zero exit code
    /// sends an error reply
    #[arg(long, value_name = "CMD")]
    exec: String,
    /// Kill a command that runs longer than this
    #[arg(long, default_value = "30s", value_name = "TIME", value_parser = units::duration)]
    timeout: Duration,
    /// Number of commands to run concurrently
    #[arg(long, default_value_t = 1, value_name = "N", value_parser = clap::value_parser!(u16).range(1..=256))]
    jobs: u16,
    /// Where to start: earliest, latest, an offset, a time such as 2026-11-20T12:00Z, or an age such as 15m
    #[arg(long, default_value = "latest", value_name = "WHERE", value_parser = subscribe::start_at)]
    from: StartAt,
    /// Share the requests with the other responders in this consumer group. One of them replies to each request, and
    /// another takes over if it fails [default: reply to every request]
    #[arg(long, value_name = "NAME", conflicts_with = "partition")]
    group: Option<GroupName>,
    /// Only this partition [default: all]
    #[arg(long, value_name = "N")]
    partition: Option<u32>,
    /// Also reply to this topic, or prefix followed by *; may be repeated. Needed only if the cluster enforces ACLs
    #[arg(long, value_name = "TOPIC")]
    reply_topic: Vec<NamePattern>,
    /// Exit with 0 after N requests [default: run until Ctrl-C]
    #[arg(long, short = 'n', value_name = "N")]
    count: Option<u64>,
    #[command(flatten)]
    server: ServerArgs,
}

pub(crate) async fn run(args: Args) -> anyhow::Result<ExitCode> {
    output::report_data_loss();
    subscribe::check_start(args.from);
    let mut signals = ShutdownSignals::listen()?;
    let (client, mut responder) = tokio::select! {
        biased;
        () = signals.next() => return Ok(ExitCode::SUCCESS),
        built = build(&args) => built?,
    };

    output::diagnose(format_args!("ready: replying to requests on {}", args.topic));
    let served = serve(&client, &mut responder, &args, &mut signals).await;
    if let Err(error) = responder.close().await {
        output::diagnose(format_args!("error: a reply was not delivered: {error}"));
    }
    served?;
    Ok(ExitCode::SUCCESS)
}

async fn build(args: &Args) -> anyhow::Result<(Client, Responder)> {
    if args.timeout.is_zero() {
        output::diagnose("warning: a --timeout of 0 kills every command at once; for slow commands, write a long time");
    }

    let client: Client = args.server.connect().await?;
    let mut builder = client.responder(args.topic.as_str()).from(args.from).reply_topics(args.reply_topic.clone());
    if let Some(partition) = args.partition {
        builder = builder.partitions([partition]);
    }
    if let Some(group) = &args.group {
        if !matches!(args.from, StartAt::Latest) {
            subscribe::check_group_start(&client, &[args.topic.as_str()], group.as_str()).await;
        }

        // A request's lease is renewed for this long, so that no other member gets the request meanwhile.
        builder = builder.group_with(group.as_str(), |options| options.rebalance_timeout(args.timeout + REPLY_MARGIN));
    }
    let responder = availability::diagnosed(&client, &[args.topic.as_str()], builder.build().await).await?;
    Ok((client, responder))
}

/// Takes requests while fewer than `--jobs` commands run, until `--count` or a signal. Then it lets the running
/// commands finish, also if `--count` can't be reached. Only a fatal read error returns at once.
async fn serve(
    client: &Client,
    responder: &mut Responder,
    args: &Args,
    signals: &mut ShutdownSignals,
) -> anyhow::Result<()> {
    let member = responder.group().map(GroupConsumer::handle);
    let started = Instant::now();
    let mut stuck = pin!(async {
        match &member {
            // A responder has one topic and no dead letters, so a hindrance leaves it no other work to wait for.
            Some(member) => ending::member_is_stuck(member, || Some(started)).await,
            None => ending::reader_is_stuck(client).await,
        }
    });

    let mut served = Ok(());
    let exec = Exec::with_result(args.exec.clone(), args.timeout);
    let mut running = FuturesUnordered::new();
    let mut left = args.count.unwrap_or(u64::MAX);
    while left > 0 {
        let next = tokio::select! {
            biased;
            () = signals.next() => break,
            error = &mut stuck, if args.count.is_some() => {
                served = Err(error);
                break;
            }
            Some(()) = running.next() => continue,
            next = responder.next(), if running.len() < usize::from(args.jobs) => next,
        };

        match next {
            Ok(Some(request)) => {
                left -= 1;
                let exec = exec.clone();
                running.push(async move { handle(&exec, &request).await });
            }
            Ok(None) => break,
            Err(error) if is_fatal(&error) => return Err(error.into()),
            Err(error) => {
                output::diagnose(format_args!("error: {error}; trying again"));
                tokio::select! { () = signals.next() => break, () = tokio::time::sleep(READ_RETRY_DELAY) => {} }
            }
        }
    }

    while running.next().await.is_some() {}
    served
}

async fn handle(exec: &Exec, request: &Request) {
    let position =
        || format!("the request at {}/{}, offset {}", request.topic(), request.partition(), request.offset());
    let handling = async {
        let exited = exec.run(request, None).await;
        result(exited).inspect_err(|failure| output::diagnose(format_args!("{}: {failure}", position())))
    };
    // `serve_request` sends the result as the reply. In a group it also renews the request's lease meanwhile, and
    // settles the request.
    if let Err(error) = Box::pin(internal::serve_request(request, handling)).await {
        output::diagnose(format_args!("error: {}: {error}", position()));
    }
}

/// Converts a command's result into a reply or an error message.
fn result(exited: anyhow::Result<Exited>) -> Result<Record, String> {
    let Exited { status, stdout } = exited.map_err(|error| output::explain(&error))?;
    let printed = without_newline(stdout);
    if status.success() {
        return Ok(Record::new(printed));
    }

    let how = match status.code() {
        Some(code) => format!("exit code {code}"),
        None => format!("terminated by {status}"),
    };
    if printed.is_empty() { Err(how) } else { Err(format!("{how}: {}", String::from_utf8_lossy(&printed))) }
}

fn without_newline(mut text: Bytes) -> Bytes {
    if text.last() == Some(&b'\n') {
        text.truncate(text.len() - 1);
    }
    text
}

fn is_fatal(error: &ResponderError) -> bool {
    matches!(error, ResponderError::Group(_))
        || matches!(error.reason(), Some(Reason::UnknownTopic | Reason::OffsetOutOfRange))
        || error.error_code().is_some_and(ErrorCode::denies_access)
}

#[cfg(test)]
mod tests {
    use std::{os::unix::process::ExitStatusExt, process::ExitStatus};

    use super::*;

    #[test]
    fn a_denial_is_fatal() {
        for code in [ErrorCode::PermissionDenied, ErrorCode::ExpiredCredentials] {
            let topic = "t".to_owned();
            let position = "0".to_owned();
            let refusal = code.refusal("refused");
            let error = busbar_client::ConsumeError::Refused { topic, partition: 0, position, refusal };
            assert!(is_fatal(&ResponderError::Consume(error)), "{code:?}");
        }
    }

    #[test]
    fn a_command_result_maps_to_a_reply_or_an_error() {
        for (raw, stdout, want) in [
            (0, "12.50\n", Ok("12.50")),
            (0, "two\nlines\n\n", Ok("two\nlines\n")),
            (0, "", Ok("")),
            (3 << 8, "", Err("exit code 3")),
            (1 << 8, "no such share\n", Err("exit code 1: no such share")),
        ] {
            let exited = Exited { status: ExitStatus::from_raw(raw), stdout: Bytes::from(stdout) };
            let want = want.map(Record::new).map_err(str::to_owned);
            assert_eq!(result(Ok(exited)), want, "{raw} {stdout:?}");
        }
        let killed = Exited { status: ExitStatus::from_raw(9), stdout: Bytes::new() };
        assert!(result(Ok(killed)).is_err_and(|text| text.contains("signal: 9")));
        assert_eq!(result(Err(anyhow::anyhow!("not started"))), Err("not started".to_owned()));
    }
}
