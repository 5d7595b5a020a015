//! Remote storage: a bucket with faults, and what must hold for its content.
//!
//! ```text
//!   nodes ─▶ bucket: latency, faults ─▶ each change ─▶ audit ─▶ the history's checker
//!                                                        ▲
//!                             the replicas' positions ───┘
//! ```
//!
//! A reader starts again and again at a record in the bucket, by offset or time, with either protocol and on any replica.
//! It must get that record, unless retention has deleted it. A compacted topic's manifest must have each key's latest
//! value. After healing, one manifest is left, and no orphan, deleted record or superseded value.
//!
//! A restore must change nothing of its source. If the new cluster has a bucket, it must still serve the records once it
//! has copied the objects and the source is deleted. Most other runs end by deleting the topics, and no object may stay.

mod audit;
mod bucket;
mod directory;
mod settled;

use std::time::Duration;

use busbar_broker::config::{ByteSize, Config, Millis};
use busbar_machine::catalog::RemoteConfig;

pub use self::{
    audit::{Audit, Snapshot, Subject},
    bucket::{BucketFault, SimBucket},
    directory::Batch,
};
use crate::rng::SimRng;

/// The bucket of all clusters.
pub const URL: &str = "s3://simulated";
/// The choices are small, so that a short run merges, erases and sweeps many times.
const OBJECT_KIB: [u64; 4] = [2, 16, 64, 256];
const UPLOAD_WITHIN_MS: [u64; 3] = [200, 1_000, 4_000];
const DELETE_DELAY_MS: [u64; 3] = [100, 500, 2_000];
const REQUEST_TIMEOUT_MS: [u64; 2] = [1_000, 3_000];
const ERASE_WITHIN_MS: [u64; 3] = [4_000, 8_000, 16_000];
/// Long runs erase, sweep and store heartbeats this many times less often, because their idle phases would otherwise not be idle.
const LONG_ERASE_FACTOR: u64 = 10;
/// The longest delay of a request, and of its response.
const LATENCY_MS: [u64; 3] = [3, 10, 40];
/// Local retention by size and by age. Without either, the bucket is only a backup.
const LOCAL_RETENTION: [(Option<u64>, Option<u64>); 6] =
    [(None, None), (Some(1), None), (Some(20_000), None), (None, Some(500)), (None, Some(3_000)), (Some(1), Some(500))];
/// The share of runs in which remote storage is turned on for topics that have records, and when.
const LATE_PERCENT: u64 = 30;
const LATE_MS: std::ops::Range<u64> = 1_000..15_000;
/// The share of runs with small blocks, and with few parts in an index.
const SMALL_BOUNDS_PERCENT: u64 = 70;

/// The settings of remote storage that differ between seeds.
#[derive(Clone, Copy, Debug)]
pub struct RemoteLoad {
    object_kib: u64,
    upload_within_ms: u64,
    delete_delay_ms: u64,
    request_timeout_ms: u64,
    latency_ms: u64,
    local_bytes: Option<u64>,
    local_ms: Option<u64>,
    /// The nodes' `retention.erase_within_ms`.
    pub erase_within: Duration,
    /// How long after their creation the topics get remote storage.
    pub enabled_after: Duration,
    /// Whether the run shrinks the limits that it would not reach.
    pub has_small_bounds: bool,
}

impl RemoteLoad {
    /// Draws the settings.
    pub fn draw(rng: &mut SimRng, is_long: bool) -> Self {
        let (local_bytes, local_ms) = *rng.pick(&LOCAL_RETENTION);
        let erase_factor = if is_long { LONG_ERASE_FACTOR } else { 1 };
        Self {
            object_kib: *rng.pick(&OBJECT_KIB),
            upload_within_ms: *rng.pick(&UPLOAD_WITHIN_MS),
            delete_delay_ms: rng.pick(&DELETE_DELAY_MS) * erase_factor,
            request_timeout_ms: *rng.pick(&REQUEST_TIMEOUT_MS),
            latency_ms: *rng.pick(&LATENCY_MS),
            local_bytes,
            local_ms,
            erase_within: Duration::from_millis(rng.pick(&ERASE_WITHIN_MS) * erase_factor),
            enabled_after: if rng.percent(LATE_PERCENT) { rng.ms(LATE_MS) } else { Duration::ZERO },
            has_small_bounds: rng.percent(SMALL_BOUNDS_PERCENT),
        }
    }

    /// Gives a node the bucket.
    pub fn configure(&self, config: &mut Config) {
        config.retention.erase_within_ms = Millis::new(self.erase_within.as_millis() as u64);
        let remote = &mut config.remote;
        remote.url = Some(URL.to_owned());
        remote.object_bytes = ByteSize::new(self.object_kib << 10);
        remote.upload_within_ms = Millis::new(self.upload_within_ms);
        remote.delete_delay_ms = Millis::new(self.delete_delay_ms);
        remote.request_timeout_ms = Millis::new(self.request_timeout_ms);
    }

    /// The settings of each topic.
    pub fn topic_config(&self) -> RemoteConfig {
        let local_retention_bytes = self.local_bytes;
        let local_retention_ms = self.local_ms;
        RemoteConfig { is_enabled: true, local_retention_bytes, local_retention_ms, ..RemoteConfig::default() }
    }
}
