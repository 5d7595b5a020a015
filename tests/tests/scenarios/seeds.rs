//! One configuration for all nodes, with real processes. The simulator has the faults (`--kubernetes`).

use std::time::Duration;

use anyhow::ensure;
use busbar_tests::{
    cli::run,
    node::{ServerNode, free_addresses},
    process::{FAST_FAILOVER, SMALL_LOG},
    wait::eventually,
};
use rustix::process::Signal;

const LIMIT: Duration = Duration::from_secs(60);

async fn logged(node: &ServerNode, text: &str) -> anyhow::Result<()> {
    eventually(LIMIT, &format!("a node logs {text:?}"), || async {
        ensure!(node.log().contains(text), "{}", node.log_tail());
        Ok(())
    })
    .await
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs an optimised build"]
async fn a_stop_waits_until_a_wiped_node_is_replaced() -> anyhow::Result<()> {
    let dir = tempfile::tempdir()?;
    let mut nodes = Vec::new();
    for number in 0..3 {
        nodes.push(ServerNode::new(0, dir.path().join(number.to_string()), free_addresses()?)?);
    }
    let seeds: Vec<String> = nodes.iter().map(|node| node.peer_address.clone()).collect();
    let settings = [SMALL_LOG, FAST_FAILOVER].concat();
    let common: String = settings.iter().map(|(key, value)| format!("{key} = {value:?}\n")).collect();
    for node in &mut nodes {
        let data = node.data();
        let ServerNode { address, peer_address, .. } = &*node;
        node.configure(&format!(
            "{common}cluster.seeds = {seeds:?}\ncluster.replace_dead_node = true\nnode.stop_wait_ms = 120000\n\
             node.data_dir = {data:?}\nlisten.address = {address:?}\nlisten.peer_address = {peer_address:?}\n"
        ))?;
        node.spawn()?;
    }
    for (node, id) in nodes.iter_mut().zip(1..) {
        node.ready().await?;
        assert_eq!(node.id, id);
    }
    let server = nodes[1].address.clone();
    let create = async || run(&["topic", "create", "t", "--replicas", "3", "--server", &server]).await?.success();
    eventually(LIMIT, "all nodes have registered", create).await?;
    run(&["pub", "t", "kept", "--server", &server]).await?.success()?;

    nodes[2].signal(Signal::KILL)?;
    nodes[2].wait().await?;
    std::fs::remove_dir_all(nodes[2].data())?;
    nodes[0].signal(Signal::TERM)?;
    logged(&nodes[0], "would lose its quorum").await?;
    run(&["pub", "t", "meanwhile", "--server", &server]).await?.success()?;

    nodes[2].spawn()?;
    nodes[2].ready().await?;
    assert_eq!(nodes[2].id, 4);
    logged(&nodes[2], "removed the dead node").await?;
    ensure!(nodes[0].wait().await?.success(), "it failed: {}", nodes[0].log_tail());
    ensure!(!nodes[0].log().contains("not safe"), "unexpected \"not safe\" in: {}", nodes[0].log_tail());
    // The new node is one of the two that are left.
    run(&["pub", "t", "afterwards", "--server", &server]).await?.success()?;
    let read = run(&["sub", "t", "--count", "3", "--server", &server]).await?;
    assert_eq!(read.stdout, "kept\nmeanwhile\nafterwards\n", "{read:?}");
    Ok(())
}
