//! The final read. After all faults are healed and the producers have stopped, a new client reads every partition from
//! start to end. Then each replica is read separately.

use std::{collections::BTreeMap, time::Duration};

use anyhow::{Context as _, ensure};
use busbar_checker::{Key, Kind, Op};
use tokio::time::timeout;

use crate::{
    load::readers,
    recorder::Recorder,
    target::{Clients, Hashes, Publisher as _, Reader as _, SendOutcome},
};

/// Reading counts as stuck when no record arrives for this long.
const SILENCE_MAX: Duration = Duration::from_secs(60);

/// Reads every partition and every replica, and records the results in the history. `replicas` reads each replica of a
/// partition up to an offset.
pub(crate) async fn read_all<F: Future<Output = anyhow::Result<Vec<(u64, Hashes)>>>>(
    replicas: impl Fn(u32, u64) -> F,
    clients: &impl Clients,
    recorder: &Recorder,
    partitions: u32,
) -> anyhow::Result<()> {
    publish_markers(clients, recorder, partitions).await.context("publish to every partition after healing")?;
    let ends = clients.ends().await?;
    let process = recorder.process();
    let mut reader = clients.reader(&BTreeMap::new(), 0).await?;
    let mut positions = BTreeMap::new();
    let is_open =
        |positions: &BTreeMap<u32, u64>| ends.iter().any(|(p, end)| positions.get(p).copied().unwrap_or(0) < *end);
    while is_open(&positions) {
        let read = timeout(SILENCE_MAX, reader.next()).await;
        let read = read.with_context(|| format!("reading is stuck at {positions:?} of {ends:?}"))??;
        readers::record(recorder, process, &read, &mut positions);
    }
    for (partition, end) in &ends {
        let key = Key::new("chaos", *partition);
        for (replica, records) in replicas(*partition, *end).await? {
            recorder.record(process, Kind::Ok, Op::Replica { key: key.clone(), replica, records });
        }
        recorder.record(process, Kind::Ok, Op::Final { key, offset: *end });
    }
    Ok(())
}

/// Publishes one more record to each partition. This checks that every partition accepts writes again, and it brings
/// each leader's high watermark up to date.
async fn publish_markers(clients: &impl Clients, recorder: &Recorder, partitions: u32) -> anyhow::Result<()> {
    let publisher = clients.publisher().await?;
    let process = recorder.process();
    for partition in 0..partitions {
        let key = Key::new("chaos", partition);
        let value = recorder.value();
        recorder.record(process, Kind::Invoke, Op::Send { key: key.clone(), value, offset: None });
        let outcome = publisher.publish(partition, value).await?.await;
        ensure!(matches!(outcome, SendOutcome::Stored(_)), "{outcome:?} in partition {partition}");
        if let SendOutcome::Stored(offset) = outcome {
            recorder.record(process, Kind::Ok, Op::Send { key, value, offset: Some(offset) });
        }
    }
    Ok(())
}
