//! Tests of a node whose peers suggest that it was restored from an older copy.

use std::{sync::Arc, time::Duration};

use busbar_env::state::MemoryState;
use busbar_peer::Counters;
use busbar_proto::NodeId;

use super::{ANY_PORTS, TIMEOUT, TestDisk, start, until};

/// The pauses cover the time in which the controller finishes its work on the previous doubt.
#[tokio::test]
async fn a_doubt_that_closely_follows_another_ends_too() {
    let node = start(&TestDisk::new(Arc::new(MemoryState::default())), ANY_PORTS, None).await;
    assert!(node.broker().catalog().wait_until(TIMEOUT, |catalog| catalog.nodes().iter().count() == 1).await);
    let rollback = node.broker().node().links.rollback().clone();
    for round in 1..=20 {
        rollback.receive(NodeId::new(2), Some(Counters { own: 1, seen: round << 40 }));
        assert_eq!(rollback.epoch(), round);
        until("the doubt ends", || !rollback.is_active()).await;
        tokio::time::sleep(Duration::from_millis(10 * round)).await;
    }
    node.shutdown().await;
}
