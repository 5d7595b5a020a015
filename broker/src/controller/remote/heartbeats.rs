//! The catalog's leader stores a heartbeat three times within the delay of deletions, also in an idle cluster.
//!
//! So a copy of the disks that is older than one heartbeat never writes, and a younger one stops before it deletes.

use std::time::Duration;

use busbar_machine::{
    catalog::{Catalog, FeatureLevel},
    remote::ObjectId,
};

use super::{
    CHECK_INTERVAL, RemoteError, delete_delay,
    history::{Claim, History, Owner},
    jobs::Retries,
};
use crate::cluster::LocalNode;

const BEATS_PER_DELETE_DELAY: u32 = 3;
/// A listing that runs beside the deletion still finds one.
const KEPT: usize = 2;

pub(super) async fn run(node: &LocalNode) {
    let history = History::new(node, Owner::Heartbeats);
    let interval = delete_delay(node) / BEATS_PER_DELETE_DELAY;
    let mut retries = Retries::of("the heartbeat in the bucket".to_owned());
    let mut claim = None;
    for number in 1.. {
        let seen = node.catalog.read(standing);
        let pause = match beat(node, &history, &mut claim, number).await {
            Ok(()) => {
                retries.succeeded();
                interval
            }
            Err(error) => {
                claim = claim.filter(|_| error.is_outage());
                retries.failed(&error).min(interval)
            }
        };
        let least = pause.min(CHECK_INTERVAL).max(Duration::from_millis(100));
        tokio::time::sleep(least).await;
        node.catalog.wait_until(pause.saturating_sub(least), |catalog| standing(catalog) != seen).await;
    }
}

/// What calls for a heartbeat at once.
fn standing(catalog: &Catalog) -> (FeatureLevel, bool, u64) {
    (catalog.feature_level(), catalog.bucket().other_history.is_some(), catalog.bucket().take_overs)
}

async fn beat(
    node: &LocalNode,
    history: &History<'_>,
    claim: &mut Option<Claim>,
    number: u64,
) -> Result<(), RemoteError> {
    if !history.announces() {
        return Ok(());
    }
    let claim = match *claim {
        Some(claim) => claim,
        None => *claim.insert(history.claim::<ObjectId>(0, &|_| true).await?),
    };
    // It writes before it looks. A history that has begun after this one's claim gets one last heartbeat that way, and
    // stops too, instead of deleting what both need.
    history.announce(claim, number).await?;
    let name = ObjectId { epoch: claim.epoch, number };
    history.dir.put(&name.to_string(), vec![node.clock.unix_ms().to_string().into()]).await?;
    let names = history.dir.names::<ObjectId>().await?;
    history.require_own(&names, &|_| true).await?;
    Ok(history.dir.delete(&names[..names.len().saturating_sub(KEPT)]).await?)
}
