//! How a run with an end, such as `--idle`, `--until` or `--count`, fails if something keeps it from working.
//!
//! | what keeps records away | `--idle` | any other end |
//! |---|---|---|
//! | an outage, an eviction or a rate limit | waits, and its time does not run | waits |
//! | a pause, or a dead letter that is being retried | fails when its time is up | waits |
//! | a [lasting hindrance](internal::Hindrance::is_lasting), such as another filter | fails | fails |
//! | the rollback of the member's version | fails | fails |

use std::time::{Duration, Instant};

use anyhow::anyhow;
use busbar_client::{Client, GroupHandle, Queue, Reason, Staleness, internal};

use super::idle::has_trouble;

const CHECK_INTERVAL: Duration = Duration::from_millis(100);
/// The least time between two questions to the brokers, however short `--idle` is.
const QUEUE_CHECK_DELAY: Duration = Duration::from_millis(500);
/// A hindrance may concern one record or topic, so a member first does its other work, until this long a gap.
const WORK_GAP: Duration = Duration::from_secs(1);

/// Returns once a run without a group can't reach its end.
pub(crate) async fn reader_is_stuck(client: &Client) -> anyhow::Error {
    loop {
        tokio::time::sleep(CHECK_INTERVAL).await;
        if let Some(found) = internal::other_cluster(client) {
            return anyhow!("{found}; run the command again to use that cluster");
        }
    }
}

/// Returns once a member can't reach its end. `idle_since` is `None` while the member has a record.
pub(crate) async fn member_is_stuck(member: &GroupHandle, idle_since: impl Fn() -> Option<Instant>) -> anyhow::Error {
    loop {
        tokio::time::sleep(CHECK_INTERVAL).await;
        if idle_since().is_some_and(|since| since.elapsed() >= WORK_GAP)
            && let Some(hindrance) = internal::hindrance(member).filter(|hindrance| hindrance.is_lasting)
        {
            return anyhow!(hindrance.cause);
        }
    }
}

/// Returns once the member's `version` is a canary that is rolled back, and the member has no record left.
pub(super) async fn version_is_stuck(
    client: &Client,
    group: &str,
    version: &str,
    idle_since: impl Fn() -> Option<Instant>,
) -> anyhow::Error {
    loop {
        tokio::time::sleep(WORK_GAP).await;
        if idle_since().is_some_and(|since| since.elapsed() >= WORK_GAP)
            && let Err(error) = require_no_rollback(client, group, version).await
        {
            return error;
        }
    }
}

/// Fails if `version` is a canary that is rolled back. Only the coordinator knows that, so its silence passes.
pub(super) async fn require_no_rollback(client: &Client, group: &str, version: &str) -> anyhow::Result<()> {
    let admin = client.admin();
    let described = Staleness::allow(admin.describe_canary(group)).await;
    let canary = described.ok().and_then(|described| described.canary);
    let is_rolled_back = canary.is_some_and(|canary| canary.version == version && canary.rollback.is_some());
    anyhow::ensure!(
        !is_rolled_back,
        "version {version} of group {group} was rolled back, so this member gets no records; `busbar group \
         lift-rollback {group}` ends the rollback"
    );
    Ok(())
}

/// Waits until the member has had no record for the time of `--idle`, and fails if a hindrance is the reason. A worker
/// names its `queue` and topics.
pub(super) async fn member_is_idle(
    client: &Client,
    member: &GroupHandle,
    queue: Option<(&Queue, &[&str])>,
    idle: Duration,
    idle_since: impl Fn() -> Option<Instant>,
) -> anyhow::Result<()> {
    let mut counted_from = Instant::now();
    let mut was_hindered = false;
    loop {
        tokio::time::sleep(CHECK_INTERVAL).await;
        let hindrance = internal::hindrance(member);

        // The end of a hindrance restarts the time, because the records that it has held back are yet to come.
        let expects_records = hindrance.is_none() && (was_hindered || internal::has_work(member));
        was_hindered = hindrance.is_some();
        if expects_records || has_trouble(client, Some(member)) {
            counted_from = Instant::now();
        } else if idle_since().is_some_and(|since| has_passed(idle, since.max(counted_from))) {
            if let Some(hindrance) = hindrance {
                anyhow::bail!(hindrance.cause);
            }
            let Some((queue, topics)) = queue else { return Ok(()) };
            let idle_before = idle_since();
            let mut jobs = waiting_jobs(queue, topics).await?;
            if jobs == WaitingJobs::BesideLeases {
                // The lease may be this worker's own, with its record or its acknowledgement still on the way.
                tokio::time::sleep(QUEUE_CHECK_DELAY).await;
                jobs = waiting_jobs(queue, topics).await?;
            }
            if jobs != WaitingJobs::Free && idle_since() == idle_before {
                return Ok(());
            }
            counted_from = Instant::now() + QUEUE_CHECK_DELAY;
        }
    }
}

fn has_passed(time: Duration, since: Instant) -> bool {
    Instant::now().checked_duration_since(since).is_some_and(|passed| passed >= time)
}

/// What the waiting jobs of a queue may wait for. Beside any other unfinished job, they may wait for their key.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum WaitingJobs {
    NoneOrBlocked,
    BesideLeases,
    /// Nothing but a worker, as under a rate limit.
    Free,
}

/// Only the brokers know a queue's backlog.
async fn waiting_jobs(queue: &Queue, topics: &[&str]) -> anyhow::Result<WaitingJobs> {
    let described = match Staleness::allow(queue.describe()).await {
        Err(error) if error.is_retryable() => return Ok(WaitingJobs::Free),
        // A queue whose patterns match nothing may not exist yet.
        Err(error) if error.reason() == Some(Reason::UnknownGroup) => return Ok(WaitingJobs::NoneOrBlocked),
        described => described?,
    };

    let read = described.partitions.iter().filter(|partition| topics.contains(&partition.topic.as_str()));
    let backlogs = read.filter_map(|partition| partition.backlog.as_ref());
    let unblocked = backlogs.filter(|backlog| backlog.waiting > 0 && backlog.delayed + backlog.given_up == 0);
    let jobs = unblocked.map(|backlog| if backlog.leased == 0 { WaitingJobs::Free } else { WaitingJobs::BesideLeases });
    Ok(jobs.max().unwrap_or(WaitingJobs::NoneOrBlocked))
}
