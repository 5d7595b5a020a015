//! Each option of a publish either acts, or the request is refused with the reason.
//!
//! One node, its HTTP API, the client and the command all run in this process. Every cell of the table sends its
//! requests, and is then judged by what readers and groups get.

mod completeness;
mod effects;
mod node;
mod table;
mod ways;

use std::time::Duration;

use anyhow::{Context as _, ensure};
use busbar_client::{Cleanup, Client, Retention, TopicOptions};
use busbar_proto::partition_of_key;
use busbar_views::policies::PolicyStatus;

use self::{
    effects::{END, Observed},
    node::TestNode,
    table::{Cell, Expected, Kind, PublishOption, Routing, target, topic},
    ways::Step,
};

const PARTITIONS: u32 = 2;
const LIMIT: Duration = Duration::from_secs(600);

#[tokio::test(flavor = "multi_thread")]
async fn each_option_of_a_publish_acts_or_is_refused() -> anyhow::Result<()> {
    let node = TestNode::start().await?;
    let faults = tokio::time::timeout(LIMIT, run_table(&node)).await;
    node.stop().await;

    let faults = faults.context("the table has not ended")??;
    ensure!(faults.is_empty(), "{} faults in {} cells:\n{}", faults.len(), Cell::all().len(), faults.join("\n"));
    Ok(())
}

/// Returns all faults, so that one run shows which cells a change has broken.
async fn run_table(node: &TestNode) -> anyhow::Result<Vec<String>> {
    let topics = create_topics(&node.client).await?;
    let mut faults = Vec::new();
    let mut note = |cell: Cell, checked: anyhow::Result<()>| {
        faults.extend(checked.err().map(|error| format!("{cell:?}: {error:#}")));
    };

    // A list that fails may be stored and aborted late, so no second request comes between the counts of the first.
    for cell in Cell::all() {
        note(cell, first_request(node, cell).await);
    }
    for cell in Cell::all() {
        note(cell, second_request(node, cell).await);
    }

    mark_ends(node).await?;
    let observed = Observed::read(&node.client, &topics).await?;
    for cell in Cell::all() {
        note(cell, observed.check(&node.client, cell).await);
    }

    faults.extend(completeness::check_http(node).await.err().map(|error| error.to_string()));
    Ok(faults)
}

/// Creates a topic of each kind for each policy, with the policy and its target. Returns all names.
async fn create_topics(client: &Client) -> anyhow::Result<Vec<String>> {
    let plain = TopicOptions {
        partitions: PARTITIONS,
        replicas: 1,
        retention_ms: Retention::Forever,
        ..TopicOptions::default()
    };
    let mut names = Vec::new();
    let mut policies = Vec::new();
    for &kind in Kind::ALL {
        let options = match kind {
            Kind::Plain => plain.clone(),
            Kind::Compacted => TopicOptions { cleanup: Cleanup::Compact, ..plain.clone() },
            Kind::Indexed => TopicOptions { key_index: true, ..plain.clone() },
            Kind::Retention => TopicOptions { retention_ms: Retention::Limit(3_600_000), ..plain.clone() },
        };

        for &routing in Routing::ALL {
            let topic = topic(kind, routing);
            let target = target(&topic);
            let section = match routing {
                Routing::Unrouted => None,
                Routing::Split => Some(format!("split: [{{topic: {target}, when: \"region = 'eu'\"}}]")),
                Routing::Shadow => Some(format!("shadow: {{topic: {target}}}")),
            };

            if let Some(section) = section {
                policies.push(format!("name: {topic}\ntopics: [{topic}]\n{section}\n"));
                client.admin().create_topic(&target, options.clone()).await?;
                names.push(target);
            }
            client.admin().create_topic(&topic, options.clone()).await?;
            names.push(topic);
        }
    }

    client.admin().policies().apply(policies.join("---\n")).await?;
    Ok(names)
}

/// Checks the reply, and that the records which a split has not moved are counted and reported.
async fn first_request(node: &TestNode, cell: Cell) -> anyhow::Result<()> {
    let counted_before = unsplit_records(&node.client, cell).await?;
    let reply = ways::send(node, cell, Step::First).await?;
    let counted = unsplit_records(&node.client, cell).await? - counted_before;

    let expected = cell.expected();
    if let Expected::Refused(words) = expected {
        ensure!(!reply.is_accepted, "accepted: {}", reply.text);
        ensure!(reply.text.contains(words), "refused for another reason: {}", reply.text);
    } else {
        ensure!(reply.is_accepted, "refused: {}", reply.text);
    }

    let is_unsplit = cell.routing == Routing::Split && matches!(expected, Expected::Exception(_));
    let records = if cell.option == PublishOption::Atomic { 2 } else { 1 };
    ensure!(counted == if is_unsplit { records } else { 0 }, "the status counts {counted} unsplit records");
    // A conditional publish returns only a version.
    let is_reported = is_unsplit && cell.option != PublishOption::Condition;
    // An error lists what the policies would have done, which does not matter here.
    let is_told = reply.is_accepted && reply.text.contains("unsplit");
    ensure!(is_told == is_reported, "the caller is told: {}", reply.text);
    Ok(())
}

async fn second_request(node: &TestNode, cell: Cell) -> anyhow::Result<()> {
    if let Expected::Refused(_) = cell.expected() {
        return Ok(());
    }

    let refusal = match cell.option {
        PublishOption::Key
        | PublishOption::Partition
        | PublishOption::DeliveryTime
        | PublishOption::Expiry
        | PublishOption::KeyExpiry => {
            return Ok(());
        }
        PublishOption::IdempotencyKey | PublishOption::Tombstone => None,
        PublishOption::Condition => Some("condition"),
        PublishOption::Atomic => Some("99"),
    };
    let reply = ways::send(node, cell, Step::Second).await?;
    ensure!(reply.is_accepted == refusal.is_none(), "the second request: {reply:?}");
    ensure!(refusal.is_none_or(|word| reply.text.to_lowercase().contains(word)), "another reason: {}", reply.text);
    Ok(())
}

/// What `policy status` says about the split of the cell's topic.
async fn unsplit_records(client: &Client, cell: Cell) -> anyhow::Result<u64> {
    if cell.routing != Routing::Split {
        return Ok(0);
    }

    let policies = client.admin().policies();
    let status = PolicyStatus::new(policies.list().await?, policies.status(None).await?);
    Ok(status.unsplit.iter().filter(|it| it.policy == cell.topic()).map(|it| it.records).sum())
}

/// Publishes a last record to each partition. A shadow gets its own through the gateway's queue, behind the other copies.
async fn mark_ends(node: &TestNode) -> anyhow::Result<()> {
    let mut topics = Vec::new();
    for &kind in Kind::ALL {
        topics.extend(Routing::ALL.iter().map(|&routing| topic(kind, routing)));
        topics.push(target(&topic(kind, Routing::Split)));
    }

    for partition in 0..PARTITIONS {
        let is_there = |key: &String| partition_of_key(key.as_bytes(), PARTITIONS).get() == partition;
        let key = (0..100).map(|number| format!("end-{number}")).find(is_there).context("no key")?;
        for topic in &topics {
            let request = format!("POST /v1/topics/{topic}/records");
            let (status, body) = node.http(&request, &[format!("Busbar-Key: {key}")], END).await?;
            ensure!(status == 200, "{request}: {body}");
        }
    }
    Ok(())
}
