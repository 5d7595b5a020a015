//! A member of a group, or a worker of the queue. It rejects some records, but not their replays, and commits each batch.

use std::{ops::Range, time::Duration};

use anyhow::Context as _;
use busbar_client::{GroupConsumer, Received, RemovedRecords};
use tokio::time::{Instant, sleep, timeout};

use super::{
    AUDIT, BILLING, LEASE, Operations, PATTERN, RETRY_DELAY, WORKERS,
    model::{Effect, Ending, Excuse, Group, Handling},
    producer::LARGE_RECORD_BYTES,
    record_in,
};
use crate::{os, rng::SimRng};

const BATCH_RECORDS: usize = 8;
const WORK_MS: Range<u64> = 0..40;
/// One of so many records is rejected.
const REJECT_EVERY: usize = 7;
const LIFETIME_MS: Range<u64> = 5_000..90_000;
/// The share of members that end without a commit.
const CRASH_PERCENT: u64 = 50;
const COMMIT_LIMIT: Duration = Duration::from_secs(10);

/// Runs one member after another.
pub(super) async fn run(operations: Operations, group: Group) {
    let mut rng = operations.workload.rng();
    loop {
        let running = operations.members.read().await;
        if let Err(error) = live(&operations, group, &mut rng).await {
            tracing::debug!(%error, group, "a member has failed");
            operations.count("failed-members");
        }
        drop(running);
        sleep(RETRY_DELAY).await;
    }
}

async fn live(operations: &Operations, group: Group, rng: &mut SimRng) -> anyhow::Result<()> {
    let stop = operations.shared.lock().stop_members[group].clone();
    let Some(joined) = stop.run_until_cancelled(join(operations, group)).await else { return Ok(()) };
    let mut consumer = joined?;
    let ends_at = Instant::now() + rng.ms(LIFETIME_MS);
    while let Some(next) = stop.run_until_cancelled(consumer.next()).await {
        let mut batch = vec![next?.context("the member has stopped")?];
        while batch.len() < BATCH_RECORDS {
            let Some(record) = consumer.try_next()? else { break };
            batch.push(record);
        }
        sleep(rng.ms(WORK_MS)).await;

        let lost = consumer.stats().lost;
        let acknowledged: Vec<_> = batch.into_iter().filter_map(|record| handle(operations, group, record)).collect();
        // A restart in the calm phase would hide a member that is stuck.
        let is_over = Instant::now() >= ends_at && !operations.is_calm();
        if is_over && rng.percent(CRASH_PERCENT) {
            operations.count("crashed-members");
            return Ok(());
        }
        let committed = timeout(COMMIT_LIMIT, consumer.commit()).await;
        // A commit also succeeds for a partition that is lost.
        if matches!(committed, Ok(Ok(()))) && consumer.stats().lost == lost {
            let mut shared = operations.shared.lock();
            for (id, handling) in acknowledged {
                // A worker's commit also succeeds if its lease has ended, and another worker has finished the record.
                if group != WORKERS || shared.model.is_last_handling(group, id, handling) {
                    shared.model.commit(group, id, handling);
                }
            }
        }
        if is_over {
            break;
        }
    }
    Ok(consumer.close().await?)
}

async fn join(operations: &Operations, group: Group) -> anyhow::Result<GroupConsumer> {
    let names: Vec<String> = operations.shared.lock().topics.iter().map(|topic| topic.name.clone()).collect();
    let topics = if group == AUDIT { vec![PATTERN.to_owned()] } else { names };
    let mut builder = operations.workload.client().await.group(group).topics(topics);
    if group == WORKERS {
        builder = builder.queue().into();
    } else {
        let operations = operations.clone();
        builder = builder.session_timeout(LEASE).on_removed(move |removed| note_removed(&operations, group, removed));
    }
    if group == BILLING {
        builder = builder.key_order();
    }
    Ok(builder.build().await?)
}

fn note_removed(operations: &Operations, group: Group, removed: &RemovedRecords) {
    operations.count("reported-losses");
    operations.note(format!("{group}: {removed}"));
    let mut shared = operations.shared.lock();
    if let Some(log) = shared.logs.get(&removed.topic).copied() {
        let loss = Excuse::new(Effect::Loss, log).of_group(group);
        shared.model.excuse(loss.within(removed.partition, removed.offsets.clone()));
    }
}

/// Settles a record. Returns its number and that of the handling, if the next commit is to store an acknowledgement.
fn handle(operations: &Operations, group: Group, record: Received) -> Option<(usize, usize)> {
    let Some(id) = record_in(record.value()) else {
        panic!("{group} got {:?}, which no producer has committed", record.stored_at());
    };
    let is_replay = record.is_replay();
    // Dead letters have no retention, so large ones would fill a quota.
    let is_rejected = id.is_multiple_of(REJECT_EVERY) && !is_replay && record.value().len() < LARGE_RECORD_BYTES;
    tracing::debug!(group, id, place = ?record.stored_at(), "a record is handled");
    operations.count(if is_replay { "handled-replays" } else { "handled" });

    let ending = if is_rejected { Ending::Rejected } else { Ending::Uncommitted };
    let handling = operations.shared.lock().model.handle(group, id, Handling { at: os::elapsed(), is_replay, ending });
    let settled = if is_rejected { record.reject("it is wrong") } else { record.ack() };
    (settled.is_ok() && !is_rejected).then_some((id, handling))
}
