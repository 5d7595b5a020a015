//! Removes erased records from the committed states of queues, whose reasons for giving a job up may quote its record.
//!
//! The leader of an open partition commits a state without the erased jobs. But a partition may be closed, or in the
//! trash, and a reset keeps earlier states. So the reasons are also masked in the shards. A shard knows no keys, and
//! masks the reason of every offset that a rule may match. An open partition keeps the other jobs' reasons in memory.

use std::time::Duration;

use busbar_delivery::queue_state::mask_reasons;
use busbar_machine::{
    catalog::Erasure,
    group::{
        Command, StateOverwrite,
        queue::{Call, Change, QueueCommand, Reply},
    },
};
use busbar_proto::{Offset, Reason, Refusal, TopicId};

use crate::{
    cluster::{LocalNode, shards},
    groups::{Shard, shard::no_leader},
    remote::ErasureRules,
};

const CHECK_INTERVAL: Duration = Duration::from_millis(50);
const TIMEOUT: Duration = Duration::from_secs(30);

/// Waits until no queue that this node leads has a committed job or reason of a hidden record in `topics`.
pub(crate) async fn wait_for_queues(node: &LocalNode, topics: &[TopicId]) -> Result<(), Refusal> {
    let deadline = node.clock.now() + TIMEOUT;
    for queue in node.queues.all() {
        while queue.state.lock().may_have_erased_jobs(topics) {
            if node.clock.now() >= deadline {
                let message = "a queue has not yet committed its state without the erased records";
                return Err(Refusal::new(Reason::Overloaded, message));
            }
            tokio::time::sleep(CHECK_INTERVAL).await;
        }
    }

    // Otherwise a partition that opens later could commit a reason again, after the shards' logs are purged.
    for shard in node.replicas.shards().iter().filter(|shard| shard.require_leading().is_ok()) {
        mask_erased(node, shard).await?;
    }
    Ok(())
}

/// Has the shard mask the reasons that this replica has of records that an open erasure may match.
pub(super) async fn mask_erased(node: &LocalNode, shard: &Shard) -> Result<(), Refusal> {
    // The erasures are copied, so that the shard's lock never nests in the catalog's.
    let open: Vec<Erasure> =
        node.catalog.read(|catalog| catalog.erasures().iter().filter(|erasure| erasure.is_open()).cloned().collect());
    let topics: Vec<TopicId> = open.iter().flat_map(|erasure| erasure.targets.keys().copied()).collect();
    let mut states = Vec::new();
    for (name, group) in shard.read().groups() {
        for (key, committed, state) in group.stored_states().filter(|(key, _, _)| topics.contains(&key.topic)) {
            let unwanted = ErasureRules::of(&open, key.topic, &[key.partition]).unwanted(key.partition);
            states.push((name.clone(), key, committed, state.clone(), unwanted));
        }
    }

    for (group, key, committed, state, unwanted) in states {
        let may_be_erased = |offset: Offset| unwanted.may_touch(offset..offset.advance(1));
        let Some(masked) = mask_reasons(committed, &state, may_be_erased) else { continue };
        let change = Change::Overwrite(StateOverwrite::new(group, key, &state, masked));
        if shard.require_leading().is_ok() {
            let command = Command::Queue(Box::new(QueueCommand { now_ms: node.clock.unix_ms(), topics: None, change }));
            shards::within_call_time(node.id(), shard.propose(&command)).await.map(drop)?;
        } else {
            call_leader(node, shard, &Call::Change(change)).await?;
        }
    }
    Ok(())
}

/// Calls the other node that leads the shard.
pub(super) async fn call_leader(node: &LocalNode, shard: &Shard, call: &Call) -> Result<Reply, Refusal> {
    let leader = shards::leader_of(node, shard.group_id()).filter(|leader| *leader != node.id());
    let address = leader.and_then(|leader| node.addresses.get(leader)).ok_or_else(no_leader)?;
    node.rpc.call_queue(&address, call, shards::CALL_TIMEOUT).await
}
