//! The consumer groups of a benchmark. Unlike the members of a fault run, these keep the default session timeout and
//! never wait for a commit, so that the measured pauses are those of a normal application.

use std::{sync::Arc, time::Duration};

use anyhow::Context as _;
use busbar_checker::{Key, Kind, Op};
use busbar_client::{Client, GroupConsumer};
use tokio::{sync::oneshot, task::JoinHandle};

use crate::{
    recorder::Recorder,
    target::busbar::{TOPIC, decode},
};

const ACTIVE_GROUP: &str = "chaos";
const STALLED_GROUP: &str = "stalled";
/// Longer than any run, so that the stalled group's records are never redelivered.
const STALLED_LEASE: Duration = Duration::from_secs(24 * 3_600);

/// The running members of one group. Each returns a count when it stops.
#[derive(Default)]
pub(super) struct Members {
    /// Dropping the sender stops the member.
    running: Vec<(oneshot::Sender<()>, JoinHandle<anyhow::Result<u64>>)>,
    total: u64,
}

impl Members {
    /// Adds a member that acknowledges each record on receipt. It counts the redeliveries that its client reports.
    pub(super) async fn add_active(&mut self, client: &Client, recorder: &Arc<Recorder>) -> anyhow::Result<()> {
        let consumer = client.group(ACTIVE_GROUP).topics([TOPIC]).build().await?;
        let (stop, stopped) = oneshot::channel();
        self.running.push((stop, tokio::spawn(consume(consumer, recorder.clone(), stopped))));
        Ok(())
    }

    /// Adds a member that never acknowledges. It counts the records that it holds.
    pub(super) async fn add_stalled(&mut self, client: &Client) -> anyhow::Result<()> {
        let builder = client.group(STALLED_GROUP).topics([TOPIC]).lease(STALLED_LEASE);
        let consumer = builder.revoke_timeout(Duration::from_millis(1)).build().await?;
        let (stop, stopped) = oneshot::channel();
        self.running.push((stop, tokio::spawn(hold(consumer, stopped))));
        Ok(())
    }

    /// Stops the newest member.
    pub(super) async fn remove_last(&mut self) -> anyhow::Result<()> {
        let Some((stop, task)) = self.running.pop() else { return Ok(()) };
        drop(stop);
        self.total += task.await.context("a member's task panicked")??;
        Ok(())
    }

    /// Stops all members and returns the sum of all counts.
    pub(super) async fn close(mut self) -> anyhow::Result<u64> {
        while !self.running.is_empty() {
            self.remove_last().await?;
        }
        Ok(self.total)
    }
}

async fn consume(
    mut consumer: GroupConsumer,
    recorder: Arc<Recorder>,
    mut stopped: oneshot::Receiver<()>,
) -> anyhow::Result<u64> {
    let process = recorder.process();
    loop {
        let next = tokio::select! {
            biased;
            _ = &mut stopped => break,
            next = consumer.next() => next?,
        };
        let Some(record) = next else { break };
        let read = decode(&record);
        let key = Key::new(TOPIC, read.partition);
        let records = vec![(read.offset, read.value)];
        recorder.record(process, Kind::Ok, Op::Poll { key, records, watermark: None });
        // This fails if the partition has moved. The record is then redelivered, and counted as such.
        let _ = record.ack();
    }
    consumer.close().await?;
    Ok(consumer.stats().redelivered)
}

async fn hold(mut consumer: GroupConsumer, mut stopped: oneshot::Receiver<()>) -> anyhow::Result<u64> {
    let mut held = Vec::new();
    loop {
        let next = tokio::select! {
            biased;
            _ = &mut stopped => break,
            next = consumer.next() => next?,
        };
        let Some(record) = next else { break };
        held.push(record);
    }
    // Drop the consumer first, so that the records are not released one by one.
    drop(consumer);
    Ok(held.len() as u64)
}
