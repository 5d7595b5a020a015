//! The load and the final read on a cluster that another program runs and disrupts (`--attach`).
//!
//! Each line of standard input names a step of that program, and goes into the history as a fault. The end of the input
//! ends the load.

use std::{env, sync::Arc, time::Duration};

use anyhow::{Context as _, ensure};
use busbar_checker::{Kind, Op};
use busbar_client::{Client, TopicOptions};
use busbar_tests::{secure::Credentials, wait::eventually};
use tokio::io::{AsyncBufReadExt as _, BufReader, stdin};

use crate::{
    final_read,
    load::Load,
    options::Options,
    recorder::Recorder,
    target::busbar::{BusbarClients, REPLICAS, TOPIC, read_replicas},
};

const CATCH_UP_LIMIT: Duration = Duration::from_secs(60);

/// Creates the topic, runs the load until the input ends, and reads all data.
pub(crate) async fn run(
    servers: &str,
    recorder: &Arc<Recorder>,
    options: &Options,
    print: &mut (dyn FnMut(&str) + Send),
) -> anyhow::Result<()> {
    let credentials = credentials_from_environment();
    let client = credentials.connect(servers).await?;
    let topic = TopicOptions { partitions: options.partitions, replicas: REPLICAS, ..TopicOptions::default() };
    client.admin().create_topic(TOPIC, topic).await?;
    let clients = BusbarClients::new(servers.to_owned(), options.size as usize).with(credentials.clone());
    let mut load = Load::start(&clients, recorder, options);
    print("the load runs until the input ends");

    let mut steps = BufReader::new(stdin()).lines();
    while let Some(name) = steps.next_line().await? {
        for kind in [Kind::Invoke, Kind::Ok] {
            recorder.record(0, kind, Op::Fault { name: name.as_str().into(), leaderless: Vec::new() });
        }
    }

    load.stop_producing().await?;
    eventually(CATCH_UP_LIMIT, "the replicas catch up", || ensure_caught_up(&client)).await?;
    let nodes: Vec<_> = client.admin().describe_cluster().await?.nodes.into_iter().filter_map(|n| n.node).collect();
    let address = |id| nodes.iter().find(|node| node.id == id).map(|node| node.address.clone()).context("no such node");
    let replicas = |partition, end| read_replicas(&client, &credentials, address, partition, end);
    final_read::read_all(replicas, &clients, recorder, options.partitions).await?;
    load.stop_reading().await
}

async fn ensure_caught_up(client: &Client) -> anyhow::Result<()> {
    for state in client.admin().describe_topic(TOPIC).await?.partitions {
        let is_whole = state.in_sync.len() == REPLICAS as usize && state.moving_to.is_empty();
        ensure!(is_whole, "it is not whole: {state:?}");
        ensure!(state.lag.iter().all(|lag| lag.entries == 0), "a replica lags: {state:?}");
    }
    Ok(())
}

fn credentials_from_environment() -> Credentials {
    let path = |name: &str| env::var_os(name).map(Into::into);
    Credentials {
        ca_file: path("BUSBAR_TLS_CA"),
        identity: path("BUSBAR_TLS_CERT").zip(path("BUSBAR_TLS_KEY")).map(Into::into),
        token: env::var("BUSBAR_TOKEN").ok(),
    }
}
