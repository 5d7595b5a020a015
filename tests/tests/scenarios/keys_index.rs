//! The key index in RocksDB: the hashes of deleted keys and topics leave the disk, and a node replaces a store that does
//! not open.

use std::{path::Path, time::Duration};

use anyhow::ensure;
use busbar_client::{Cleanup, Record, TopicOptions};
use busbar_proto::compaction::KeyHash;
use busbar_tests::{process::ProcessCluster, wait::eventually};

const TOPIC: &str = "customers";
const LIMIT: Duration = Duration::from_secs(60);

/// Whether a file of the store has the key's hash. RocksDB leaves out the first bytes that neighbouring rows share.
fn has_hash(dir: &Path, key: &str) -> anyhow::Result<bool> {
    let hash = KeyHash::of(key.as_bytes()).get().to_be_bytes();
    let wanted = &hash[4..];
    for entry in std::fs::read_dir(dir)? {
        let path = entry?.path();
        if !path.ends_with("reserve") && std::fs::read(path)?.windows(wanted.len()).any(|bytes| bytes == wanted) {
            return Ok(true);
        }
    }
    Ok(false)
}

async fn wait_for_hash(dir: &Path, key: &str, is_there: bool) -> anyhow::Result<()> {
    eventually(LIMIT, &format!("the hash of {key} is on the disk: {is_there}"), || async {
        ensure!(has_hash(dir, key)? == is_there, "not yet");
        Ok(())
    })
    .await
}

#[tokio::test(flavor = "multi_thread")]
async fn hashes_are_erased_and_a_store_that_does_not_open_is_replaced() -> anyhow::Result<()> {
    let mut cluster = ProcessCluster::start_with(1, &[("retention.erase_within_ms", "1000")]).await?;
    let dir = cluster.node(1)?.data().join("keys");
    let client = cluster.client().await?;
    ensure!(!dir.exists(), "a node without a key index has no store for it");
    let options = TopicOptions { key_index: true, cleanup: Cleanup::Compact, replicas: 1, ..TopicOptions::default() };
    client.admin().create_topic(TOPIC, options).await?;

    let keys = client.keys(TOPIC);
    let kept = keys.publish_if([Record::new("1").key("kept")], []).await?;
    keys.publish_if([Record::new("2").key("erased")], []).await?;
    wait_for_hash(&dir, "erased", true).await?;
    keys.publish_if([Record::tombstone("erased")], []).await?;
    wait_for_hash(&dir, "erased", false).await?;

    cluster.kill(1).await?;
    std::fs::write(dir.join("CURRENT"), "damaged")?;
    cluster.restart(1).await?;
    assert_eq!(keys.version("kept").await?, Some(kept));
    assert_eq!(keys.version("erased").await?, None);

    wait_for_hash(&dir, "kept", true).await?;
    client.admin().purge_topic(TOPIC).await?;
    wait_for_hash(&dir, "kept", false).await?;
    cluster.finish().await
}
