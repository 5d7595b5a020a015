//! The stream behind a client's policies: WatchPolicies from one node, and from another when it breaks, goes silent,
//! lags or is cut off. It uses the metadata connection, whose pings detect a frozen node within a second.
//!
//! New producers and consumers wait while the store's *phase* is `Loading`, and fail if it is `Denied`. The client
//! reports on the same stream which policies it runs, so that operators can see which clients are out of date.

use std::time::Duration;

use busbar_proto::{
    Refusal,
    backoff::Backoff,
    limits,
    ops::{self, policies_client::PoliciesClient},
};
use tokio::{sync::watch, time::Instant};
use tokio_stream::wrappers::WatchStream;
use tonic::{Code, Status};

use super::Phase;
use crate::cluster::{Cluster, address::Address};

/// The delay before the next node is tried.
const BACKOFF: Backoff = Backoff::new(Duration::from_millis(10), Duration::from_millis(500));
/// The timeout for a stream's first update. Each failed round over all nodes doubles it.
const FIRST_UPDATE_TIMEOUT: Backoff = Backoff::new(Duration::from_secs(1), Duration::from_secs(8));
/// A stream that lasted this long was healthy. A node that is cut off ends its streams sooner.
const HEALTHY_AFTER: Duration = Duration::from_secs(2);
/// How long refused credentials are not tried again, unless another producer or consumer starts.
const DENIED_DELAY: Duration = Duration::from_secs(10);
/// The topics that a report names.
const REPORTED_TOPICS_MAX: usize = 8;

/// Follows the policies on one node after another, until the future is dropped. The reason for the end of each stream
/// decides the phase, and the delay before the next node.
pub(super) async fn run(cluster: &Cluster) {
    let store = &cluster.policies;
    let mut backoff = BACKOFF;
    let mut timeout = FIRST_UPDATE_TIMEOUT;
    'rounds: loop {
        for address in cluster.candidates() {
            let mut first_update = None;
            let Err(status) = tokio::select! {
                biased;
                ended = follow(cluster, &address, timeout.delay(), &mut first_update) => ended,
                () = cluster.leave_alias(&address) => continue 'rounds,
            };
            tracing::debug!(%address, %status, "policy stream ended");
            *store.last_error.lock() = format!("{address}: {}", status.message());

            if let Some(at) = first_update {
                timeout.reset();
                if cluster.env.now().saturating_duration_since(at) >= HEALTHY_AFTER {
                    backoff.reset();
                }
            }
            match (status.code(), Refusal::from_status(&status)) {
                // A stream that ended when its token expired is opened again at once, with the next token.
                (Code::Unauthenticated | Code::PermissionDenied, Some(refusal)) if first_update.is_none() => {
                    store.phase.send_replace(Phase::Denied(refusal));
                    // A new producer or consumer sets `Loading` again, which ends this wait.
                    let mut phase = store.phase.subscribe();
                    drop(crate::time::timeout(DENIED_DELAY, phase.wait_for(|phase| *phase == Phase::Loading)).await);
                }
                _ => crate::time::sleep(backoff.next_jittered(cluster.env.random(), None)).await,
            }
        }
        timeout.next_delay();
    }
}

/// Reads one stream from one node until it fails. Sets `first_update` to the time of the first update that it takes.
async fn follow(
    cluster: &Cluster,
    address: &Address,
    timeout: Duration,
    first_update: &mut Option<Instant>,
) -> Result<std::convert::Infallible, Status> {
    let store = &cluster.policies;
    let (channel, _permit) =
        cluster.pool.metadata_stream(address).map_err(|error| Status::unavailable(error.to_string()))?;
    let mut stub = PoliciesClient::new(channel).max_decoding_message_size(limits::MESSAGE_BYTES_MAX);
    let (reports, latest) = watch::channel(report(cluster));

    let open = async {
        let mut updates = stub.watch_policies(WatchStream::new(latest)).await?.into_inner();
        Ok::<_, Status>((updates.message().await?, updates))
    };
    let silent = |_| Status::deadline_exceeded("the node has not responded");
    let (mut update, mut updates) = crate::time::timeout(timeout, open).await.map_err(silent)??;
    loop {
        let is_taken = store.accept(update.ok_or_else(|| Status::unavailable("the node closed the stream"))?);

        // The policies count as loaded even if the update was too old, because the client then has newer policies
        // already.
        store.phase.send_replace(Phase::Loaded);
        if !is_taken {
            return Err(Status::unavailable("the node has older policies than this client"));
        }

        first_update.get_or_insert_with(|| cluster.env.now());
        update = loop {
            reports.send_replace(report(cluster));
            tokio::select! {
                biased;
                update = updates.message() => break update?,
                () = store.new_topic.notified() => {}
            }
        };
    }
}

fn report(cluster: &Cluster) -> ops::PolicyReport {
    let mut report = cluster.policies.report();
    report.topics = cluster.topics.lock().first_names(REPORTED_TOPICS_MAX);
    report
}
