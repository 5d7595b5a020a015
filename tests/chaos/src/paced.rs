//! Faults for another program, which has its own load and knows when and where they hurt most (`--paced`).
//!
//! ```text
//!   output   [{"id": 1, "address": .., "kafka_address": .., "http_address": .., "log": ..}, ..]
//!   input    2           the victim of the next fault, unless that fault chooses its own
//!   output   healed
//!   input    ends        the final read and the report follow
//! ```

use anyhow::Context as _;
use serde_json::{Value, json};
use tokio::io::{AsyncBufReadExt as _, AsyncWriteExt as _, BufReader, stdin, stdout};

use crate::{faults, options::Options, plan::Plan, recorder::Recorder, target::busbar::BusbarNodes};

/// Injects one fault for each line of standard input.
pub(crate) async fn inject_faults(
    nodes: &mut BusbarNodes,
    recorder: &Recorder,
    options: &Options,
    seed: u64,
) -> anyhow::Result<()> {
    let addresses = describe(nodes)?.to_string();
    reply(&addresses).await?;
    let ids = nodes.cluster.ids();
    let mut plan = Plan::new(seed, &options.faults());
    let mut requests = BufReader::new(stdin()).lines();
    while let Some(line) = requests.next_line().await? {
        let index = ids.iter().position(|id| id.to_string() == line.trim());
        let index = index.with_context(|| format!("there is no node {line:?}"))?;
        let step = plan.next_at(index).stretched(options.stretch);
        faults::run_step(&step, nodes, recorder).await?;
        reply("healed").await?;
    }
    Ok(())
}

fn describe(nodes: &BusbarNodes) -> anyhow::Result<Value> {
    let mut described = Vec::new();
    for id in nodes.cluster.ids() {
        let node = nodes.cluster.node(id)?;
        described.push(json!({
            "id": id,
            "address": node.advertised[0],
            "kafka_address": node.advertised_kafka.as_ref().or(node.kafka_address.as_ref()),
            "http_address": node.http_address()?,
            "log": node.log_file(),
        }));
    }
    Ok(Value::Array(described))
}

async fn reply(line: &str) -> std::io::Result<()> {
    let text = format!("{line}\n");
    let mut output = stdout();
    output.write_all(text.as_bytes()).await?;
    output.flush().await
}
