//! The client's example `orders` is deployed again and again under load, while a second instance comes and goes.

use std::{
    collections::{BTreeMap, BTreeSet},
    fs::{self, File},
    path::Path,
    time::Duration,
};

use anyhow::{Context as _, ensure};
use busbar_client::{Client, Record};
use busbar_tests::{
    cli::Busbar,
    process::{ProcessCluster, partition_state},
    wait::{eventually, within},
};
use rustix::process::{Pid, Signal, kill_process};
use tokio::process::{Child, Command};

const LIMIT: Duration = Duration::from_secs(90);
/// The second instance comes and goes once in four.
const DEPLOYMENTS: u64 = 8;
const ORDERS_PER_DEPLOYMENT: u64 = 12;
const CUSTOMERS: u64 = 6;

/// All instances append to `output`, so its lines are in the order of their events.
fn deploy(servers: &str, name: &str, output: &Path) -> anyhow::Result<Child> {
    let output = File::options().create(true).append(true).open(output)?;
    let mut command = Command::new(env!("CARGO_BIN_EXE_order-service"));
    Ok(command.args([servers, name]).stdout(output).kill_on_drop(true).spawn()?)
}

async fn stop(mut instance: Child) -> anyhow::Result<()> {
    let pid = instance.id().and_then(|id| Pid::from_raw(id.cast_signed())).context("it has ended by itself")?;
    kill_process(pid, Signal::TERM)?;
    let status = within(LIMIT, "an instance stops", async { Ok(instance.wait().await?) }).await?;
    ensure!(status.success(), "it has ended with {status}");
    Ok(())
}

async fn wait_for_members(client: &Client, count: usize) -> anyhow::Result<()> {
    eventually(LIMIT, "the instances have joined", || async {
        ensure!(client.admin().describe_group("ledger").await?.members.len() == count, "not yet");
        Ok(())
    })
    .await
}

async fn wait_for_lines(output: &Path, verb: &str, count: u64) -> anyhow::Result<()> {
    eventually(LIMIT, &format!("{count} orders are {verb}"), || async {
        let found = fs::read_to_string(output)?.lines().filter(|line| line.starts_with(verb)).count();
        ensure!(found as u64 >= count, "{found} are");
        Ok(())
    })
    .await
}

/// Checks that each customer's orders were charged one after another, once and in order.
fn check_charges(output: &str, orders: u64) -> anyhow::Result<()> {
    let mut by_customer = BTreeMap::<&str, Vec<&str>>::new();
    for line in output.lines().filter(|line| line.starts_with("charg")) {
        by_customer.entry(line.split(' ').nth(1).context("a line is cut")?).or_default().push(line);
    }
    for customer in 0..CUSTOMERS {
        let ids = (customer..orders).step_by(CUSTOMERS as usize);
        let wanted: Vec<_> =
            ids.flat_map(|id| ["charging", "charged"].map(|verb| format!("{verb} c{customer} {id}"))).collect();
        let found = &by_customer[format!("c{customer}").as_str()];
        ensure!(*found == wanted, "{found:?}");
    }
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs an optimised build"]
async fn deployments_make_no_dead_letter_and_repeat_no_order() -> anyhow::Result<()> {
    let cluster = ProcessCluster::start(1).await?;
    let servers = cluster.servers();
    let client = cluster.client().await?;
    let dir = tempfile::tempdir()?;
    let output = dir.path().join("output");
    let mut second = None;
    for deployment in 0..DEPLOYMENTS {
        let first = deploy(&servers, "first", &output)?;
        if deployment % 4 == 1 {
            second = Some(deploy(&servers, "second", &output)?);
        }
        wait_for_members(&client, 1 + usize::from(second.is_some())).await?;
        let producer = client.producer("orders").build().await?;
        let ids = deployment * ORDERS_PER_DEPLOYMENT..(deployment + 1) * ORDERS_PER_DEPLOYMENT;
        for id in ids.clone() {
            let customer = format!("c{}", id % CUSTOMERS);
            let order = serde_json::json!({"id": id, "customer": customer, "cents": 100});
            drop(producer.send(Record::json(&order)?.key(customer)).await?);
        }
        producer.close().await?;
        wait_for_lines(&output, "charging", ids.start + 1).await?;
        stop(first).await?;
        if let Some(instance) = second.take_if(|_| deployment % 4 == 2) {
            stop(instance).await?;
        }
    }
    let last = deploy(&servers, "first", &output)?;
    let orders = DEPLOYMENTS * ORDERS_PER_DEPLOYMENT;
    wait_for_members(&client, 1).await?;
    wait_for_lines(&output, "mailed", orders).await?;
    stop(last).await?;

    let printed = fs::read_to_string(&output)?;
    check_charges(&printed, orders)?;
    let mails: Vec<_> = printed.lines().filter(|line| line.starts_with("mailed")).collect();
    ensure!(mails.len() == mails.iter().collect::<BTreeSet<_>>().len(), "a mail is sent twice");
    let ledger = Busbar::new(servers).run(&["sub", "ledger", "--until", "end"]).await?.success()?.stdout;
    ensure!(ledger.lines().count() as u64 == orders, "{ledger}");
    for (topic, partition) in
        ["orders.dlq", "payments.dlq", "mails.dlq"].into_iter().flat_map(|it| (0..4).map(move |at| (it, at)))
    {
        ensure!(partition_state(&client, topic, partition).await?.high_watermark == 0, "{topic} has a dead letter");
    }
    cluster.finish().await
}
