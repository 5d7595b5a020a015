//! A delivery that no broker has made, for a unit test.

use std::sync::{Arc, OnceLock};

use super::{GroupBuilder, dead_letter::DlqProducers, member::Member, received::Received};
use crate::{consumer::ConsumedRecord, queue::Settle};

#[derive(Clone, Debug)]
pub(crate) struct TestDelivery {
    pub(crate) attempt: u32,
    pub(crate) settled: Arc<OnceLock<Settle>>,
}

impl TestDelivery {
    /// The record, as if from a member with the options of `group`. That member never joins.
    pub(crate) fn of(self, record: ConsumedRecord, group: GroupBuilder) -> Received {
        let dlq = DlqProducers::of_queue(&group.options.group, false);
        Received::for_test(Arc::new(record), Member::new(group.cluster, group.options, dlq), self)
    }
}
