//! Reads a key's last record, or only its version.

use std::sync::Arc;

use busbar_proto::{
    PartitionId, Refusal, TopicId,
    batch::{BatchError, verify_stored},
    limits::{ENTRY_BYTES_TARGET, KEYS_PER_REQUEST_MAX},
    v1,
};
use bytes::Bytes;
use futures::future::BoxFuture;

use super::{
    KeyRecord, Keys, Version,
    gather::{Gathered, check_count},
    leader::Leader,
    retry::Retry,
    topics::Topic,
};
use crate::{cluster::Cluster, decompression::BatchOpener, error::ClientError, record::ConsumedRecord, time};

/// The result of [`versions`].
#[derive(Debug)]
pub(crate) struct Versions {
    pub(crate) offsets: Vec<Option<u64>>,
    pub(crate) log_start: u64,
}

/// One key of a request. The calls in a queue agree on `versions_only`.
pub(super) struct Read {
    key: Bytes,
    versions_only: bool,
}

/// A key's last record, as the leader sent it.
pub(super) struct Found {
    incarnation: u64,
    record: v1::LastRecord,
}

impl Gathered for Read {
    type Outcome = Found;

    const LANES: usize = 4;
    const CALLS_PER_LANE: usize = 32;

    fn bytes(&self) -> usize {
        self.key.len()
    }

    async fn send(leader: &Leader, calls: &[&Self]) -> Result<Vec<Found>, ClientError> {
        let request = v1::GetKeysRequest {
            topic_id: leader.topic_id(),
            partition: leader.partition.get(),
            keys: calls.iter().map(|call| call.key.clone()).collect(),
            versions_only: calls.iter().all(|call| call.versions_only),
        };
        let v1::GetKeysResponse { incarnation, records, .. } = leader.send(&request).await?;
        Ok(records.into_iter().map(|record| Found { incarnation, record }).collect())
    }
}

pub(super) fn get(keys: &Keys, key: Bytes) -> BoxFuture<'_, Result<Option<KeyRecord>, ClientError>> {
    Box::pin(async move {
        let (topic, Found { incarnation, record }) = look_up(keys, &key, false).await?;
        if record.offset.is_none() {
            return Ok(None);
        }
        open_record(&topic, &key, record.batch, incarnation).await.map(Some)
    })
}

pub(super) fn version(keys: &Keys, key: Bytes) -> BoxFuture<'_, Result<Option<Version>, ClientError>> {
    Box::pin(async move {
        let (_, Found { incarnation, record }) = look_up(keys, &key, true).await?;
        Ok(record.offset.map(|offset| Version::new(offset, incarnation)))
    })
}

/// The topic and its incarnation, as the leader of the key's partition reports it.
pub(super) async fn incarnation(keys: &Keys, key: &Bytes) -> Result<(Arc<Topic>, u64), ClientError> {
    let (topic, found) = look_up(keys, key, true).await?;
    Ok((topic, found.incarnation))
}

async fn look_up(keys: &Keys, key: &Bytes, versions_only: bool) -> Result<(Arc<Topic>, Found), ClientError> {
    let mut retry = Retry::new(keys, "read a key");
    loop {
        let topic = retry.topic().await?;
        let partition = topic.partition(key);
        let queue = if versions_only { &partition.versions } else { &partition.gets };
        let route = partition.leader.route();
        match queue.call(Read { key: key.clone(), versions_only }, retry.deadline, retry.deadline).await {
            Ok(found) => return Ok((topic.clone(), found)),
            Err(failure) => Box::pin(retry.after(failure, &partition.leader, route)).await?,
        }
    }
}

/// Decodes a batch that has one record of `key`.
pub(super) async fn open_record(
    topic: &Topic,
    key: &Bytes,
    batch: Bytes,
    incarnation: u64,
) -> Result<KeyRecord, ClientError> {
    let corrupt = |error: BatchError| ClientError::Refused(Refusal::from(error));
    let header = verify_stored(&batch).map_err(corrupt)?;
    let mut opener = BatchOpener::default();
    let mut records = loop {
        let now = topic.cluster.env.now();
        if let Some(records) = opener.open(header, batch.clone(), now) {
            break records;
        }
        opener.check_wait(now)?;
        time::sleep(opener.retry_after()).await;
    };

    let Some(view) = records.next().transpose().map_err(corrupt)?.filter(|view| view.key.as_ref() == Some(key)) else {
        return Err(ClientError::Protocol("a broker returned a batch without the key's record".to_owned()));
    };
    let record = ConsumedRecord::new(topic.watch.name.clone(), topic.partition_id(key), view);
    Ok(KeyRecord { record, incarnation })
}

/// The offset of each key's last record, or `None` if the key is absent, and the log start after the lookups. For a
/// caller that has no [`Keys`], so any node is asked first.
pub(crate) fn versions(
    cluster: &Arc<Cluster>,
    topic_id: TopicId,
    partition: PartitionId,
    keys: Vec<Bytes>,
) -> BoxFuture<'static, Result<Versions, ClientError>> {
    let cluster = cluster.clone();
    Box::pin(async move {
        let mut offsets = Vec::with_capacity(keys.len());
        let mut log_start = 0;
        while offsets.len() < keys.len() {
            let mut request = v1::GetKeysRequest {
                topic_id: Bytes::copy_from_slice(topic_id.as_bytes()),
                partition: partition.get(),
                keys: Vec::new(),
                versions_only: true,
            };
            let mut bytes = 0;
            for key in keys[offsets.len()..].iter().take(KEYS_PER_REQUEST_MAX) {
                bytes += key.len();
                if bytes > ENTRY_BYTES_TARGET && !request.keys.is_empty() {
                    break;
                }
                request.keys.push(key.clone());
            }

            let response = cluster.ask("read the versions of keys", &request).await?;
            log_start = response.log_start.max(log_start);
            offsets.extend(check_count(response.records, request.keys.len())?.into_iter().map(|last| last.offset));
        }
        Ok(Versions { offsets, log_start })
    })
}

/// Whether a record is the last of a key with this result of [`versions`]. A tombstone leaves no version.
pub(crate) fn is_last(record: &ConsumedRecord, version: Option<u64>) -> bool {
    version.map_or(record.is_null(), |last| last == record.offset())
}
