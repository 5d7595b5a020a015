//! `busbar group set`: the settings of a queue, or a group's filter.

use std::{collections::BTreeMap, time::Duration};

use busbar_broker::service::queues::settings::{self as names, Key};
use busbar_client::{Client, StartAt};
use busbar_proto::{Reason, TopicName};
use busbar_views::queues::{self, QueueSettings};

use super::{NameArgs, filter};
use crate::{
    output::{Table, UsageError, diagnose},
    units::{self, duration_text},
};

/// A setting that has a flag of its own.
struct Flag {
    /// The flag without its dashes.
    name: &'static str,
    setting: &'static str,
}

const FLAGS: &[Flag] = &[
    Flag { name: "key-order", setting: names::KEY_ORDER },
    Flag { name: "lease", setting: names::LEASE },
    Flag { name: "max-deliveries", setting: names::DELIVERIES },
    Flag { name: "outage-grace", setting: names::OUTAGE_GRACE },
    Flag { name: "backoff", setting: names::BACKOFF },
    Flag { name: "backoff-max", setting: names::BACKOFF_MAX },
    Flag { name: "dead-letter", setting: names::DEAD_LETTER_TOPIC },
    Flag { name: "from", setting: names::START },
    Flag { name: "window", setting: names::WINDOW },
];
/// How users write an empty dead-letter topic, which turns dead letters off.
const OFF: &str = "off";

#[derive(clap::Args)]
pub(super) struct Args {
    /// The filter of a consumer group, as for `busbar sub`; off is all records. Members with the previous filter
    /// release their partitions and wait, and all others are refused
    #[arg(long, value_name = "EXPRESSION", value_parser = filter::parse)]
    filter: Option<String>,
    /// Start reading this topic, so that its backlog is counted before the first worker; may be repeated
    #[arg(long, value_name = "TOPIC")]
    topic: Vec<TopicName>,
    /// Lease a record only once the previous one with its key is done
    #[arg(long, value_name = "BOOL")]
    key_order: Option<bool>,
    /// How long a worker may hold a record, such as 2m
    #[arg(long, value_name = "TIME", value_parser = millis)]
    lease: Option<String>,
    /// Give a record up after this many deliveries; 0 is no limit
    #[arg(long, value_name = "N")]
    max_deliveries: Option<u32>,
    /// How long an outage of the workers makes no dead letters; 0s is off
    #[arg(long, value_name = "TIME", value_parser = millis)]
    outage_grace: Option<String>,
    /// The delay before the first redelivery; it doubles with each one
    #[arg(long, value_name = "TIME", value_parser = millis)]
    backoff: Option<String>,
    /// The longest delay before a redelivery
    #[arg(long, value_name = "TIME", value_parser = millis)]
    backoff_max: Option<String>,
    /// An existing topic for the records that are given up, where {topic} stands for their own; off drops them
    #[arg(long, value_name = "TOPIC")]
    dead_letter: Option<String>,
    /// Where the queue starts in a partition without an offset: earliest, latest, an age such as 15m, or, with --topic, a
    /// time such as 2026-11-20T12:00Z
    #[arg(long, value_name = "POSITION", value_parser = start)]
    from: Option<Start>,
    /// The most records of a partition that are read and not done, with those in a backoff or behind their key
    #[arg(long, value_name = "N")]
    window: Option<u32>,
    /// Any setting, by the name that this command prints; may be repeated
    #[arg(long, value_name = "SETTING=VALUE", value_parser = assignment)]
    set: Vec<(String, String)>,
    /// Restore a default, by the name of the flag or the setting, such as lease; may be repeated
    #[arg(long, value_name = "SETTING")]
    reset: Vec<String>,
    #[command(flatten)]
    name: NameArgs,
}

fn millis(text: &str) -> Result<String, String> {
    Ok(units::duration(text)?.as_millis().to_string())
}

/// The value of `--from`.
#[derive(Clone)]
enum Start {
    /// The value of the queue's start setting.
    Setting(String),
    /// Unix milliseconds. The setting has no form for a fixed time, so the time applies only to the topics of `--topic`.
    Time(i64),
}

fn start(text: &str) -> Result<Start, String> {
    if let Some(time_ms) = busbar_views::time::parse_ms(text) {
        return Ok(Start::Time(time_ms));
    }

    match (text, units::duration(text)) {
        ("earliest" | "latest", _) => Ok(Start::Setting(text.to_owned())),
        (_, Ok(age)) => Ok(Start::Setting(format!("by_duration:PT{}S", age.as_secs_f64()))),
        (_, Err(_)) => {
            Err("write earliest, latest, an age such as 15m, or a time such as 2026-11-20T12:00Z".to_owned())
        }
    }
}

fn assignment(text: &str) -> Result<(String, String), String> {
    let (name, value) = text.split_once('=').ok_or("write SETTING=VALUE")?;
    Ok((name.to_owned(), value.to_owned()))
}

impl Args {
    /// The filter to store, which is empty for all records.
    fn new_filter(&self) -> Result<Option<&str>, UsageError> {
        let mut changes = self.changes();
        let is_reset = changes.remove("filter") == Some(None);
        let filter = self.filter.as_deref().or(is_reset.then_some(""));
        if filter.is_some() && !(changes.is_empty() && self.topic.is_empty() && self.from.is_none()) {
            return Err(UsageError::new("a filter is for a consumer group, and all other flags are for a queue"));
        }
        Ok(filter)
    }

    /// The new values by setting; `None` restores a default. A setting's own flag wins over `--set`, and `--set` over
    /// `--reset`.
    fn changes(&self) -> BTreeMap<String, Option<String>> {
        let mut changes = BTreeMap::new();
        for name in &self.reset {
            // `--reset` takes the name of a flag or of a setting.
            let flag = FLAGS.iter().find(|flag| flag.name == name);
            let setting = flag.map_or(name.as_str(), |flag| flag.setting);
            changes.insert(setting.to_owned(), None);
        }
        for (setting, value) in &self.set {
            changes.insert(setting.clone(), Some(value.clone()));
        }

        let dead_letter = self.dead_letter.clone().map(|topic| if topic == OFF { String::new() } else { topic });
        let start = match &self.from {
            Some(Start::Setting(value)) => Some(value.clone()),
            Some(Start::Time(_)) | None => None,
        };
        let flags = [
            (names::KEY_ORDER, self.key_order.map(|is_on| is_on.to_string())),
            (names::LEASE, self.lease.clone()),
            (names::DELIVERIES, self.max_deliveries.map(|number| number.to_string())),
            (names::OUTAGE_GRACE, self.outage_grace.clone()),
            (names::BACKOFF, self.backoff.clone()),
            (names::BACKOFF_MAX, self.backoff_max.clone()),
            (names::DEAD_LETTER_TOPIC, dead_letter),
            (names::START, start),
            (names::WINDOW, self.window.map(|number| number.to_string())),
        ];
        for (setting, value) in flags {
            if value.is_some() {
                changes.insert(setting.to_owned(), value);
            }
        }
        changes
    }
}

pub(super) async fn run(args: Args) -> anyhow::Result<()> {
    let NameArgs { group, common } = &args.name;
    if let Some(filter) = args.new_filter()? {
        let admin = common.server.connect().await?.admin();
        return filter::set(&admin, group.as_str(), filter, common.output).await;
    }

    let client = common.server.connect().await?;
    let start = start_of_topics(&client, &args).await?;
    let settings = QueueSettings::change(&client, group.as_str(), args.changes()).await?;
    warn_of_likely_mistakes(&client, &args).await;
    if !args.topic.is_empty() {
        let topics: Vec<&str> = args.topic.iter().map(TopicName::as_str).collect();
        client.queue(group.as_str()).start(&topics, start).await?;
    }

    common.output.print(&settings, text)?;
    let dead_letter = settings.settings.get(names::DEAD_LETTER_TOPIC).and_then(Option::as_deref);
    // A name with `{topic}` does not parse.
    if let Some(topic) = dead_letter.and_then(|name| name.parse::<TopicName>().ok())
        && let Err(error) = client.admin().describe_topic(topic.as_str()).await
        && error.reason() == Some(Reason::UnknownTopic)
    {
        diagnose(format_args!("warning: the dead-letter topic '{topic}' does not exist; dead letters wait for it"));
    }
    Ok(())
}

/// Where the topics of `--topic` start, unless the queue has a start setting. Refuses a time that would have no effect.
async fn start_of_topics(client: &Client, args: &Args) -> anyhow::Result<StartAt> {
    let Some(Start::Time(time_ms)) = args.from else { return Ok(StartAt::Earliest) };
    if args.topic.is_empty() {
        return Err(UsageError::new("a time in --from is not stored, so name the topics to start with --topic").into());
    }

    // An empty change only reads the settings.
    let mut settings = QueueSettings::change(client, args.name.group.as_str(), BTreeMap::new()).await?.settings;
    settings.extend(args.changes());
    if let Some(Some(setting)) = settings.get(names::START) {
        anyhow::bail!("the queue's start setting, {setting}, would override the time; add `--reset from`");
    }
    Ok(StartAt::Time(time_ms))
}

/// Call this before `--topic` starts the queue. A failed lookup only costs a warning, because the settings are stored.
async fn warn_of_likely_mistakes(client: &Client, args: &Args) {
    let group = args.name.group.as_str();
    let changes = args.changes();
    if let Some(Start::Time(time_ms)) = args.from {
        crate::subscribe::check_start(StartAt::Time(time_ms));
    }
    if changes.is_empty() && args.from.is_none() {
        return;
    }

    if changes.get(names::DEAD_LETTER_TOPIC).and_then(Option::as_deref) == Some("") {
        diagnose("warning: the queue drops each record that it gives up; `--reset dead-letter` keeps such records");
    }

    let Ok(described) = client.admin().describe_group(group).await else { return };
    let sets_start = args.from.is_some() || changes.contains_key(names::START);
    if sets_start && described.partitions.iter().any(|state| state.committed.is_some()) {
        diagnose("warning: --from applies only to partitions without an offset; `busbar group reset` moves the others");
    }
    if args.topic.is_empty() && matches!(queues::describe(client, group).await, Ok(None)) {
        diagnose(format_args!(
            "warning: group {group} is not a queue, so its members ignore these settings; use a policy"
        ));
    }
}

/// A table of the settings. Those with a flag come first, in the order of [`FLAGS`].
fn text(queue: &QueueSettings) -> String {
    let position = |name: &str| FLAGS.iter().position(|flag| flag.setting == name);
    let mut settings = Vec::from_iter(&queue.settings);
    settings.sort_by_key(|(name, _)| position(name).unwrap_or(FLAGS.len()));

    let mut table = Table::new(["setting", "flag", "value"]);
    for (name, value) in settings {
        let flag = position(name).map(|at| &FLAGS[at]);
        let flag_text = flag.map_or_else(|| "-".to_owned(), |flag| format!("--{}", flag.name));
        let value = match value {
            Some(value) => value_text(name, flag, value),
            None => default_text(name, flag),
        };
        table.row([name.clone(), flag_text, value]);
    }
    table.to_string()
}

/// A setting's value as users write it. A flag takes a duration, although its setting holds milliseconds.
fn value_text(setting: &str, flag: Option<&Flag>, value: &str) -> String {
    if value.is_empty() {
        return OFF.to_owned();
    }

    let takes_duration = flag.is_some() && setting.ends_with(".ms");
    if takes_duration && let Ok(ms) = value.parse() {
        return duration_text(Duration::from_millis(ms));
    }
    value.to_owned()
}

/// Some defaults depend on the worker's protocol, or on other settings.
fn default_text(setting: &str, flag: Option<&Flag>) -> String {
    let Some(key) = Key::find(setting) else { return "default".to_owned() };
    let value = value_text(setting, flag, key.default);
    let text = match setting {
        names::OUTAGE_GRACE => format!("{value}; off with max-deliveries or window, unless there is a breaker"),
        names::BACKOFF => format!("{}; none for Kafka clients", duration_text(names::DEFAULT_BACKOFF)),
        names::START => format!("the worker's; {value} for Kafka clients"),
        names::WINDOW => format!("{value} leases; waiting records take no place"),
        _ => value,
    };
    format!("default ({text})")
}

#[cfg(test)]
mod tests {
    use clap::Parser;

    use super::*;

    #[derive(Parser)]
    struct Line {
        #[command(flatten)]
        args: Args,
    }

    #[test]
    fn flags_become_values_that_the_broker_accepts() {
        let line = "set q --key-order true --lease 2m --dead-letter off --from 90s --reset window --reset lease";
        let changes = Line::parse_from(line.split(' ')).args.changes();
        let wanted = [
            (names::KEY_ORDER, Some("true")),
            (names::LEASE, Some("120000")),
            (names::DEAD_LETTER_TOPIC, Some("")),
            (names::START, Some("by_duration:PT90S")),
            (names::WINDOW, None),
        ];
        assert_eq!(changes, wanted.map(|(name, value)| (name.to_owned(), value.map(str::to_owned))).into());
        for (name, value) in wanted {
            assert!(value.is_none_or(|value| Key::find(name).unwrap().check(value).is_ok()), "{name}");
        }
    }
}
