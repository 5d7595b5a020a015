//! The faults that only runs with remote storage have. They overlap with all others.

use std::{ops::Range, time::Duration};

use super::{Fault, Kind};
use crate::{net::MachineId, remote::BucketFault, rng::SimRng};

const PAUSE_MS: Range<u64> = 500..8_000;
const LASTS_MS: Range<u64> = 200..7_000;

/// Adds them to the plan of a fault phase of length `lasts`.
pub fn add_bucket_faults(plan: &mut Vec<Fault>, rng: &mut SimRng, lasts: Duration, nodes: u8, partitions: u32) {
    let mut at = rng.ms(PAUSE_MS);
    while at < lasts {
        let kind = match rng.within(0..12) {
            0 => Kind::Bucket(BucketFault::Outage(None)),
            1 => Kind::Bucket(BucketFault::Outage(Some(MachineId(rng.within(1..u64::from(nodes) + 1) as u8)))),
            2 => Kind::Bucket(BucketFault::Slow),
            3 => Kind::Bucket(BucketFault::Hang),
            4 | 5 => Kind::Bucket(BucketFault::LostResponses),
            6..9 => Kind::Bucket(BucketFault::LateWrites),
            9 => Kind::Bucket(BucketFault::PartialDeletes),
            // A new replica starts from a checkpoint, and learns later what is in the bucket.
            _ => Kind::Move(rng.within(0..partitions.into()) as u32),
        };
        plan.push(Fault { at, lasts: rng.ms(LASTS_MS), kind });
        at += rng.ms(PAUSE_MS);
    }
    plan.sort_by_key(|fault| fault.at);
}
