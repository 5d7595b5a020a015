//! Copies the records that a queue has given up to their dead-letter topic, with the rights of the principal that set
//! that topic.
//!
//! Invariant: a record is committed as given up before it is copied, and is done only once its copy is stored. So a
//! change of leader may store a dead letter twice, and loses none.

use std::{collections::BTreeSet, time::Duration};

use busbar_delivery::dead_letter::{HEADERS_MAX, Metadata, OMIT_ORDER, Part, TOPIC_HEADER, stored_name};
use busbar_machine::{
    catalog::{Access, Operation, TopicKind},
    group::{PartitionKey, queue::Call},
};
use busbar_planted::{Bug, planted};
use busbar_proto::{
    Offset, PartitionId, Reason, Refusal, TopicId,
    batch::{self, BatchBuilder, BatchOptions, Compression, ProducerState, RecordView},
    partition_of_key,
};
use bytes::Bytes;
use futures::future::join_all;

use super::{calls, clock, leader::Leader};
use crate::{
    controller::remote::dead_letters::make_remote,
    queue::{GivenUp, settings::DeadLetterTarget},
    service::authorization::Authorizer,
};

/// The dead letters in flight for one partition: at most this many, and no further one beyond these bytes.
const LETTERS_MAX: usize = 64;
const BYTES_MAX: usize = 4 << 20;
const RETRY_DELAY: Duration = Duration::from_secs(1);

struct Target {
    name: String,
    id: TopicId,
    partitions: u32,
    batch_bytes: usize,
    copies_record: bool,
}

/// Checks that `principal` may copy the records of one topic to another. Without `source`, only the target is checked.
pub(super) fn check_rights(
    authorizer: &Authorizer,
    principal: &str,
    source: Option<&str>,
    target: &str,
) -> Result<(), Refusal> {
    if source == Some(target) {
        return Err(Refusal::new(
            Reason::InvalidArgument,
            format!("topic '{target}' can't be its own dead-letter topic"),
        ));
    }
    let mut needed = source.map(Access::Subscribe).into_iter().chain([Access::Publish(target)]);
    needed.try_for_each(|access| authorizer.require_principal(principal, access))
}

/// Stores some of the dead letters that are due, or drops the records if there is no topic for them. After a failure
/// it pauses.
pub(super) async fn store(leader: &Leader) {
    let (mut stored, mut dropped) = (BTreeSet::new(), Vec::new());
    let result = try_store(leader, &mut stored, &mut dropped).await;
    let error = result.err().filter(|refusal| refusal.reason != Reason::StaleClaim).map(|refusal| refusal.message);
    {
        let (clock, mut state) = (clock(&leader.shared.node), leader.queue.state.lock());
        let Some(partition) = state.partition(&leader.handle) else { return };
        partition.window.finish_given_up(&stored, &clock);
        partition.totals.dead_letters += stored.len() as u64;
        partition.totals.dropped += dropped.len() as u64;
        if let Some(error) = error.as_ref().filter(|_| partition.dead_letter_error.is_none()) {
            let (group, topic, partition) = (&leader.queue.name, &leader.topic, leader.handle.key.partition);
            tracing::warn!(%group, %topic, %partition, error, "a queue can't store its dead letters; retrying");
        }
        partition.dead_letter_error.clone_from(&error);
        state.remove_missing(leader.handle.key, &dropped, &clock);
    }
    if error.is_some() {
        tokio::time::sleep(RETRY_DELAY).await;
    }
}

async fn try_store(leader: &Leader, stored: &mut BTreeSet<Offset>, dropped: &mut Vec<Offset>) -> Result<(), Refusal> {
    let found = leader.queue.state.lock().partition(&leader.handle).map(|partition| {
        (partition.window.given_up().to_vec(), partition.given_up(LETTERS_MAX), partition.window.version())
    });
    let Some((offsets, records, version)) = found else { return Ok(()) };
    if leader.settings().0.dead_letters.is_none() {
        // Another node may have confirmed a new dead-letter topic that this one's catalog lacks.
        leader.shared.authorizer.catch_up().await?;
    }
    let (settings, _) = leader.settings();
    let Some(target) = settings.dead_letters else {
        *dropped = offsets;
        return Ok(());
    };
    leader.handle.committed(version).await?;
    let principal = target.principal.clone();
    let target = find_target(leader, target, settings.copies_record)?;
    back_up_target(leader, &target, &principal).await?;
    let (mut letters, mut bytes, mut result) = (Vec::new(), 0, Ok(()));
    for record in &records {
        let Some(batch) = leader.handle.batches.load(&[record.offset]).await?.batches.pop() else {
            dropped.push(record.offset);
            continue;
        };
        match letter(leader, &target, record, batch) {
            Ok((partition, batch)) => {
                bytes += batch.len();
                let key = PartitionKey { topic: target.id, partition };
                letters.push(async move {
                    (record.offset, calls::to_partition(&leader.shared.node, key, Call::Publish { key, batch }).await)
                });
            }
            Err(refusal) => result = Err(refusal),
        }
        if bytes >= BYTES_MAX {
            break;
        }
    }
    for (offset, published) in join_all(letters).await {
        match published {
            Err(refusal) if !planted(Bug::LoseDeadLetter) => {
                result = Err(Refusal::new(refusal.reason, format!("topic '{}': {}", target.name, refusal.message)));
            }
            _ => drop(stored.insert(offset)),
        }
    }
    result
}

fn find_target(leader: &Leader, target: DeadLetterTarget, copies_record: bool) -> Result<Target, Refusal> {
    let DeadLetterTarget { topic: name, principal } = target;
    check_rights(&leader.shared.authorizer, &principal, Some(leader.topic.as_str()), &name)?;
    let found = leader.shared.node.catalog.read(|catalog| {
        let topic = catalog.topics().by_name(&name).filter(|topic| topic.kind == TopicKind::Records)?;
        Some((topic.id, topic.partition_count(), topic.config.max_batch_bytes as usize))
    });
    let unknown =
        || Refusal::new(Reason::UnknownTopic, format!("the dead-letter topic '{name}' does not exist: create it"));
    let (id, partitions, batch_bytes) = found.ok_or_else(unknown)?;
    Ok(Target { name, id, partitions, batch_bytes, copies_record })
}

/// Turns remote storage on for the dead letters of a topic that has it, if `principal` could do that itself.
async fn back_up_target(leader: &Leader, target: &Target, principal: &str) -> Result<(), Refusal> {
    let node = &leader.shared.node;
    let lacking = node.catalog.read(|catalog| {
        let topics = catalog.topics();
        let is_needed = topics.by_id(leader.handle.key.topic)?.config.remote.is_enabled;
        topics.by_id(target.id).filter(|topic| is_needed && !topics.should_be_remote(topic)).cloned()
    });
    let Some(topic) = lacking else { return Ok(()) };
    let access = Access::OnTopic(Operation::AlterConfigs, &target.name);
    if leader.shared.authorizer.require_principal(principal, access).is_ok() {
        return make_remote(node, topic).await;
    }
    if leader.shared.local_dead_letters_log.note(node.clock.now()).is_some() {
        let topic = &target.name;
        tracing::warn!(group = %leader.queue.name, "a restore would lack these dead letters: run `busbar topic set {topic} --remote`");
    }
    Ok(())
}

/// The record in a batch that has only one or, if it can't be decoded, a record with the batch as its value.
fn record_of(given_up: &GivenUp, batch: Bytes) -> (RecordView, Option<u32>) {
    let decode = || batch::records(batch.clone()).ok()?.packed().next()?.ok();
    if let Some(record) = given_up.batch_records.is_none().then(decode).flatten() {
        return (record, None);
    }
    let header = batch::BatchHeader::parse(&batch).ok();
    let (timestamp_ms, records) = header.map_or((0, 0), |header| (header.max_timestamp_ms, header.record_count));
    (
        RecordView { offset: given_up.offset, timestamp_ms, key: None, value: Some(batch), headers: Vec::new() },
        Some(records),
    )
}

/// The dead letter of a record, and its partition. Parts that don't fit into the target's batches are omitted.
fn letter(leader: &Leader, target: &Target, given_up: &GivenUp, batch: Bytes) -> Result<(PartitionId, Bytes), Refusal> {
    let ((record, batch_records), offset) = (record_of(given_up, batch), given_up.offset);
    if record.header_slices().any(|header| header == (TOPIC_HEADER, Some(target.name.as_bytes()))) {
        let message =
            format!("the record at offset {offset} is a dead letter from '{}', and would go in a cycle", target.name);
        return Err(Refusal::new(Reason::InvalidArgument, message));
    }
    let omits_headers = record.header_slices().len() > HEADERS_MAX;
    let own = record.header_slices().take(if omits_headers { 0 } else { HEADERS_MAX });
    let mut headers: Vec<_> =
        own.map(|(name, value)| (stored_name(name), Bytes::copy_from_slice(value.unwrap_or_default()))).collect();
    let source = leader.handle.key.partition.get();
    let metadata = Metadata {
        group: leader.queue.name.as_str(),
        topic: leader.topic.as_str(),
        partition: source,
        offset: offset.get(),
        timestamp_ms: record.timestamp_ms,
        attempts: given_up.attempts,
        reason: &given_up.reason,
        omitted_header_bytes: omits_headers.then(|| record.header_slices().bytes()),
        policy: given_up.policy.as_ref(),
        batch_records,
        first_ms: given_up.first_ms,
        last_ms: given_up.last_ms,
    };
    metadata.append_to(&mut headers);
    let partition = record
        .key
        .as_ref()
        .map_or(PartitionId::new(source % target.partitions), |key| partition_of_key(key, target.partitions));
    let (is_null, mut key, mut value) = (record.value.is_none(), record.key, record.value.unwrap_or_default());
    let mut parts = OMIT_ORDER.into_iter();
    if !target.copies_record {
        parts.by_ref().take(3).for_each(|part: Part| part.omit(&mut key, &mut value, &mut headers));
    }
    loop {
        let options = BatchOptions { compression: Compression::None, max_bytes: target.batch_bytes };
        let (mut builder, now_ms) = (BatchBuilder::large(options, value.len()), leader.shared.node.clock.unix_ms());
        if builder.push(now_ms, key.as_deref(), (!is_null).then_some(&value), &headers).is_ok() {
            return Ok((partition, builder.build(ProducerState::NONE)));
        }
        let Some(part) = parts.next().filter(|_| batch_records.is_none()) else {
            let message = format!("the dead letter for offset {offset} exceeds the batch limit of '{}'", target.name);
            return Err(Refusal::new(Reason::BatchTooLarge, message));
        };
        part.omit(&mut key, &mut value, &mut headers);
    }
}
