//! The retention of a partition in a shared group. The section index has the size and the append time of each section,
//! so the log is not read.

use std::sync::Arc;

use busbar_machine::partition::{Location, SetMachine};
use busbar_proto::{Offset, PartitionId};
use busbar_storage::ReadError;

use crate::{
    partition::{index::SectionIndex, offsets::bounds},
    raft::Group,
};

pub(in crate::partition) struct SharedRetention {
    pub(in crate::partition) group: Arc<Group<SetMachine>>,
    pub(in crate::partition) index: Arc<SectionIndex>,
    pub(in crate::partition) partition: PartitionId,
}

impl SharedRetention {
    pub(super) async fn first(&self) -> Result<Option<Location>, ReadError> {
        self.index.first(self.partition).await
    }

    pub(super) async fn start_by_size(&self, keep_bytes: u64) -> Option<Offset> {
        let generation = self.index.generation();
        let (_, total) = self.index.bytes(self.partition).await.ok()?;
        let start = self.start(|section| total.saturating_sub(section.bytes_through()) < keep_bytes).await;
        // Byte counts of different generations can't be compared.
        start.filter(|_| generation == self.index.generation())
    }

    pub(super) async fn start_by_age(&self, before_ms: i64) -> Option<Offset> {
        self.start(|section| section.appended_ms >= before_ms).await
    }

    /// The offset of the first section that `is_kept`, unless that is the log start. The next pass retries a failure.
    async fn start(&self, is_kept: impl Fn(&Location) -> bool) -> Option<Offset> {
        let start = self.index.search(self.partition, is_kept).await.ok()?;
        (start > bounds(&self.group, Some(self.partition)).0).then_some(start)
    }
}
