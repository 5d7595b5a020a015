//! Tests of a node that has lost its `state` directory.

use std::sync::Arc;

use busbar_broker::controller::replicas::{rebuild::adopt_checkpoint, removal};
use busbar_env::state::MemoryState;
use busbar_machine::{
    catalog::{Catalog, Command},
    partition::{BatchSummary, EntryHead},
};
use busbar_proto::{
    GroupId, LogIndex, Offset, PartitionId, Term,
    batch::{BatchBuilder, BatchHeader, BatchOptions, NO_HEADERS, ProducerState},
};
use busbar_raft::{Proposal, recovery::rebuild::StoredGroup};

use super::{TIMEOUT, TOPIC, TestCluster, until};

/// The replica's log starts after the others' logs, and ends before their first checkpoint from there on. It must still
/// open.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_replica_restores_its_state_when_no_checkpoint_is_within_its_log() {
    let mut cluster = TestCluster::start().await;
    let lost = (cluster.preferred() + 1) % 3;
    cluster.trim(lost).await;
    cluster.stop(lost).await;
    cluster.publish(b"while it is away").await;
    for other in (0..3).filter(|node| *node != lost) {
        cluster.checkpoint(other).await;
    }
    cluster.disks[lost].state = Arc::new(MemoryState::default());
    cluster.restart(lost).await;

    let has_all = || cluster.replica(lost).is_some_and(|replica| replica.bounds() == (Offset::new(0), Offset::new(2)));
    until("it has all records", has_all).await;
    let purged = cluster.replica(lost).expect("it is open").group().log().state().purged;
    assert!(purged.is_some(), "it kept its log");
    cluster.publish(b"and it goes on").await;
    cluster.catch_up().await;
    cluster.shutdown().await;
}

/// Commits an entry with offsets 1 to 9 that every replica rejects, as it was sealed in another term.
async fn commit_rejected_entry(cluster: &TestCluster) {
    let mut builder = BatchBuilder::new(BatchOptions::default());
    (1..10).for_each(|_| builder.push(1_000, None, Some(b"rejected"), NO_HEADERS).unwrap());
    let batch = builder.build(ProducerState::NONE);
    let batches = vec![BatchSummary::of(&BatchHeader::parse(&batch).unwrap(), Offset::new(1))];
    let head = EntryHead::Batches { epoch: Term::new(0), stamped_ms: 0, batches }.encode();
    let head_len = head.len() as u32;
    let payload = [&head[..], &batch[..]].concat().into();
    let proposal = Proposal { mark: 10, time_ms: 1_000, head_len, payload };
    for replica in (0..3).cycle().filter_map(|node| cluster.replica(node)) {
        if replica.group().propose(proposal.clone()).await.is_ok() {
            break;
        }
    }
    let has_rejected = |node| cluster.replica(node).unwrap().read_state(|state| state.rejected_entries().len() > 0);
    until("all replicas have rejected it", || (0..3).all(has_rejected)).await;
}

/// The peers have purged a rejected entry that this log still has, so their checkpoints no longer list it.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_replica_with_a_later_checkpoint_of_a_peer_serves_no_rejected_entry() {
    let mut cluster = TestCluster::start().await;
    let lost = (cluster.preferred() + 1) % 3;
    cluster.trim(lost).await;
    commit_rejected_entry(&cluster).await;
    for _ in 0..2 {
        cluster.publish(b"purged by the others").await;
        cluster.catch_up().await;
        for other in (0..3).filter(|node| *node != lost) {
            cluster.trim(other).await;
        }
    }
    let kept = cluster.publish(b"kept").await;
    cluster.catch_up().await;
    cluster.stop(lost).await;
    cluster.disks[lost].state = Arc::new(MemoryState::default());
    cluster.restart(lost).await;
    cluster.catch_up().await;

    let replica = cluster.replica(lost).expect("it is open");
    let runs = replica.reader(kept).unwrap().next(1 << 20).await.unwrap();
    let offsets: Vec<_> = runs.iter().map(|run| run.first_offset..run.next_offset).collect();
    assert_eq!(offsets, vec![kept..kept.advance(1); 1]);
    assert_eq!(replica.bounds().0, kept);
    drop(replica);
    cluster.shutdown().await;
}

/// The removed replica no longer says how far it had purged, so it is unknown which rejected entries its checkpoint
/// omits.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_checkpoint_is_not_adopted_after_its_replica_was_removed() {
    let cluster = TestCluster::start().await;
    let [here, stays, leaves] = [0, 1, 2].map(|step| (cluster.preferred() + step) % 3);
    cluster.trim(here).await;
    cluster.publish(b"purged by the others").await;
    cluster.catch_up().await;
    let nodes: Vec<_> = cluster.brokers().map(|broker| broker.node()).collect();
    let rpc = &nodes[here].rpc;
    let log = cluster.replica(here).expect("it is open").group().log().clone();
    let stored = StoredGroup { id: GroupId::new(log.id().0), log, store: Arc::new(MemoryState::default()) };
    let from = stored.missing_checkpoint().unwrap().expect("this store is empty");
    let address = |node: usize| nodes[here].addresses.get(nodes[node].id()).expect("it is known");
    cluster.trim(leaves).await;
    let checkpoint = rpc.fetch_checkpoint(&address(leaves), stored.id, from).await.unwrap().expect("it has one");

    let to = vec![nodes[here].id(), nodes[stays].id()];
    let command = Command::MovePartition { topic: TOPIC.to_string(), partition: PartitionId::new(0), to };
    let _ = nodes[here].catalog.submit(command).await.unwrap();
    let has_moved = |catalog: &Catalog| catalog.placement().sets_on(nodes[leaves].id()).next().is_none();
    assert!(nodes[leaves].catalog.wait_until(TIMEOUT, has_moved).await);
    // Reconciliation may take half a minute to do this.
    removal::remove_replica(nodes[leaves], stored.id, true).await;
    let is_removed = || nodes[leaves].engine.find(stored.log.id()).is_none_or(|log| log.state().last.is_none());
    until("the replica is removed", is_removed).await;

    assert!(!adopt_checkpoint(&stored, checkpoint.clone(), &address(leaves), rpc).await.unwrap());
    assert_eq!(stored.missing_checkpoint().unwrap(), Some(from));
    assert!(adopt_checkpoint(&stored, checkpoint, &address(stays), rpc).await.unwrap(), "the checkpoint itself fits");
    drop(stored);
    cluster.shutdown().await;
}

/// A crash would bring the entry back, so a checkpoint must still list it.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_rejected_entry_is_remembered_until_its_purge_is_durable() {
    let cluster = TestCluster::start().await;
    commit_rejected_entry(&cluster).await;
    let [durable, failed] = [1, 2].map(|step| (cluster.preferred() + step) % 3);
    let rejected = |node| cluster.replica(node).unwrap().read_state(|state| state.rejected_entries().len());
    cluster.trim(durable).await;
    assert_eq!(rejected(durable), 0);

    let replica = cluster.replica(failed).expect("it is open");
    let log = replica.group().log();
    let last = log.state().last.expect("it has entries");
    log.wait_durable(last.index).await.unwrap();
    cluster.disks[failed].files.fail_writes(Some("journal"));
    log.purge(last);
    replica.group().allow_purge_to(LogIndex::new(0)).await.unwrap();
    assert_eq!(replica.read_state(|state| state.rejected_entries().len()), 1);
    drop(replica);
    cluster.shutdown().await;
}
