//! The `Keys` service: conditional publishes and reads by key.
//!
//! Flow control can't slow down unary calls. So a request stays charged to its connection until its response, and a
//! node whose pool of requests is full refuses further ones.

use std::{sync::Arc, time::Duration};

use busbar_broker::service::{
    Broker, RequestContext,
    keys::{Condition, ConditionalWrite, GetKeys, KeyHistory, LastRecord, ResponseMemory, WriteOutcome},
};
use busbar_macros::grpc_service;
use busbar_proto::{
    Offset, PartitionId, Reason, Refusal,
    limits::{BATCH_MESSAGE_BYTES_MAX, MESSAGE_BYTES_MAX},
    v1::{
        self,
        keys_server::{Keys, KeysServer},
        write_outcome::Outcome,
    },
};
use futures::{FutureExt as _, future::BoxFuture};
use prost::Message;
use tonic::{Request, Response, Status};

use super::{convert, data::tracked_connection};
use crate::connection::tracker::{PoolKind, Reservation, TrackedConnection};

const OVERLOAD_RETRY: Duration = Duration::from_millis(100);

pub(super) struct KeysService {
    broker: Arc<Broker>,
}

pub(super) fn server(broker: Arc<Broker>) -> KeysServer<KeysService> {
    KeysServer::new(KeysService { broker })
        .max_decoding_message_size(BATCH_MESSAGE_BYTES_MAX)
        .max_encoding_message_size(BATCH_MESSAGE_BYTES_MAX)
}

/// A request in progress.
pub(super) struct Call {
    pub(super) context: RequestContext,
    connection: Arc<TrackedConnection>,
    _request: Reservation,
}

/// The records of a response, until the transport counts the encoded message.
pub(super) struct Records<'a> {
    connection: &'a TrackedConnection,
    reservation: Reservation,
}

impl ResponseMemory for Records<'_> {
    fn available(&self) -> BoxFuture<'_, ()> {
        Box::pin(self.connection.wait_for_memory())
    }

    fn hold(&mut self, bytes: usize) {
        self.reservation.resize(bytes);
    }
}

impl Call {
    pub(super) fn admit<T: Message>(request: Request<T>) -> Result<(Self, T), Status> {
        let connection = tracked_connection(request.extensions())?;
        if connection.is_request_memory_full() {
            let message = "this node holds too many requests (`limits.unfinished_bytes`): send less at once";
            return Err(Refusal::new(Reason::Overloaded, message).retry_after(OVERLOAD_RETRY).into());
        }

        let (context, message) = convert::split(request);
        let reservation = connection.reserve(PoolKind::Unfinished, message.encoded_len());
        Ok((Self { context, connection, _request: reservation }, message))
    }

    pub(super) fn records(&self) -> Records<'_> {
        Records { connection: &self.connection, reservation: self.connection.reserve(PoolKind::Untaken, 0) }
    }

    /// Responds with the result of `read`. A large response needs a turn, and waiting for one with the response in hand
    /// would use the memory that turns limit. So without a free turn, `read` runs again once there is one.
    pub(super) async fn respond<T: Message, F: Future<Output = Result<T, Refusal>>>(
        &self,
        read: impl Fn() -> F,
    ) -> Result<Response<T>, Status> {
        let mut awaited_turn = None;
        loop {
            let mut response = Response::new(read().await?);
            let bytes = response.get_ref().encoded_len();
            if bytes <= MESSAGE_BYTES_MAX {
                return Ok(response);
            }

            let turn =
                awaited_turn.take().or_else(|| self.connection.take_turn(PoolKind::Untaken, bytes).now_or_never());
            if let Some(turn) = turn {
                // The transport takes the turn from here, and holds it while the response is sent.
                response.extensions_mut().insert(turn);
                return Ok(response);
            }
            drop(response);
            awaited_turn = Some(self.connection.take_turn(PoolKind::Untaken, bytes).await);
        }
    }
}

impl KeysService {
    async fn last_records(&self, call: &Call, request: &GetKeys) -> Result<v1::GetKeysResponse, Refusal> {
        let found = self.broker.key_reads.get(&call.context, request, &mut call.records()).await?;
        let records = found.records.into_iter().map(|record| match record {
            Some(LastRecord { offset, batch }) => v1::LastRecord { offset: Some(offset.get()), batch },
            None => v1::LastRecord::default(),
        });
        let log_start = found.log_start.get();
        Ok(v1::GetKeysResponse { incarnation: found.incarnation, records: records.collect(), log_start })
    }

    async fn history_page(&self, call: &Call, request: &KeyHistory) -> Result<v1::KeyHistoryResponse, Refusal> {
        let page = self.broker.key_reads.history(&call.context, request, &mut call.records()).await?;
        Ok(v1::KeyHistoryResponse {
            incarnation: page.incarnation,
            batches: page.batches,
            has_more: page.has_more,
            log_start: page.log_start.get(),
            current: page.current.map(Into::into),
            is_compacted: page.is_compacted,
            erasure_count: page.erasure_count,
        })
    }
}

#[grpc_service]
impl Keys for KeysService {
    async fn publish_if(
        &self,
        request: Request<v1::PublishIfRequest>,
    ) -> Result<Response<v1::PublishIfResponse>, Status> {
        let (call, request) = Call::admit(request)?;
        let topic = convert::topic_id(&request.topic_id)?;
        let partition = PartitionId::new(request.partition);
        let deadline_unix_ms = i64::try_from(request.deadline_unix_ms).ok().filter(|deadline| *deadline > 0);
        let writes = request.writes.into_iter().map(conditional_write).collect();

        let (incarnation, outcomes) =
            self.broker.publish.publish_if(&call.context, topic, partition, writes, deadline_unix_ms).await?;
        Ok(Response::new(v1::PublishIfResponse { incarnation, outcomes: outcomes.into_iter().map(outcome).collect() }))
    }

    async fn get_keys(&self, request: Request<v1::GetKeysRequest>) -> Result<Response<v1::GetKeysResponse>, Status> {
        let (call, request) = Call::admit(request)?;
        let request = GetKeys {
            topic: convert::topic_id(&request.topic_id)?,
            partition: PartitionId::new(request.partition),
            keys: request.keys,
            versions_only: request.versions_only,
        };
        call.respond(|| self.last_records(&call, &request)).await
    }

    async fn key_history(
        &self,
        request: Request<v1::KeyHistoryRequest>,
    ) -> Result<Response<v1::KeyHistoryResponse>, Status> {
        let (call, request) = Call::admit(request)?;
        let request = KeyHistory {
            topic: convert::topic_id(&request.topic_id)?,
            partition: PartitionId::new(request.partition),
            key: request.key,
            offsets: Offset::new(request.from_offset)..Offset::new(request.before_offset.unwrap_or(u64::MAX)),
            max_records: request.max_records as usize,
            newest_first: request.newest_first,
        };
        call.respond(|| self.history_page(&call, &request)).await
    }
}

fn conditional_write(write: v1::ConditionalWrite) -> ConditionalWrite {
    let v1::Envelope { digest, keys, unsplit_records } = write.envelope.unwrap_or_default();
    let condition = |wire: v1::KeyCondition| Condition { key: wire.key, version: wire.version.map(Into::into) };
    let conditions = write.conditions.into_iter().map(condition).collect();
    ConditionalWrite {
        batch: write.batch,
        digest,
        keys,
        unsplit_records,
        conditions,
        once: write.once,
        doubt_ms: write.doubt_ms,
    }
}

fn outcome(outcome: WriteOutcome) -> v1::WriteOutcome {
    let outcome = match outcome {
        WriteOutcome::Stored(stored) => {
            Outcome::Acknowledged(stored.found.acknowledge(stored.base_offset.get(), stored.duplicate))
        }
        WriteOutcome::Mismatch { condition, current } => {
            Outcome::Mismatch(v1::KeyMismatch { condition: condition as u32, current: current.map(Into::into) })
        }
        WriteOutcome::Refused(refusal) => Outcome::Error(refusal.to_wire()),
    };
    v1::WriteOutcome { outcome: Some(outcome) }
}
