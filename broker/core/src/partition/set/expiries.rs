//! What [the expiry of keys](crate::partition::key_expiry) needs of a replica, and how its tombstones are admitted.

use std::time::Duration;

use busbar_proto::{Reason, Refusal};

use super::{PartitionSet, deleted};
use crate::{
    admission::budget::stopping,
    partition::{
        key_expiry::{Cause, Expiries, Support},
        request::{Request, Respond},
    },
};

impl PartitionSet {
    /// Whether the topic's keys expire.
    pub(crate) fn key_expiry_support(&self) -> Support {
        let config = self.config();
        Support::of(config.key_index && config.cleanup.compacts(), || (self.level)())
    }

    pub(in crate::partition) fn is_in_trash(&self) -> bool {
        *self.is_in_trash.borrow()
    }

    /// The node's wall clock.
    pub(in crate::partition) fn unix_ms(&self) -> i64 {
        self.clock.unix_ms()
    }

    /// Queues the tombstones of expired or erased keys. They pass the storage quota, and may use the disk's reserve, so
    /// that reads go on. `respond` is called only after `Ok`. Cancel safe.
    pub(in crate::partition) async fn queue_expiries(
        &self,
        expiries: Expiries,
        respond: Respond,
    ) -> Result<(), Refusal> {
        self.require_leading()?;
        self.require_restored()?;
        // An erasure also covers the trash, and an undelete must not bring an older value back.
        if self.is_in_trash() && expiries.cause() == Cause::Expired {
            return Err(deleted());
        }
        if self.disk.is_full() {
            let message =
                "the disk is too full for the tombstone of an expired or erased key: retry once space is freed";
            return Err(Refusal::new(Reason::DiskFull, message).retry_after(Duration::from_secs(1)));
        }

        let blocks_other_partitions = false;
        let permits = self.admit(expiries.bytes().try_into().unwrap_or(u32::MAX), blocks_other_partitions).await?;
        self.gate.require_open(|| self.clock.now())?;
        self.queue.send(Request::Expiries(expiries, respond, permits)).await.map_err(|_| stopping())
    }
}
