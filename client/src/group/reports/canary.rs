//! Tells the coordinator the application's version, and how the member's deliveries end. The coordinator rolls a
//! failing canary back by these reports, and responds with the topics in which the member is a canary.

use std::{
    sync::{Arc, atomic::Ordering},
    time::Duration,
};

use busbar_proto::{
    headers,
    ops::{ReportOutcomesRequest, ReportProgressResponse},
};
use tokio::time::Instant;
use tonic::Request;

use crate::{
    cluster::{Call, Repeat, rpc::Rpc as _},
    group::{member::Member, stats::GroupStats},
};

const REPORT_INTERVAL: Duration = Duration::from_millis(100);
/// The interval while nothing changes.
const IDLE_INTERVAL: Duration = Duration::from_secs(1);
const REPORT: Call =
    Call { what: "report the outcomes of deliveries", repeat: Repeat::Safe, timeout: Duration::from_secs(2) };

/// The request that opens a member's stream.
pub(in crate::group) fn with_version<T>(member: &Member, stream: T) -> Request<T> {
    let mut request = Request::new(stream);
    request.metadata_mut().insert(headers::REPLAY_TOPICS, tonic::metadata::MetadataValue::from_static("true"));
    if let Some(version) = member.options.version.as_ref().and_then(|version| version.parse().ok()) {
        request.metadata_mut().insert(headers::MEMBER_VERSION, version);
    }
    request
}

/// A member's counters since its start. A change in any of them makes a report due.
#[derive(Clone, Copy, Default, PartialEq, Eq)]
struct Totals {
    succeeded: u64,
    failed: u64,
    /// Counts the changes of the member's assignment.
    partitions_version: u64,
}

/// Reports for a member that has a version. The coordinator ignores other versions than the canary's, so this does not
/// depend on the policies that the client may see.
pub(in crate::group) struct Reporter {
    member: Arc<Member>,
    /// The totals as of the last confirmed report. A report has only the deliveries since then.
    reported: Totals,
    idle_until: Instant,
}

impl Reporter {
    pub(in crate::group) fn new(member: Arc<Member>) -> Self {
        Self { reported: Totals::default(), idle_until: member.cluster.env.now(), member }
    }

    /// Runs until the member stops.
    pub(in crate::group) async fn run(mut self) {
        loop {
            crate::time::sleep(self.member.cluster.env.idle_interval(REPORT_INTERVAL)).await;
            self.report().await;
        }
    }

    /// Sends a report if one is due, and adopts the response.
    pub(in crate::group) async fn report(&mut self) {
        let member = &self.member;
        let GroupStats { acked, nacked, rejected, expired, .. } = member.counters.read();
        let totals = Totals {
            succeeded: acked,
            failed: nacked + rejected + expired,
            partitions_version: member.partitions_version.load(Ordering::Acquire),
        };
        let now = member.cluster.env.now();
        if totals == self.reported && now < self.idle_until {
            return;
        }

        let mut request = self.request(now);
        request.succeeded = u32::try_from(totals.succeeded - self.reported.succeeded).unwrap_or(u32::MAX);
        request.failed = u32::try_from(totals.failed - self.reported.failed).unwrap_or(u32::MAX);
        let Some(response) = send(member, request).await else { return };
        self.reported = totals;
        self.idle_until = now + IDLE_INTERVAL;
        self.adopt_canary_topics(&response.canary_topics);
    }

    /// Notes in which topics the member is a canary. A canary leaves dead letters to the stable members, so a change
    /// must reach the partitions and the dead-letter task.
    fn adopt_canary_topics(&self, canary_topics: &[String]) {
        let member = &self.member;
        let mut changed = false;
        for (topic, control) in member.controls.all() {
            let is_canary = canary_topics.contains(&topic);
            let was_canary = control.is_canary.swap(is_canary, Ordering::AcqRel);
            changed |= was_canary != is_canary;
        }

        if changed {
            member.partitions().iter().for_each(|owned| owned.refresh_settings());
            member.wake_dlq_task.notify_one();
            member.inbox.wake();
        }
    }

    /// A report without the counts of deliveries. `stalled_ms` reveals a canary that hangs, and so fails no delivery. A
    /// canary makes no dead letters: it *withholds* the records that it gives up, and the coordinator then pauses the
    /// canary so that stable members try those records.
    fn request(&self, now: Instant) -> ReportOutcomesRequest {
        let member = &self.member;
        let mut request = ReportOutcomesRequest::default();
        request.group.clone_from(&member.options.group);

        // An application that closes its consumer asks for no more records.
        if let Some(activity) = member.activity.as_ref().filter(|_| !member.closing.load(Ordering::Acquire)) {
            // Locked first, so that a poll that empties the inbox now is noted afterwards.
            let mut activity = activity.lock();
            request.stalled_ms = activity.stalled_for(!member.inbox.first_offsets().is_empty(), now).as_millis() as u64;
        }

        for owned in member.partitions() {
            request.lease_ms = request.lease_ms.max(owned.control.settings().lease.as_millis() as u64);
            request.has_withheld_records |= owned.with_window(|window| window.has_withheld()) == Some(true);
        }
        request
    }
}

/// Sends a report. Returns `None` if the report must be repeated.
async fn send(member: &Member, mut request: ReportOutcomesRequest) -> Option<ReportProgressResponse> {
    let coordinator = {
        let membership = member.membership.lock();
        request.member_id = membership.member_id;
        membership.coordinator.clone()?
    };

    member.cluster.call_at(REPORT, &coordinator, |channel| request.send(channel)).await.ok()
}
