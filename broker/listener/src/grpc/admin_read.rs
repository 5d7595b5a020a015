//! The read barrier before an administrative read, and the mark on a response that may be stale.
//!
//! The *read barrier* waits until this node's copy of the catalog has all committed changes.

use busbar_broker::{
    cluster::read_barrier::{Freshness, ReadWait},
    service::Broker,
};
use busbar_proto::{Refusal, headers};
use tonic::{
    Response, Status,
    metadata::{MetadataMap, MetadataValue},
};

/// A read that has passed the barrier, or did not wait for it.
#[derive(Clone, Copy)]
pub(super) struct AdminRead(Option<Freshness>);

impl AdminRead {
    /// A request that does not wait, and whose response is not marked.
    pub(super) const SKIPPED: Self = Self(None);

    /// Waits for the barrier, unless the request's metadata allows a stale response.
    pub(super) async fn begin(broker: &Broker, metadata: &MetadataMap) -> Self {
        if metadata.get(headers::ALLOW_STALE).is_some_and(|value| value == "true") {
            Self::SKIPPED
        } else {
            Self(Some(broker.before_read(ReadWait::ThroughElection).await))
        }
    }

    /// Like [`Self::begin`], for a call that is a read only with some arguments.
    pub(super) async fn begin_if(is_read: bool, broker: &Broker, metadata: &MetadataMap) -> Self {
        if is_read { Self::begin(broker, metadata).await } else { Self::SKIPPED }
    }

    pub(super) fn is_current(self) -> bool {
        self.0 == Some(Freshness::Current)
    }

    /// Also marks the response if `is_stale`, for its parts that are not from the catalog.
    pub(super) fn stale_if(self, is_stale: bool) -> Self {
        Self(self.0.map(|freshness| if is_stale { Freshness::PossiblyStale } else { freshness }))
    }

    /// Builds the response, marked if it may be stale. A refusal is marked too: what a stale node does not find may
    /// exist.
    pub(super) fn respond<T>(self, result: Result<T, Refusal>) -> Result<Response<T>, Status> {
        let mut result = result.map(Response::new).map_err(Status::from);
        if self.0 == Some(Freshness::PossiblyStale) {
            let metadata = match &mut result {
                Ok(response) => response.metadata_mut(),
                Err(status) => status.metadata_mut(),
            };
            metadata.insert(headers::POSSIBLY_STALE, MetadataValue::from_static("true"));
        }
        result
    }
}
