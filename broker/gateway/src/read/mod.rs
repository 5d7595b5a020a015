//! `GET /v1/topics/{topic}/records` and `/batch`.
//!
//! | module | job |
//! |---|---|
//! | `params` | the query and event ids (pure) |
//! | `plan` | where to start and to stop in each partition |
//! | `start` | the checks before the response, and when a read needs a new description of the topic |
//! | `topic` | what a caller's reads of one topic share |
//! | `pass` | which partitions one consumer reads, and how much it fetches |
//! | `reader` | reading within bounded memory |
//! | `output` | JSON lines, Server-Sent Events, batches of CloudEvents and pages |
//! | `reconnect` | problems after which an `EventSource` must try again |

mod output;
mod params;
mod pass;
mod plan;
mod reader;
mod reconnect;
mod start;
mod topic;

use std::{io, sync::Arc, time::Duration};

use axum::{
    body::Body,
    extract::State,
    http::{
        HeaderMap, HeaderName,
        header::{CONTENT_ENCODING, CONTENT_TYPE, VARY},
    },
    response::{IntoResponse as _, Response},
};
use busbar_client::Reason;
use bytes::Bytes;
use futures::{Stream, StreamExt as _, stream};
use tokio::{sync::mpsc, task::JoinHandle};

pub(crate) use self::{
    output::Framing,
    params::{Format, Point},
    reader::ROOM_TIMEOUT,
    reconnect::Reconnect,
    topic::ReadTopic,
};
use self::{
    output::{Output, RecordPage},
    params::{PageQuery, ReadQuery},
    plan::{Source, Wanted},
    reader::Reader,
};
use crate::{
    caller::Caller,
    compression::Coding,
    events::CloudEvent,
    extract::{Path, Query},
    problem::Problem,
    state::Gateway,
};

/// The most passes that run at one time on a node. A pass is one consumer's read of stored records; see `reader`.
pub(crate) const PASSES_MAX: usize = 16;
/// The partitions of one such pass.
const PASS_PARTITIONS: usize = 8;
/// How often positions are checked while no record arrives.
const POSITION_INTERVAL: Duration = Duration::from_millis(20);
/// How long a response's head waits for the first records. A short read then leaves in one packet.
const FIRST_CHUNK_WAIT: Duration = Duration::from_millis(20);
/// Keeps proxies from closing a silent stream, and finds clients that are gone. Well below 5 s, after which Python's
/// httpx gives up.
const KEEP_ALIVE_INTERVAL: Duration = Duration::from_secs(2);

/// Read records
///
/// Each partition's records come in order. `Accept` chooses the framing. In a generated client, use `read_batch`.
///
/// **JSON lines** have a `Record` on each line. If the read fails later, the last line is `{"error": Problem}`, and the
/// connection is closed before the body is complete. That goes for a batch of CloudEvents too.
///
/// **Server-Sent Events** have a `Record` as the data of each unnamed event. The first event is `start`, and the last
/// is `end` or `problem`. After a retryable problem at the start, the status is 200 too, and `problem` is the only event.
/// A stream has at most 1,024 partitions.
///
/// A read that skips removed records reports each gap as the line `{"removed":{"partition":0,"records":5}}`, or as the
/// event `removed`.
#[utoipa::path(
    get,
    path = "/v1/topics/{topic}/records",
    tag = "records",
    params(
        ("topic" = String, Path),
        ReadQuery,
        ("last-event-id" = Option<String>, Header, nullable = false, description = "Resumes after this event, on any node. It replaces `from`."),
    ),
    responses((status = OK, description = "The records.", content(
        ("application/x-ndjson"),
        ("text/event-stream"),
        (Vec<CloudEvent> = "application/cloudevents-batch+json"),
    )))
)]
pub(crate) async fn read(
    caller: Caller,
    State(gateway): State<Gateway>,
    Path(topic): Path<String>,
    Query(query): Query<ReadQuery>,
    headers: HeaderMap,
) -> Result<Response, Problem> {
    // An id that is not text becomes "?", which the plan refuses as invalid.
    let last_event_id = headers.get("last-event-id").filter(|id| !id.is_empty()).map(|id| id.to_str().unwrap_or("?"));
    let read = Read { topic, query, last_event_id, framing: Framing::accepted(&headers) };
    respond(caller, gateway, read, Coding::accepted(&headers)).await
}

/// Read a page of records, in plain JSON
///
/// Each partition's records come in order. A page covers at most 1,024 partitions. If the read fails after its start,
/// the connection is closed before the body is complete: repeat the request.
#[utoipa::path(
    get,
    path = "/v1/topics/{topic}/batch",
    tag = "records",
    params(("topic" = String, Path), PageQuery),
    responses((status = OK, description = "The page.", body = RecordPage))
)]
pub(crate) async fn read_batch(
    caller: Caller,
    State(gateway): State<Gateway>,
    Path(topic): Path<String>,
    Query(mut query): Query<PageQuery>,
    headers: HeaderMap,
) -> Result<Response, Problem> {
    let cursor = query.cursor.take().filter(|cursor| !cursor.is_empty());
    let read = Read { topic, query: query.into_read()?, last_event_id: cursor.as_deref(), framing: Framing::Page };
    respond(caller, gateway, read, Coding::accepted(&headers)).await
}

struct Read<'a> {
    topic: String,
    query: ReadQuery,
    /// A page's cursor has the form of an event id.
    last_event_id: Option<&'a str>,
    framing: Framing,
}

async fn respond(
    caller: Caller,
    gateway: Gateway,
    read: Read<'_>,
    coding: Option<Coding>,
) -> Result<Response, Problem> {
    let Read { topic, query, last_event_id, framing } = read;
    let chosen = query.partition.as_deref().map(params::partitions).transpose()?;
    let cache_key = (caller.key(), topic);
    let open = || std::future::ready(Ok(ReadTopic::new(caller.client().clone(), cache_key.1.clone())));
    let topic = Arc::unwrap_or_clone(gateway.read_topics.get_or_open(&cache_key, open).await?);
    let mut source = Source { topic, chosen, filter: query.filter.clone() };
    let skipped = match query.skip_leaderless {
        Some(true) => Some([("busbar-skipped-partitions", source.skip_leaderless(last_event_id).await?.to_string())]),
        _ => None,
    };

    let wanted = Wanted::new(&query, framing, last_event_id)?;
    let left = wanted.limit();
    let (plan, first_pass) = start::start(&gateway, source, &wanted).await?;
    let is_stream = framing == Framing::ServerSentEvents || plan.ends.is_none();

    // A stream would keep its encoder for ever. Without a free encoder, the response is not compressed.
    let coding = coding.filter(|_| !is_stream);
    let encoder = coding.and_then(|coding| Some((coding, gateway.encoders.clone().try_acquire_owned().ok()?)));

    let mut output =
        Output::new(framing, query.format.unwrap_or_default(), plan::topic_tag(plan.topic_id), &plan.positions);
    if query.end_line == Some(true) {
        output.request_end_line();
    }
    let (chunks, written) = mpsc::channel(1);
    let reader = Reader { gateway, plan, output, left, chunks, deferred_bytes: None };
    let reader = tokio::spawn(async move {
        // The caller's client stays open while the caller is held.
        let _caller = caller;
        reader.run(first_pass).await
    });

    let headers = stream_headers(framing);
    let mut body = Box::pin(body(written, reader, framing).peekable());
    if !is_stream {
        let _first = tokio::time::timeout(FIRST_CHUNK_WAIT, body.as_mut().peek()).await;
    }
    let Some((coding, turn)) = encoder else { return Ok((headers, skipped, Body::from_stream(body)).into_response()) };

    let body = coding.encode(body, turn).map_err(|error| Problem::new(Reason::Internal, error))?;
    Ok((headers, skipped, [(CONTENT_ENCODING, coding.name())], Body::from_stream(body)).into_response())
}

/// The second header keeps nginx from holding records back.
pub(crate) fn stream_headers(framing: Framing) -> [(HeaderName, &'static str); 3] {
    [
        (CONTENT_TYPE, framing.media_type()),
        (HeaderName::from_static("x-accel-buffering"), "no"),
        (VARY, "accept, accept-encoding"),
    ]
}

/// The response body: the reader's chunks, with keep-alives between records. If the read fails, the body ends in an
/// error that breaks the connection. Server-Sent Events report the failure in an event instead.
pub(crate) fn body(
    written: mpsc::Receiver<Bytes>,
    reader: JoinHandle<bool>,
    framing: Framing,
) -> impl Stream<Item = io::Result<Bytes>> {
    let chunks = stream::unfold((written, false), move |(mut written, is_in_record)| async move {
        let chunk = match tokio::time::timeout(KEEP_ALIVE_INTERVAL, written.recv()).await {
            Ok(chunk) => chunk?,
            // A keep-alive would become part of a record that is streamed.
            Err(_) if is_in_record => written.recv().await?,
            Err(_) => return Some((Ok(framing.keep_alive()), (written, false))),
        };
        // Each record ends with a line end. The bracket that opens a batch has none, but starts no record.
        let opens_batch = !is_in_record && chunk == "[";
        let ends_in_record = !chunk.ends_with(b"\n") && !opens_batch;
        Some((Ok(chunk), (written, ends_in_record)))
    });

    // A program that looks only at the status and the exit code must not take a failed read for a complete one.
    let abort = stream::once(reader).filter_map(move |joined| async move {
        let is_complete = joined.unwrap_or(false);
        if is_complete || framing == Framing::ServerSentEvents {
            return None;
        }
        // An error discards what the connection has buffered, so the last line needs time to leave.
        tokio::time::sleep(Duration::from_millis(100)).await;
        Some(Err(io::Error::other("the read failed")))
    });
    chunks.chain(abort)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn a_keep_alive_comes_only_between_records() {
        let (chunks, written) = mpsc::channel(1);
        let reader = tokio::spawn(async move {
            for chunk in ["[", "{\"a", "\":1}\n"] {
                chunks.send(Bytes::from(chunk)).await.unwrap();
                tokio::time::sleep(KEEP_ALIVE_INTERVAL * 3 / 2).await;
            }
            true
        });
        let sent: Vec<Bytes> = body(written, reader, Framing::Batch).map(Result::unwrap).collect().await;
        assert_eq!(sent.concat(), b"[ {\"a\":1}\n ");
    }

    #[tokio::test(start_paused = true)]
    async fn an_idle_stream_speaks_twice_within_the_timeout_of_httpx() {
        let (_chunks, written) = mpsc::channel(1);
        let idle = body(written, tokio::spawn(async { true }), Framing::ServerSentEvents);
        assert!(idle.take_until(tokio::time::sleep(Duration::from_secs(5))).count().await >= 2);
    }
}
