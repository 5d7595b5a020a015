//! Translation between `busbar.v1` messages and the domain types of [`busbar_broker::service`].

use std::num::NonZeroU32;

use busbar_broker::service::{
    ClientProtocol, RequestContext,
    fetch::{ClientSupport, FetchEvent, FetchRequest, StartAt},
    groups::{handler::JoinGroup, membership::Assignment},
    validate,
};
use busbar_machine::{
    catalog::{Cleanup, ConfigChange, Durability, TopicConfig},
    group::{CommitEntry, Committed, HeldClaim, PartitionKey},
};
use busbar_proto::{
    ClaimId, MemberId, Offset, PartitionId, ProducerEpoch, Reason, Refusal, TopicId,
    filter::FilterError,
    limits,
    v1::{
        self, member_response,
        subscribe_request::{Open, open::From as WireFrom},
        subscribe_response,
    },
};
use bytes::Bytes;
use tonic::Request;

/// Splits a call into the caller's context and its message.
pub(super) fn split<T>(request: Request<T>) -> (RequestContext, T) {
    // `target` gives every request a context. If one had none, it would get no rights.
    let anonymous = RequestContext::anonymous(ClientProtocol::Grpc);
    (request.extensions().get().cloned().unwrap_or(anonymous), request.into_inner())
}

/// Decodes a topic id.
pub(super) fn topic_id(bytes: &[u8]) -> Result<TopicId, Refusal> {
    TopicId::from_slice(bytes).ok_or_else(|| {
        Refusal::new(Reason::InvalidArgument, format!("a topic id has 16 bytes, this one {}", bytes.len()))
    })
}

pub(super) fn producer_epoch(raw: i32) -> Result<ProducerEpoch, Refusal> {
    let epoch = i16::try_from(raw).ok().filter(|&epoch| epoch >= 0);
    let most = i16::MAX;
    let invalid = || Refusal::new(Reason::InvalidArgument, format!("a producer's epoch is 0 to {most}, not {raw}"));
    epoch.map(ProducerEpoch::new).ok_or_else(invalid)
}

/// Decodes and validates a topic's settings. Absent and zero values get their defaults.
///
/// # Errors
/// [`Reason::InvalidArgument`] for a value outside its limits.
pub(super) fn topic_config(config: Option<&v1::TopicConfig>) -> Result<TopicConfig, Refusal> {
    let Some(wire) = config else { return Ok(TopicConfig::default()) };
    let durability = match v1::Durability::try_from(wire.durability) {
        Ok(v1::Durability::Unspecified | v1::Durability::Fsync) => Durability::Fsync,
        Ok(v1::Durability::Replicated) => Durability::Replicated,
        Err(_) => {
            let message = format!("durability {} is unknown: use fsync or replicated", wire.durability);
            return Err(Refusal::new(Reason::InvalidArgument, message));
        }
    };
    let cleanup = match v1::Cleanup::try_from(wire.cleanup) {
        Ok(v1::Cleanup::Unspecified | v1::Cleanup::Delete) => Cleanup::Delete,
        Ok(v1::Cleanup::Compact) => Cleanup::Compact,
        Ok(v1::Cleanup::Both) => Cleanup::Both,
        Err(_) => {
            let message = format!("cleanup {} is unknown: use delete, compact or both", wire.cleanup);
            return Err(Refusal::new(Reason::InvalidArgument, message));
        }
    };

    let config = TopicConfig {
        replicas: wire.replicas,
        durability,
        retention_bytes: Some(wire.retention_bytes).filter(|&bytes| bytes > 0),
        retention_ms: Some(wire.retention_ms).filter(|&ms| ms > 0),
        max_batch_bytes: match wire.max_batch_bytes {
            0 => limits::BATCH_BYTES_DEFAULT,
            bytes => bytes,
        },
        cleanup,
        ..TopicConfig::default()
    };

    TopicConfig::check_batch_limit(config.max_batch_bytes)?;
    config.validate()?;
    Ok(config)
}

/// The change that an `AlterTopic` request names. The catalog validates it on apply.
pub(super) fn config_change(request: &v1::AlterTopicRequest) -> ConfigChange {
    let &v1::AlterTopicRequest { retention_bytes, retention_ms, max_batch_bytes, .. } = request;
    let or_default = |bytes| if bytes == 0 { limits::BATCH_BYTES_DEFAULT } else { bytes };
    ConfigChange { retention_bytes, retention_ms, max_batch_bytes: max_batch_bytes.map(or_default) }
}

pub(super) fn fetch_request(open: &Open, support: ClientSupport) -> Result<FetchRequest, Refusal> {
    let from = match open.from {
        Some(WireFrom::Offset(offset)) => StartAt::Offset(Offset::new(offset)),
        Some(WireFrom::Latest(_)) => StartAt::Latest,
        Some(WireFrom::AtTimeMs(time_ms)) => StartAt::Time(time_ms),
        Some(WireFrom::Earliest(_)) | None => StartAt::Earliest,
    };
    let invalid = |error: FilterError| Refusal::new(Reason::InvalidArgument, error.to_string());
    let filter = match open.filter.as_str() {
        "" => None,
        text => Some(text.parse().map_err(invalid)?),
    };

    let topic = topic_id(&open.topic_id)?;
    let partition = PartitionId::new(open.partition);
    let limit = NonZeroU32::new(open.limit);
    Ok(FetchRequest { topic, partition, from, filter, limit, any_replica: open.any_replica, support })
}

pub(super) fn fetch_event(event: FetchEvent) -> subscribe_response::Event {
    use subscribe_response::{Batches, CaughtUp, Event, Opened, Passed};
    match event {
        FetchEvent::Opened { start_offset, log_start, high_watermark, erasure_count } => Event::Opened(Opened {
            erasure_count,
            start_offset: start_offset.get(),
            log_start: log_start.get(),
            high_watermark: high_watermark.get(),
        }),
        FetchEvent::Batches { batches, high_watermark } => {
            Event::Batches(Batches { batches, high_watermark: high_watermark.get() })
        }
        FetchEvent::Skipped { next_offset, high_watermark } => {
            Event::Passed(Passed { next_offset: next_offset.get(), high_watermark: high_watermark.get() })
        }
        FetchEvent::CaughtUp { high_watermark } => Event::CaughtUp(CaughtUp { high_watermark: high_watermark.get() }),
    }
}

pub(super) fn join_request(
    join: v1::member_request::Join,
    version: String,
    reads_replays: bool,
) -> Result<JoinGroup, Refusal> {
    let group = validate::group_name(&join.group)?;
    let (topics, patterns) = validate::topic_selection(&join.topics)?;
    Ok(JoinGroup {
        group,
        topics,
        patterns,
        reads_replays,
        member: (join.member_id > 0).then(|| MemberId::new(join.member_id)),
        member_name: join.member_name,
        instance: join.instance,
        session_timeout_ms: (join.session_timeout_ms > 0).then_some(join.session_timeout_ms),
        version,
        filter: join.filter.as_deref().map(validate::group_filter).transpose()?,
    })
}

pub(super) fn assignment(assignment: Assignment) -> member_response::Assignment {
    let partitions = assignment.partitions.into_iter().map(|partition| member_response::Assigned {
        claim: Some(claim(&partition.held)),
        topic: partition.topic,
        committed: partition.committed.map(|Committed { offset, state, record_time_ms }| v1::Committed {
            offset: offset.get(),
            state,
            record_time_ms,
        }),
    });
    member_response::Assignment {
        generation: assignment.generation.get(),
        partitions: partitions.collect(),
        to_release: assignment.to_release.iter().map(claim).collect(),
        waits_for_filter: assignment.waits_for_filter,
    }
}

fn claim(held: &HeldClaim) -> v1::Claim {
    let topic_id = Bytes::copy_from_slice(held.key.topic.as_bytes());
    v1::Claim { topic_id, partition: held.key.partition.get(), claim: held.claim.get() }
}

fn held(claim: &v1::Claim) -> Result<HeldClaim, Refusal> {
    let key = PartitionKey { topic: topic_id(&claim.topic_id)?, partition: PartitionId::new(claim.partition) };
    Ok(HeldClaim { key, claim: ClaimId::new(claim.claim) })
}

pub(super) fn released_claims(claims: &[v1::Claim]) -> Result<Vec<HeldClaim>, Refusal> {
    validate::release_size(claims.len())?;
    claims.iter().map(held).collect()
}

pub(super) fn commit_entries(entries: Vec<v1::commit_request::Entry>) -> Result<Vec<CommitEntry>, Refusal> {
    let state_bytes = entries.iter().filter_map(|entry| Some(entry.committed.as_ref()?.state.len())).sum();
    validate::commit_size(entries.len(), state_bytes)?;

    let missing = |what: &str| Refusal::new(Reason::InvalidArgument, format!("an entry of a commit lacks its {what}"));
    let entry = |entry: v1::commit_request::Entry| {
        let claim = entry.claim.ok_or_else(|| missing("claim"))?;
        let v1::Committed { offset, state, record_time_ms } = entry.committed.ok_or_else(|| missing("offset"))?;
        validate::commit_state_size(state.len())?;
        Ok(CommitEntry {
            held: held(&claim)?,
            committed: Committed { offset: Offset::new(offset), state, record_time_ms },
        })
    };
    entries.into_iter().map(entry).collect()
}

#[cfg(test)]
mod tests {
    use busbar_broker::service::views;

    use super::*;

    #[test]
    fn topic_config_round_trips() {
        let absent = topic_config(None).unwrap();
        assert_eq!(absent, topic_config(Some(&v1::TopicConfig::default())).unwrap());
        assert_eq!(absent, TopicConfig::default());
        let all = TopicConfig {
            replicas: 5,
            durability: Durability::Replicated,
            retention_bytes: Some(1),
            retention_ms: Some(2),
            max_batch_bytes: 4_096,
            cleanup: Cleanup::Both,
            ..TopicConfig::default()
        };
        for config in [all, absent] {
            assert_eq!(topic_config(Some(&views::topic_config(&config))).unwrap(), config);
        }
    }

    #[test]
    fn topic_config_errors_name_the_limit() {
        let valid = views::topic_config(&TopicConfig::default());
        for (wire, want) in [
            (v1::TopicConfig { replicas: 8, ..valid }, "replicas is 8: a partition has 1 to 7"),
            (v1::TopicConfig { durability: 9, ..valid }, "durability 9 is unknown: use fsync or replicated"),
            (
                v1::TopicConfig { max_batch_bytes: 1_023, ..valid },
                "max_batch_bytes is 1023: it may be 1024 to 67108864",
            ),
            (v1::TopicConfig { cleanup: 9, ..valid }, "cleanup 9 is unknown: use delete, compact or both"),
            (
                v1::TopicConfig { cleanup: v1::Cleanup::Compact.into(), retention_ms: 5, ..valid },
                "cleanup compact keeps the newest record of each key forever: omit retention, or use cleanup both",
            ),
            (
                v1::TopicConfig { max_batch_bytes: (64 << 20) + 1, ..valid },
                "max_batch_bytes is 67108865: it may be 1024 to 67108864",
            ),
        ] {
            let refusal = topic_config(Some(&wire)).unwrap_err();
            assert_eq!((refusal.reason, refusal.message.as_str()), (Reason::InvalidArgument, want));
        }
    }
}
