//! Gives elections time to end before a handler reports that a Raft group has no leader. New topics and new shards have
//! none for a moment, and the next request of a script often comes sooner.

use std::time::Duration;

use crate::cluster::LocalNode;

const WAIT: Duration = Duration::from_secs(3);
const PAUSE: Duration = Duration::from_millis(100);

/// Repeats `ask` until its answer `is_complete`, the time is up or this node is isolated. Returns the last answer.
pub(super) async fn ask_leaders<T, F: Future<Output = T>>(
    node: &LocalNode,
    ask: impl Fn() -> F,
    is_complete: impl Fn(&T) -> bool,
) -> T {
    let deadline = node.clock.now() + WAIT;
    loop {
        let answer = ask().await;
        if is_complete(&answer) || node.clock.now() >= deadline {
            return answer;
        }
        if node.catalog.isolation.require_quorum().await.is_err() {
            return answer;
        }
        tokio::time::sleep(PAUSE).await;
    }
}
