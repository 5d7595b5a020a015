//! Whether administrative reads were confirmed by a quorum. The mark travels in metadata, because the responses' types
//! can't have new fields.

use std::sync::{
    Arc,
    atomic::{AtomicBool, Ordering},
};

use busbar_proto::headers;
use tonic::codegen::http::HeaderMap;

tokio::task_local! {
    static SCOPE: Scope;
}

enum Scope {
    Track(Staleness),
    Allow,
}

/// Tells whether administrative reads may have returned an old state. Clones share their state.
///
/// A description or a list shows every change that was complete before the call, whichever node serves it. A node that
/// can't confirm that with a quorum responds with what it has, and marks the result as *possibly stale*. A node also
/// marks the description of a topic that has a partition without a leader, because that partition's offsets come from a
/// follower.
///
/// ```no_run
/// # async fn example(client: busbar_client::Client) -> Result<(), busbar_client::ClientError> {
/// use busbar_client::Staleness;
///
/// let staleness = Staleness::default();
/// let topics = staleness.track(client.admin().list_topics()).await?;
/// if staleness.is_possibly_stale() {
///     println!("there may be other topics than these {}", topics.len());
/// }
/// # Ok(()) }
/// ```
#[derive(Clone, Debug, Default)]
pub struct Staleness(Arc<AtomicBool>);

impl Staleness {
    /// Runs `reads`, and records whether one of its results or errors is possibly stale. Calls in tasks that it spawns,
    /// or inside another `track` or [`Self::allow`], are not recorded.
    pub fn track<F: Future>(&self, reads: F) -> impl Future<Output = F::Output> + use<F> {
        SCOPE.scope(Scope::Track(self.clone()), reads)
    }

    /// Whether a tracked read was possibly stale.
    pub fn is_possibly_stale(&self) -> bool {
        self.0.load(Ordering::Relaxed)
    }

    /// Runs `reads` so that nodes respond with what they have, without asking a quorum.
    pub fn allow<F: Future>(reads: F) -> impl Future<Output = F::Output> {
        SCOPE.scope(Scope::Allow, reads)
    }
}

/// Whether the current call is inside [`Staleness::allow`].
pub(super) fn is_allowed() -> bool {
    SCOPE.try_with(|scope| matches!(scope, Scope::Allow)).unwrap_or(false)
}

/// Records the mark of a response or an error, if it has one.
pub(super) fn observe(response: &HeaderMap) {
    if response.contains_key(headers::POSSIBLY_STALE) {
        // Fails outside any scope, where nobody asks.
        let _ = SCOPE.try_with(|scope| {
            if let Scope::Track(staleness) = scope {
                staleness.0.store(true, Ordering::Relaxed);
            }
        });
    }
}
