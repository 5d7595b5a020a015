//! Heartbeats are small objects in the bucket that reveal another history in the same directory. The catalog's leader
//! announces each heartbeat's name through Raft, so an unannounced name is foreign.
//!
//! The leader stores three heartbeats within the delay of deletions, also in an idle cluster. So a cluster that starts
//! from disks older than the last heartbeat never writes, and a younger copy stops before it deletes.

use std::time::Duration;

use busbar_machine::{catalog::Catalog, remote::ObjectId};

use super::{
    CHECK_INTERVAL, RemoteError, delete_delay,
    history::{Claim, History, Owner},
    jobs::Retries,
};
use crate::{cluster::LocalNode, remote::Duty};

const BEATS_PER_DELETE_DELAY: u32 = 3;
/// How many heartbeats are kept, so that a listing that runs during a deletion still finds one.
const KEPT: usize = 2;

pub(super) async fn run(node: &LocalNode) {
    let history = History::new(node, Owner::Heartbeats);
    let interval = delete_delay(node) / BEATS_PER_DELETE_DELAY;
    let mut retries = Retries::shown(node, Duty::Heartbeat, "the heartbeat in the bucket".to_owned());
    let mut deletions = Retries::shown(node, Duty::Deletion, "deleting old heartbeats".to_owned());
    let mut claim = None;

    for number in 1..u64::MAX {
        let seen = node.catalog.read(standing);
        let pause = match beat(node, &history, &mut claim, number).await {
            Ok(names) => {
                retries.succeeded();
                delete_old(&history, &names, &mut deletions).await;
                interval
            }
            Err(error) => {
                // The claim on the directory outlasts an outage. After any other error, the next beat claims anew.
                if !error.is_outage() {
                    claim = None;
                }
                retries.failed(&error).min(interval)
            }
        };

        let least = pause.min(CHECK_INTERVAL).max(Duration::from_millis(100));
        tokio::time::sleep(least).await;
        node.catalog.wait_until(pause.saturating_sub(least), |catalog| standing(catalog) != seen).await;
    }
}

/// A failure waits for the next heartbeat. An earlier retry would store one more that the bucket refuses to delete.
async fn delete_old(history: &History<'_>, names: &[ObjectId], retries: &mut Retries) {
    match history.dir.delete(&names[..names.len().saturating_sub(KEPT)]).await {
        Ok(()) => retries.succeeded(),
        Err(error) => {
            retries.failed(&error);
        }
    }
}

/// The parts of the catalog whose change calls for a heartbeat at once.
fn standing(catalog: &Catalog) -> (bool, u64) {
    (catalog.bucket().other_history.is_some(), catalog.bucket().take_overs)
}

/// Stores one heartbeat, checks for foreign ones, and returns all names. The first beat takes a `claim`, the right
/// to write under a new epoch. `|_| true` says that before the first announcement, every name is foreign.
async fn beat(
    node: &LocalNode,
    history: &History<'_>,
    claim: &mut Option<Claim>,
    number: u64,
) -> Result<Vec<ObjectId>, RemoteError> {
    let claim = match *claim {
        Some(claim) => claim,
        None => *claim.insert(history.claim::<ObjectId>(0, &|_| true).await?),
    };

    // Write before looking for foreign heartbeats. Another history may have begun after this leader's claim. If this
    // leader stopped without writing, that history would notice nothing, and would delete objects that both need.
    history.announce(claim, number).await?;
    let name = ObjectId { epoch: claim.epoch, number };
    history.dir.put(&name.to_string(), vec![node.clock.unix_ms().to_string().into()]).await?;

    let names = history.dir.names::<ObjectId>().await?;
    history.require_own(&names, &|_| true).await?;
    Ok(names)
}
