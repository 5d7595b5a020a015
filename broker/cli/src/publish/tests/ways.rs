//! A cell's requests in Rust, with the command, and over HTTP.

use std::{
    cell::RefCell,
    process::ExitCode,
    time::{Duration, UNIX_EPOCH},
};

use busbar_client::{Client, Condition, Record};
use busbar_proto::partition_of_key;
use clap::Parser as _;
use serde_json::json;

use super::{
    PARTITIONS,
    node::TestNode,
    table::{Cell, PublishOption, Way},
};
use crate::{Cli, Command, output, publish};

/// Longer than the retention of the topics that have one.
pub(super) const DELAY: Duration = Duration::from_secs(2 * 3600);
const TTL: Duration = Duration::from_secs(1);
/// A partition that no topic has, with which a list fails after its first record.
const NO_PARTITION: u32 = 99;

/// Some options show their effect only in a second request.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Step {
    First,
    /// The repetition, the publish whose condition is false, the list that fails, or the tombstone.
    Second,
}

/// What a caller is told.
#[derive(Debug)]
pub(super) struct Reply {
    pub(super) is_accepted: bool,
    pub(super) text: String,
}

/// The partition that a cell names: the one that its key would not choose.
pub(super) fn named_partition(cell: Cell) -> u32 {
    (partition_of_key(cell.key().as_bytes(), PARTITIONS).get() + 1) % PARTITIONS
}

/// Every record has the header `region: eu`, which the splits select.
pub(super) async fn send(node: &TestNode, cell: Cell, step: Step) -> anyhow::Result<Reply> {
    match cell.way {
        Way::Rust => Ok(match in_rust(&node.client, cell, step).await {
            Ok(text) => Reply { is_accepted: true, text },
            Err(error) => Reply { is_accepted: false, text: error.to_string() },
        }),
        Way::Command => Ok(with_command(node, cell, step).await),
        Way::Http => over_http(node, cell, step).await,
    }
}

fn value(step: Step) -> &'static str {
    match step {
        Step::First => "first",
        Step::Second => "second",
    }
}

/// The partition of the last record of an atomic list.
fn last_partition(step: Step) -> Option<u32> {
    (step == Step::Second).then_some(NO_PARTITION)
}

fn atomic_list(cell: Cell, step: Step) -> [serde_json::Value; 2] {
    let first = json!({"key": cell.key(), "value": value(step)});
    [first, json!({"key": cell.key(), "value": "last", "partition": last_partition(step)})]
}

/// Returns the effects of policies that the producer reports.
async fn in_rust(client: &Client, cell: Cell, step: Step) -> anyhow::Result<String> {
    let topic = cell.topic();
    let with_value = |value: &'static str| Record::new(value).key(cell.key()).header("region", "eu");
    let record = with_value(value(step));
    let producer = client.producer(&topic).build().await?;
    let mut effects = Vec::new();

    match (cell.option, step) {
        (PublishOption::Key, _) | (PublishOption::Tombstone, Step::First) => {
            drop(producer.send_and_wait(record).await?)
        }
        (PublishOption::IdempotencyKey, _) => drop(producer.publish_once("id", with_value("first")).await?),
        (PublishOption::Condition, _) => {
            client.keys(&topic).publish_if([record], [Condition::absent(cell.key())]).await?;
        }
        (PublishOption::Atomic, _) => {
            let mut transactional = client.transactional_producer().build().await?;
            let mut transaction = transactional.begin().await?;
            // The first record is stored before the last can fail.
            transaction.send(&topic, record).await?.await?;
            drop(transaction.send(&topic, Record { partition: last_partition(step), ..with_value("last") }).await?);
            transaction.try_commit().await?;
            effects = transactional.policy_effects();
        }
        (PublishOption::Partition, _) => drop(producer.send_and_wait(record.partition(named_partition(cell))).await?),
        (PublishOption::DeliveryTime, _) => drop(producer.send_and_wait(record.deliver_after(DELAY)).await?),
        (PublishOption::KeyExpiry, _) => drop(producer.send_and_wait(record.key_expires_after(DELAY)).await?),
        (PublishOption::Expiry, _) => drop(producer.send_and_wait(record.ttl(TTL)).await?),
        (PublishOption::Tombstone, Step::Second) => {
            producer.send_and_wait(Record::tombstone(cell.key()).header("region", "eu")).await?;
        }
    }

    producer.close().await?;
    effects.extend(producer.policy_effects());
    Ok(effects.iter().map(ToString::to_string).collect())
}

async fn with_command(node: &TestNode, cell: Cell, step: Step) -> Reply {
    let one = format!("--key {} {}", cell.key(), value(step));
    let flags = match (cell.option, step) {
        (PublishOption::Key, _) | (PublishOption::Tombstone, Step::First) => one,
        (PublishOption::IdempotencyKey, _) => format!("--idempotency-key id {one}"),
        (PublishOption::Condition, _) => format!("--if-absent {one}"),
        (PublishOption::Atomic, _) => {
            let [first, last] = atomic_list(cell, step);
            format!("--atomic --input json --keep-partitions {first} {last}")
        }
        (PublishOption::Partition, _) => format!("--partition {} {one}", named_partition(cell)),
        (PublishOption::DeliveryTime, _) => format!("--deliver-after {}s {one}", DELAY.as_secs()),
        (PublishOption::KeyExpiry, _) => format!("--key-expires-after {}s {one}", DELAY.as_secs()),
        (PublishOption::Expiry, _) => format!("--ttl {}s {one}", TTL.as_secs()),
        (PublishOption::Tombstone, Step::Second) => format!("--tombstone --key {}", cell.key()),
    };

    let line = format!("busbar pub {} --server {} -H region=eu {flags}", cell.topic(), node.address());
    let args = match Cli::try_parse_from(line.split(' ')) {
        Ok(Cli { command: Some(Command::Pub(args)) }) => args,
        Ok(_) => panic!("{line} is another command"),
        Err(error) => return Reply { is_accepted: false, text: error.to_string() },
    };

    let running = async {
        let result = Box::pin(publish::run(args)).await;
        let printed = output::CAPTURED.with(RefCell::take);
        match result {
            Ok(code) => Reply { is_accepted: code == ExitCode::SUCCESS, text: printed },
            Err(error) => Reply { is_accepted: false, text: output::explain(&error) },
        }
    };
    output::CAPTURED.scope(RefCell::default(), running).await
}

async fn over_http(node: &TestNode, cell: Cell, step: Step) -> anyhow::Result<Reply> {
    let topic = format!("/v1/topics/{}", cell.topic());
    let time_in = |delay: Duration| UNIX_EPOCH.elapsed().map(|now| (now + delay).as_millis());
    let mut request = format!("POST {topic}/records");
    let mut headers = vec!["Busbar-Header-Region: eu".to_owned(), format!("Busbar-Key: {}", cell.key())];
    let mut body = value(step).to_owned();

    match (cell.option, step) {
        (PublishOption::Key, _) | (PublishOption::Tombstone, Step::First) => {}
        (PublishOption::IdempotencyKey, _) => {
            headers.push("Idempotency-Key: id".to_owned());
            body = "first".to_owned();
        }
        (PublishOption::Condition, _) => {
            request = format!("PUT {topic}/keys/{}", cell.key());
            headers.push("If-None-Match: *".to_owned());
        }
        (PublishOption::Atomic, _) => {
            request = format!("POST {topic}/batch?atomic=true");
            body = json!(atomic_list(cell, step)).to_string();
        }
        (PublishOption::Partition, _) => headers.push(format!("Busbar-Partition: {}", named_partition(cell))),
        (PublishOption::DeliveryTime, _) => headers.push(format!("Busbar-Deliver-At: {}", time_in(DELAY)?)),
        (PublishOption::KeyExpiry, _) => headers.push(format!("Busbar-Key-Expires-After: {}s", DELAY.as_secs())),
        (PublishOption::Expiry, _) => headers.push(format!("Busbar-Expires-At: {}", time_in(TTL)?)),
        (PublishOption::Tombstone, Step::Second) => {
            request = format!("POST {topic}/batch");
            body = json!([{"value": null}]).to_string();
        }
    }

    let (status, text) = node.http(&request, &headers, &body).await?;
    Ok(Reply { is_accepted: (200..300).contains(&status), text })
}
