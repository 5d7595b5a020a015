//! `busbar top`: the rates of nodes, topics, producers, groups and principals, and the lag of groups. In a terminal it
//! refreshes until it is ended; otherwise it prints one sample.

mod screen;
mod text;

use std::{
    io::{self, IsTerminal as _},
    pin::pin,
    process::ExitCode,
    time::Duration,
};

use anyhow::Context as _;
use busbar_client::{ClientError, ErrorCode, Monitoring, ops::GetTrafficRequest};
use busbar_proto::TopicName;
use busbar_views::{cluster::Cluster, flow::Flow};
use futures::{StreamExt as _, stream};
use serde::Serialize;

use self::screen::{Input, Screen};
use crate::{
    availability::outage_text,
    output::{Format, OutputArgs, diagnose},
    server::ServerArgs,
    signals::ShutdownSignals,
    units,
};

const INTERVAL_MIN: Duration = Duration::from_millis(100);

#[derive(clap::Args)]
pub(crate) struct Args {
    /// Only this topic
    #[arg(long, value_name = "TOPIC")]
    topic: Option<TopicName>,
    /// Of the groups, only this one
    #[arg(long, value_name = "GROUP")]
    group: Option<String>,
    /// Time between refreshes
    #[arg(long, default_value = "1s", value_name = "TIME", value_parser = interval)]
    interval: Duration,
    /// Print one sample and exit, as without a terminal or with -o json
    #[arg(long)]
    once: bool,
    #[command(flatten)]
    server: ServerArgs,
    #[command(flatten)]
    output: OutputArgs,
}

fn interval(text: &str) -> Result<Duration, String> {
    Some(units::duration(text)?).filter(|time| *time >= INTERVAL_MIN).ok_or_else(|| "write at least 100ms".to_owned())
}

#[derive(Serialize)]
struct Sample {
    /// Null without the right to monitor.
    cluster: Option<Cluster>,
    #[serde(flatten)]
    flow: Flow,
}

struct Sampler {
    monitoring: Monitoring,
    request: GetTrafficRequest,
}

impl Sampler {
    /// A warning if `--topic` or `--group` selects nothing.
    fn unmatched(request: &GetTrafficRequest, flow: &Flow) -> Option<String> {
        if !request.topic.is_empty() && flow.topics.is_empty() {
            Some(format!("warning: found no topic {}; `busbar topic list` shows the topics", request.topic))
        } else if !request.group.is_empty() && flow.groups.is_empty() {
            Some(format!("warning: found no group {:?} in these topics; see `busbar group list`", request.group))
        } else {
            None
        }
    }

    async fn sample(&mut self) -> Result<Sample, ClientError> {
        let mut traffic = self.monitoring.traffic(self.request.clone()).await;
        if traffic.as_ref().err().and_then(ClientError::error_code) == Some(ErrorCode::PermissionDenied) {
            // The caller may not see the cluster's status. Later samples don't ask again, because each denial is
            // audited.
            self.request.status = false;
            traffic = self.monitoring.traffic(self.request.clone()).await;
        }

        let traffic = traffic?;
        Ok(Sample { cluster: Cluster::new(&traffic), flow: Flow::new(&traffic, usize::MAX) })
    }
}

pub(crate) async fn run(args: Args) -> anyhow::Result<ExitCode> {
    let mut request = GetTrafficRequest::default();
    request.flow = true;
    request.status = true;
    request.group = args.group.unwrap_or_default();
    request.topic = args.topic.map(|topic| topic.to_string()).unwrap_or_default();

    let mut sampler = Sampler { monitoring: args.server.connect().await?.monitoring(), request };
    let first = sampler.sample().await?;

    let is_dumb = std::env::var_os("TERM").is_some_and(|name| name == "dumb");
    let is_interactive = io::stdout().is_terminal() && io::stdin().is_terminal() && !is_dumb;
    if is_interactive && !args.once && args.output.format == Format::Text {
        watch(sampler, first, args.interval).await.context("can't use the terminal")?;
    } else {
        args.output.print(&first, |sample| text::lines(sample, usize::MAX).join("\n"))?;
        if let Some(warning) = Sampler::unmatched(&sampler.request, &first.flow) {
            diagnose(warning);
        }
        if args.output.format == Format::Text
            && let Some(note) = text::hidden_problems(&first)
        {
            diagnose(format_args!("note: {note}"));
        }
    }
    Ok(ExitCode::SUCCESS)
}

/// Refreshes until a key or a signal ends it. During an outage it keeps the last sample, and says so.
async fn watch(sampler: Sampler, mut sample: Sample, interval: Duration) -> io::Result<()> {
    let request = sampler.request.clone();
    // A stream keeps its pause and its request when another branch of the `select!` wins, as on a resize.
    let mut samples = pin!(stream::unfold(sampler, |mut sampler| async move {
        tokio::time::sleep(interval).await;
        Some((sampler.sample().await, sampler))
    }));

    // Listen before the terminal is changed, so that no signal can end the process in raw mode.
    let mut signals = ShutdownSignals::listen()?;
    let mut screen = Screen::enter()?;
    let mut failure = None;

    loop {
        screen.draw(|height| {
            // The bottom line is the status line.
            let mut lines = text::lines(&sample, height.saturating_sub(1));
            lines.resize(height.saturating_sub(1), String::new());
            let note = Sampler::unmatched(&request, &sample.flow).or_else(|| text::hidden_problems(&sample));
            let note = note.map(|note| format!("; {note}")).unwrap_or_default();
            lines.push(failure.clone().unwrap_or_else(|| format!("q quits{note}")));
            lines
        })?;

        tokio::select! {
            () = signals.next() => return Ok(()),
            input = screen.input() => if input == Input::Quit {
                return Ok(());
            },
            Some(next) = samples.next() => match next {
                Ok(next) => {
                    sample = next;
                    failure = None;
                }
                Err(error) => failure = Some(format!("not current: {}", outage_text(&error))),
            },
        }
    }
}
