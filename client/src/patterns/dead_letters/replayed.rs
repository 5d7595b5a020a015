//! Finds the record that has replayed a dead letter to its group. The journal does not say where that record is.

use std::sync::Arc;

use busbar_proto::Reason;

use super::{DeadLetterError, reader::Scan, record::REPLAYED_HEADER};
use crate::{
    cluster::Cluster,
    patterns::scan::{Span, bounds},
};

/// Only this many of a partition's newest records are read.
const RECORDS_MAX: u64 = 100_000;

/// The offset of the last replay of the dead letter at `location`, in one partition of a replay topic.
pub(crate) async fn find_replay(
    cluster: &Arc<Cluster>,
    replay_topic: &str,
    partition: u32,
    location: &str,
) -> Result<Option<u64>, DeadLetterError> {
    let spans = match bounds(cluster, replay_topic).await {
        Err(error) if error.reason() == Some(Reason::UnknownTopic) => return Ok(None),
        described => described?.0,
    };
    let newest = |span: Span| Span { from: span.from.max(span.to.saturating_sub(RECORDS_MAX)), ..span };
    let spans = spans.into_iter().filter(|span| span.partition == partition).map(newest);

    let mut scan = Scan::new(cluster, replay_topic, spans);
    let mut found = None;
    while let Some(record) = scan.next().await? {
        if record.header(REPLAYED_HEADER).is_some_and(|replayed| replayed == location.as_bytes()) {
            found = Some(record.offset());
        }
    }
    Ok(found)
}
