//! A member's version: names it to the coordinator, and reports how the member's deliveries end. The coordinator rolls
//! a canary back by these reports.

use std::{sync::Arc, time::Duration};

use busbar_proto::{
    headers,
    ops::{ReportOutcomesRequest, canaries_client::CanariesClient},
};
use tonic::{Code, Request, Response};

use super::{member::Member, stats::GroupStats};
use crate::cluster::{Call, Repeat};

/// Shorter than the first backoff, so that a failing canary is rolled back before its records use up their deliveries.
const REPORT_INTERVAL: Duration = Duration::from_millis(100);
const REPORT: Call =
    Call { what: "report the outcomes of deliveries", repeat: Repeat::Safe, timeout: Duration::from_secs(2) };

/// The request that opens a member's stream.
pub(super) fn with_version<T>(member: &Member, stream: T) -> Request<T> {
    let mut request = Request::new(stream);
    if let Some(version) = member.options.version.as_ref().and_then(|version| version.parse().ok()) {
        request.metadata_mut().insert(headers::MEMBER_VERSION, version);
    }
    request
}

/// Reports the outcomes of a member that has a version. The coordinator ignores those of other versions than the
/// canary's, so this does not depend on the policies that the client may see.
pub(super) async fn report_outcomes(member: Arc<Member>) {
    let mut reported = (0, 0);
    while member.options.version.is_some() {
        tokio::time::sleep(REPORT_INTERVAL).await;
        let GroupStats { acked, nacked, rejected, expired, .. } = member.counters.read();
        let counted = (acked, nacked + rejected + expired);
        if counted != reported && send(&member, counted.0 - reported.0, counted.1 - reported.1).await {
            reported = counted;
        }
    }
}

/// Returns false if the outcomes must be reported again.
async fn send(member: &Member, succeeded: u64, failed: u64) -> bool {
    let mut request = ReportOutcomesRequest::default();
    request.group.clone_from(&member.options.group);
    [request.succeeded, request.failed] = [succeeded, failed].map(|count| count.try_into().unwrap_or(u32::MAX));
    let coordinator = {
        let membership = member.membership.lock();
        request.member_id = membership.member_id;
        membership.coordinator.clone()
    };
    let Some(coordinator) = coordinator else { return false };
    let request = &request;
    let send = |channel| async move {
        match CanariesClient::new(channel).report_outcomes(request.clone()).await {
            // A broker of the first release has no canaries.
            Err(status) if status.code() == Code::Unimplemented => Ok(Response::new(Default::default())),
            response => response,
        }
    };
    member.cluster.call_at(REPORT, &coordinator, send).await.is_ok()
}
