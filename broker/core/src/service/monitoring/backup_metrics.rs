//! How far the backups of the catalog and of the groups' offsets lag.

use crate::{cluster::LocalNode, telemetry::exposition::Exposition};

pub(super) fn export(node: &LocalNode, out: &mut Exposition) {
    let waited = |since_ms: i64| node.clock.unix_ms().saturating_sub(since_ms).max(0) as f64 / 1e3;
    let help =
        "The age of the oldest change that is not in the bucket, in the catalog and shards that this node leads.";
    out.gauge("busbar_remote_backup_lag_seconds", help, node.remote.oldest_pending_backup_ms().map_or(0.0, waited));
}
