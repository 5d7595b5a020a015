//! `busbar push`: the flags of the sidecar in `busbar-push`.

use std::{net::SocketAddr, path::PathBuf, process::ExitCode, sync::Arc, time::Duration};

use anyhow::Context;
use busbar_client::{DeadLetterPolicy, Filter, StartAt};
use busbar_proto::{TopicName, TopicSelection};
use busbar_push::{ContentMode, Endpoint, InvalidSetting, Metrics, Options, Secrets, Sidecar};
use tokio::net::TcpListener;

use crate::{
    logging::{self, LogFormat},
    output::UsageError,
    rack::RackArgs,
    server::ServerArgs,
    signals::ShutdownSignals,
    subscribe::{self, conflicts, priority::PriorityArgs},
    units,
};

const SERVICE: &str = "The service";

#[derive(clap::Args)]
pub(crate) struct Args {
    /// The topic, or a pattern such as 'orders.*'
    #[arg(value_parser = crate::subscribe::topic_or_pattern)]
    topic: String,
    /// Further topics and patterns, or exclusions such as '!orders.test'; the header busbar-topic tells their records
    /// apart
    #[arg(value_name = "TOPIC", value_parser = subscribe::further_topic)]
    other_topics: Vec<String>,
    /// The consumer group. Sidecars in the same group share the partitions
    #[arg(long, value_name = "GROUP")]
    group: TopicName,
    /// Work in the group as a queue: any number of sidecars share each partition. `busbar group set` has its settings,
    /// key order among them
    #[arg(long, conflicts_with = "filter")]
    queue: bool,
    /// Where a new group starts: earliest, latest, an offset, a time or an age
    #[arg(long, default_value = "earliest", value_name = "WHERE", value_parser = subscribe::start_at)]
    from: StartAt,
    /// Only records whose headers match, as for `busbar sub`
    #[arg(long, value_name = "EXPRESSION")]
    filter: Option<Filter>,
    /// A member name that is stable across restarts, so that the member gets its partitions back at once
    #[arg(long, value_name = "NAME")]
    member: Option<TopicName>,
    /// The service's version, such as v2; a policy can make it the group's canary
    #[arg(long, value_name = "VERSION")]
    version: Option<String>,
    /// A record that has failed this often while the service worked becomes a dead letter at its next failure, unless a
    /// policy sets the number; 0 means never [default: 5]
    #[arg(long, value_name = "N")]
    max_deliveries: Option<u32>,
    /// After this many records in a row are refused, as with 400, the service is taken to be at fault, and further ones
    /// wait; 0 means never
    #[arg(long, default_value_t = 20, value_name = "N", value_parser = clap::value_parser!(u32).range(..=1_000_000))]
    max_refusals: u32,
    /// An existing topic for dead letters [default: TOPIC.dlq, created if missing]
    #[arg(long, value_name = "TOPIC")]
    dead_letter: Option<TopicName>,
    /// Serve /livez, /readyz and /metrics here, such as 127.0.0.1:7480
    #[arg(long, value_name = "ADDRESS", value_parser = listen_address)]
    listen: Option<SocketAddr>,
    /// How long a shutdown waits for the requests in flight
    #[arg(long, default_value = "20s", value_name = "DURATION", value_parser = timeout)]
    drain_timeout: Duration,
    /// The format of the log on stderr
    #[arg(long, value_enum, default_value = "text", value_name = "FORMAT")]
    log_format: LogFormat,
    #[command(flatten)]
    priority: PriorityArgs,
    #[command(flatten)]
    rack: RackArgs,
    /// The URL that each record is posted to, as a CloudEvent
    #[arg(long, value_name = "URL", env = "BUSBAR_PUSH_TO", hide_env_values = true, help_heading = SERVICE)]
    to: String,
    /// How a request holds its event: binary (attributes in headers) or structured (all in a JSON body)
    #[arg(long, default_value = "binary", value_name = "MODE", value_parser = content_mode, help_heading = SERVICE)]
    content_mode: ContentMode,
    /// Trust the CAs in this PEM file for an https URL [default: the system's]
    #[arg(long, value_name = "FILE", help_heading = SERVICE)]
    to_ca: Option<PathBuf>,
    /// File with a bearer token for the service
    #[arg(long, value_name = "FILE", help_heading = SERVICE)]
    to_token_file: Option<PathBuf>,
    /// File with a secret for Standard Webhooks signatures: whsec_ and base64
    #[arg(long, value_name = "FILE", help_heading = SERVICE)]
    to_secret_file: Option<PathBuf>,
    /// A path, such as /healthz, that returns 2xx only while the service can handle records. It tells a poison record
    /// from an outage [default: other records tell]
    #[arg(long, value_name = "PATH", help_heading = SERVICE)]
    health_path: Option<String>,
    /// A proxy in between responds with 503 for a dead service. A 503 then counts as a crash if the health check also
    /// gets 502, 503 or 504, so the service's own check must fail with another status or with Retry-After
    #[arg(long, requires = "health_path", help_heading = SERVICE)]
    behind_proxy: bool,
    /// How long a request may take, unless a policy sets redelivery.lease
    #[arg(long, default_value = "30s", value_name = "DURATION", value_parser = timeout, help_heading = SERVICE)]
    timeout: Duration,
    /// The most requests in flight; below that, the number adapts to the service
    #[arg(long, default_value_t = 128, value_name = "N", value_parser = clap::value_parser!(u32).range(1..=1000), help_heading = SERVICE)]
    max_concurrency: u32,
    #[command(flatten)]
    server: ServerArgs,
}

impl Args {
    /// Refuses the flags that don't fit together, before connecting.
    fn check(&self) -> Result<(), UsageError> {
        if self.queue {
            let settings =
                [("--max-deliveries", self.max_deliveries.is_some()), ("--dead-letter", self.dead_letter.is_some())];
            conflicts::check_queue(&self.group, self.from, &settings)?;
        }
        if matches!(self.from, StartAt::Offset(_)) && !TopicSelection::is_name(&self.topic) {
            return Err(UsageError::new("--from with an offset needs one topic, not a pattern"));
        }
        if matches!(self.from, StartAt::Offset(_)) && !self.other_topics.is_empty() {
            return Err(UsageError::new("--from with an offset needs one topic, not several"));
        }
        TopicSelection::parse(&self.selection()).map_err(|refusal| UsageError::new(refusal.message))?;
        Ok(())
    }

    fn selection(&self) -> Vec<String> {
        std::iter::once(&self.topic).chain(&self.other_topics).cloned().collect()
    }

    fn options(&self) -> Result<Options, InvalidSetting> {
        Ok(Options {
            selection: self.selection(),
            endpoint: Endpoint::new(&self.to, self.to_ca.as_deref(), self.health_path.as_deref())?
                .behind_proxy(self.behind_proxy),
            secrets: Secrets::load(self.to_token_file.clone(), self.to_secret_file.clone())?,
            is_queue: self.queue,
            content_mode: self.content_mode,
            concurrency_max: self.max_concurrency,
            refusals_max: self.max_refusals,
            drain_timeout: self.drain_timeout,
            metrics: Arc::new(Metrics::new(&self.selection().join(","), self.group.as_str())),
        })
    }

    async fn join(&self, options: Options) -> anyhow::Result<Sidecar> {
        let dead_letter = self.dead_letter.as_ref().map(|topic| DeadLetterPolicy::Topic(topic.to_string()));
        let client = self.rack.connect(&self.server).await?;

        let mut group = client.group(self.group.as_str()).from(self.from).lease(self.timeout);
        group = self.priority.apply(group);
        if self.queue {
            group = group.queue().into();
        }
        group = group.dead_letter(dead_letter.unwrap_or_default());
        if let Some(deliveries) = self.max_deliveries {
            group = group.max_deliveries(deliveries);
        }
        if let Some(filter) = &self.filter {
            group = group.filter(filter.as_str());
        }
        if let Some(name) = &self.member {
            group = group.member_name(name.as_str());
        }
        if let Some(version) = &self.version {
            group = group.version(version);
        }
        Ok(Sidecar::join(client.admin(), group, options).await?)
    }
}

fn content_mode(text: &str) -> Result<ContentMode, String> {
    match text {
        "binary" => Ok(ContentMode::Binary),
        "structured" => Ok(ContentMode::Structured),
        _ => Err("write binary or structured".to_owned()),
    }
}

fn timeout(text: &str) -> Result<Duration, String> {
    let time = units::duration(text)?;
    let range = Duration::from_millis(10)..=Duration::from_secs(24 * 3600);
    if range.contains(&time) { Ok(time) } else { Err("write 10ms to 24h".to_owned()) }
}

/// An IPv6 address needs no brackets, so that `$(POD_IP):PORT` fits a pod of either family.
fn listen_address(text: &str) -> Result<SocketAddr, &'static str> {
    let without_brackets = || {
        let (ip, port) = text.rsplit_once(':')?;
        Some(SocketAddr::new(ip.parse().ok()?, port.parse().ok()?))
    };
    text.parse().ok().or_else(without_brackets).ok_or("write IP:PORT, such as 127.0.0.1:7480 or [::1]:7480")
}

pub(crate) fn run(args: Args) -> anyhow::Result<ExitCode> {
    args.check()?;
    let options = args.options().map_err(|error| UsageError::new(error.to_string()))?;
    subscribe::check_start(args.from);
    logging::start(args.log_format)?;

    // One thread, because passing a request between threads costs more than making it.
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
    let outcome = runtime.block_on(push(args, options));
    runtime.shutdown_background();
    outcome.map(|()| ExitCode::SUCCESS)
}

async fn push(args: Args, options: Options) -> anyhow::Result<()> {
    let mut signals = ShutdownSignals::listen()?;
    if let Some(address) = args.listen {
        let listener = TcpListener::bind(address).await.with_context(|| format!("can't listen on {address}"))?;
        tracing::info!("probes and metrics are at http://{}", listener.local_addr()?);
        tokio::spawn(busbar_push::serve(listener, options.metrics.clone()));
    }

    let sidecar = tokio::select! {
        () = signals.next() => return Ok(()),
        joined = args.join(options) => joined.map_err(conflicts::blame_flags)?,
    };
    Ok(sidecar.run(Box::pin(signals.next())).await?)
}
