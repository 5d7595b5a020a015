//! The response of a watch: JSON lines or Server-Sent Events, which a task writes until it fails or its client leaves.
//!
//! Invariant: a large record waits for room in the node's budget, and counts there until the connection has sent it.

use std::pin::pin;

use axum::{
    body::Body,
    http::HeaderMap,
    response::{IntoResponse as _, Response},
};
use busbar_client::{KeyRecord, internal};
use bytes::Bytes;
use futures::StreamExt as _;
use serde::Serialize;
use tokio::sync::mpsc;

use super::documents::VersionedRecord;
use crate::{
    caller::Caller,
    json::{self, WHOLE_BYTES_MAX},
    problem::Problem,
    read::{self, Framing, ROOM_TIMEOUT},
    response_budget::SMALL_BYTES,
    state::Gateway,
};

/// Writes the events of one response. Each call waits for the client to take the previous event.
pub(super) struct Events {
    gateway: Gateway,
    is_event_stream: bool,
    chunks: mpsc::Sender<Bytes>,
}

/// Responds with the events that `write` sends, and then with the problem that it returns.
pub(super) fn respond<F>(
    caller: Caller,
    gateway: Gateway,
    headers: &HeaderMap,
    write: impl FnOnce(Events) -> F,
) -> Response
where
    F: Future<Output = Problem> + Send + 'static,
{
    let is_event_stream = Framing::accepted(headers) == Framing::ServerSentEvents;
    let framing = if is_event_stream { Framing::ServerSentEvents } else { Framing::Lines };
    let (chunks, written) = mpsc::channel(1);
    let writing = write(Events { gateway: gateway.clone(), is_event_stream, chunks: chunks.clone() });
    let writing = gateway.read_batches.scope(gateway.streams.batches().scope(writing));

    let writer = tokio::spawn(async move {
        // The caller's client stays open while the caller is held.
        let _caller = caller;
        let problem = tokio::select! {
            () = chunks.closed() => return false,
            problem = writing => problem,
        };
        let last_events = Events { gateway, is_event_stream, chunks };
        last_events.send_named(if is_event_stream { "problem" } else { "error" }, &problem, None).await;
        // A watch has no end, so it is never complete.
        false
    });
    (read::stream_headers(framing), Body::from_stream(read::body(written, writer, framing))).into_response()
}

impl Events {
    /// Sends an event with a name and a small document. As a JSON line, it is `{"NAME":DOCUMENT}`.
    pub(super) async fn send_named(&self, name: &str, document: &(impl Serialize + Sync), id: Option<&str>) {
        let json = serde_json::to_string(document).unwrap_or_default();
        let event = if self.is_event_stream {
            format!("event: {name}\ndata: {json}{}", self.ending(id))
        } else {
            format!("{{\"{name}\":{json}}}\n")
        };
        self.send(event.into()).await;
    }

    /// Sends a small document as an unnamed event.
    pub(super) async fn send_document(&self, document: &(impl Serialize + Sync)) {
        self.send(self.unnamed(&serde_json::to_vec(document).unwrap_or_default(), None)).await;
    }

    /// Sends a record as an unnamed event. A large one first waits for room in the budget.
    pub(super) async fn send_record(&self, record: &KeyRecord, id: Option<&str>) -> Result<(), Problem> {
        let bytes = internal::payload_bytes(record);
        let budget = &self.gateway.streams;
        let _room = if bytes > SMALL_BYTES { Some(budget.reserve(bytes, ROOM_TIMEOUT).await?) } else { None };
        self.send_counted(record, id).await;
        Ok(())
    }

    /// Sends a record that the caller has counted in the budget. It must not wait for room, which it may hold itself.
    pub(super) async fn send_counted(&self, record: &KeyRecord, id: Option<&str>) {
        let budget = &self.gateway.streams;
        let document = VersionedRecord::of(record);
        if let Some(event) = json::encode(&document, WHOLE_BYTES_MAX).map(|json| self.unnamed(&json, id)) {
            let event = if event.len() > SMALL_BYTES { budget.charge(event.len()).attach(event) } else { event };
            return self.send(event).await;
        }

        if self.is_event_stream {
            self.send(Bytes::from_static(b"data: ")).await;
        }
        let mut pieces = pin!(json::stream(document, budget.charge(WHOLE_BYTES_MAX)));
        while let Some(piece) = pieces.next().await {
            self.send(piece).await;
        }
        self.send(self.ending(id).into()).await;
    }

    /// Sends an id without an event. JSON lines have no ids.
    pub(super) async fn send_id(&self, id: &str) {
        if self.is_event_stream {
            self.send(format!("id: {id}\n\n").into()).await;
        }
    }

    fn unnamed(&self, json: &[u8], id: Option<&str>) -> Bytes {
        let start = if self.is_event_stream { "data: " } else { "" };
        [start.as_bytes(), json, self.ending(id).as_bytes()].concat().into()
    }

    fn ending(&self, id: Option<&str>) -> String {
        match id {
            _ if !self.is_event_stream => "\n".to_owned(),
            Some(id) => format!("\nid: {id}\n\n"),
            None => "\n\n".to_owned(),
        }
    }

    async fn send(&self, chunk: Bytes) {
        // This fails only after the client has left, which ends the task.
        let _ = self.chunks.send(chunk).await;
    }
}
