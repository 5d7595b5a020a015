//! The end of a checkpoint of version 5: for each group, its Kafka membership and the metadata beside its offsets.

use std::collections::BTreeMap;

use bytes::BytesMut;

use super::{Field, KafkaGroup, OffsetMetadata};
use crate::{
    codec::{DecodeError, Reader},
    group::{Group, GroupShard, PartitionKey},
};

variants!(KafkaGroup { 0 => Classic(classic), 1 => Consumer(consumer), });

/// Whether a checkpoint needs [`put_state`].
pub(in crate::group) fn has_state(shard: &GroupShard) -> bool {
    shard.groups.iter().any(|(name, group)| {
        group.kafka.is_some() || name.is_free_text() || group.partitions.values().any(|at| at.metadata.is_some())
    })
}

pub(in crate::group) fn put_state(shard: &GroupShard, out: &mut BytesMut) {
    for group in shard.groups.values() {
        group.kafka.put(out);
        let metadata = group.partitions.iter().filter_map(|(key, position)| Some((*key, position.metadata.clone()?)));
        metadata.collect::<BTreeMap<_, _>>().put(out);
    }
}

pub(in crate::group) fn read_state(shard: &mut GroupShard, reader: &mut Reader<'_>) -> Result<(), DecodeError> {
    for group in shard.groups.values_mut() {
        shard.bytes -= group.bytes;
        let kafka = Option::<KafkaGroup>::get(reader, "Kafka group")?;
        if kafka.as_ref().is_some_and(|kafka| !is_consistent(group, kafka, shard.next_member.get())) {
            return Err(reader.invalid("Kafka group", "its members contradict its state"));
        }
        group.bytes += kafka.as_ref().map_or(0, KafkaGroup::bytes);
        group.kafka = kafka;
        for (key, metadata) in <BTreeMap<PartitionKey, OffsetMetadata> as Field>::get(reader, "offset metadata")? {
            if group.partitions.get(&key).is_none_or(|position| position.committed.is_none()) {
                return Err(reader.invalid("offset metadata", "it has no offset"));
            }
            group.set_metadata(key, Some(metadata));
        }
        shard.bytes += group.bytes;
    }
    Ok(())
}

fn is_consistent(group: &Group, kafka: &KafkaGroup, next_member: u64) -> bool {
    let (is_consistent, newest) = match kafka {
        KafkaGroup::Classic(classic) => (classic.is_consistent(), classic.members.keys().next_back()),
        KafkaGroup::Consumer(consumer) => (consumer.is_consistent(), consumer.members.keys().next_back()),
    };
    is_consistent && group.members.is_empty() && newest.is_none_or(|number| number.get() < next_member)
}
